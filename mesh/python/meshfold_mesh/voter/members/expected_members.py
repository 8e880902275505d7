"""The members that are expected to be running: they were seen, and have not stopped cleanly since.

The leader records them in the control log, so a member is reported missing even if it failed together with
all voters.
"""

from collections.abc import Iterator
from typing import Final

from meshfold_mesh.member.directory import HEARTBEAT_S
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.members.heard_members import HeardMembers
from meshfold_mesh.voter.state.member_registry import EXPECTED
from meshfold_mesh.voter.state.member_registry import PREFIX as MEMBERS
from meshfold_security import Identity

__all__ = ("ExpectedMembers",)

#: After a voter has started, every connected member is heard within this time.
RETURN_S: Final = 2 * HEARTBEAT_S


class ExpectedMembers:
    """One voter's view of the members that are expected to be online."""

    def __init__(self, me: ThisNode, trust: MeshTrust, control: Control) -> None:
        self._me = me
        self._trust = trust
        self._control = control
        self._started_ms = me.clock.mono_ms()
        self._heard = HeardMembers(me.clock, trust.directory, control)
        #: the expected members, except for some that this voter has heard from
        self._unheard: set[bytes] = set()
        control.log.state.observe(EXPECTED, self._on_record)

    def _on_record(self, key: str, value: bytes, times: int) -> None:
        (self._unheard.add if times > 0 else self._unheard.discard)(bytes.fromhex(key.removeprefix(EXPECTED)))

    @property
    def listened_s(self) -> float:
        """The seconds for which this voter has been receiving heartbeats."""
        return (self._me.clock.mono_ms() - self._started_ms) / 1000

    def unheard(self) -> list[Identity]:
        """Return the expected members that this voter has not heard from since it started."""
        if self.listened_s < RETURN_S:
            return []
        tags = self._unheard = {tag for tag in self._unheard if self._trust.directory.last(tag) is None}
        tags.discard(self._me.identity.tag)
        return sorted(self._members(tags), key=lambda node: node.name)

    async def record(self) -> None:
        """Record which members are online, and which have appeared or stopped. Only the leader does this.

        :raises NotLeader, NoQuorum: if it could not be logged
        """
        log = self._control.log
        if not self._control.leads:
            return
        directory = self._trust.directory
        async for tag in self._heard.due():
            await self._control.dormancy.mark_heard(tag)
            key = EXPECTED + tag.hex()
            if self._me.context.embedded:
                # A local mesh stops together with its server, so no voter sees its last nodes stop.
                continue
            if key in log.state.values:
                if (last := directory.last(tag)) is not None and last.closing:
                    await log.delete(key)
            elif directory.alive(tag) and self._is_member(tag):
                await log.put(key, b"")

    async def forget(self, retired: Identity) -> None:
        """Stop expecting a retired member. Raises the same errors as `record`."""
        if (key := EXPECTED + retired.tag.hex()) in self._control.log.state.values:
            await self._control.log.delete(key)

    def _is_member(self, tag: bytes) -> bool:
        node = self._trust.directory.lookup(tag)
        if node is None or node.name.startswith(OPERATOR) or self._trust.is_retired(node):
            return False
        return MEMBERS + tag.hex() in self._control.log.state.values

    def _members(self, tags: set[bytes]) -> Iterator[Identity]:
        """Yield the identities of those that are still members."""
        for tag in sorted(tags):
            saved = self._control.log.state.values.get(MEMBERS + tag.hex())
            if saved is not None and not self._trust.is_retired(identity := Identity.parse(saved.value)):
                yield identity
