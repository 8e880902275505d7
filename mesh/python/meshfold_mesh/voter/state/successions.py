"""`Successions`: what retired members leave to the next node that joins with a token for their name.

| key | record |
|---|---|
| `bequest/NAME` | a `Bequest`, from a retirement until the next node has joined |
| `stolen/TAG` | empty: the member was retired as stolen |
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import Codec
from meshfold_mesh.protocol.succession import replaced_tags, successor_role
from meshfold_mesh.voter.state.held_permissions import HeldPermissions
from meshfold_security import Identity
from meshfold_security.earlier_keys import HeldPermission

__all__ = ("Successions", "was_stolen")

_BEQUEST: Final = "bequest/"
_STOLEN: Final = "stolen/"


class Bequest(NamedTuple):
    """What the last member with a name had when it was retired."""

    #: its tag, after those of its own predecessors
    tags: list[bytes]
    permissions: list[HeldPermission]


_RECORD: Final = Codec("control.bequest", Bequest, since=CORRECTIONS_LEVEL)


def was_stolen(log: RaftLog, tag: bytes) -> bool:
    """Return whether a member was retired as stolen."""
    return _STOLEN + tag.hex() in log.state.values


class Successions:
    """Only the leading voter changes the records. Its methods raise the control log's errors.

    :param format_level: returns that of the mesh
    """

    def __init__(self, log: RaftLog, held: HeldPermissions, format_level: Callable[[], int]) -> None:
        self._log = log
        self._held = held
        self._format_level = format_level

    def _bequest(self, name: str) -> Bequest | None:
        saved = self._log.state.values.get(_BEQUEST + name)
        return None if saved is None else _RECORD.decode(saved.value)

    async def bequeath(self, member: Identity) -> None:
        """Record what a member leaves. Call it just before its grants are revoked."""
        if self._format_level() >= CORRECTIONS_LEVEL:
            bequest = Bequest([*replaced_tags(member), member.tag], self._held.current(member.node_pub))
            await self._log.put(_BEQUEST + member.name, _RECORD.encode(bequest))

    async def distrust(self, member: Identity) -> None:
        """Record that a member was stolen."""
        if self._format_level() >= CORRECTIONS_LEVEL and not was_stolen(self._log, member.tag):
            await self._log.put(_STOLEN + member.tag.hex(), b"")

    def roles_for(self, name: str) -> tuple[str, ...]:
        """Return the further roles of a node that joins with a token for exactly this name."""
        return () if (bequest := self._bequest(name)) is None else (successor_role(bequest.tags),)

    async def inherit(self, successor: Identity) -> None:
        """Backdate the permissions that a new member shares with its predecessor. Idempotent."""
        bequest = self._bequest(successor.name)
        if bequest is not None and bequest.tags[-1] in replaced_tags(successor):
            await self._held.backdate(successor.node_pub, bequest.permissions)
            await self._log.delete(_BEQUEST + successor.name)
