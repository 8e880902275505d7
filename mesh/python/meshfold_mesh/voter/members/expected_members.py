"""The members that are expected to be running: they were seen, and have not stopped cleanly since.

The leader records them in the control log, so a member is reported missing even if it failed together with
all voters.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from meshfold_mesh.member.directory import HEARTBEAT_S
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.voter.control import Control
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

    @property
    def listened_s(self) -> float:
        """The seconds for which this voter has been receiving heartbeats."""
        return (self._me.clock.mono_ms() - self._started_ms) / 1000

    def unheard(self) -> list[Identity]:
        """Return the expected members that this voter has not heard from since it started."""
        if self.listened_s < RETURN_S:
            return []
        tags = self._tags().difference(self._trust.directory.tags(), (self._me.identity.tag,))
        return sorted(self._members(tags), key=lambda node: node.name)

    async def record(self) -> None:
        """Record which members have appeared, stopped or been retired. Only the leader does this.

        :raises NotLeader, NoQuorum: if it could not be logged
        """
        log = self._control.log
        # A local mesh stops together with its server, so no voter sees its last nodes stop.
        if not self._control.leads or self._me.context.embedded:
            return
        directory = self._trust.directory
        recorded = self._tags()
        present = {node.tag for node in directory.present() if not node.name.startswith(OPERATOR)}
        silent = {tag for tag in recorded - present if not ((last := directory.last(tag)) and last.closing)}
        for tag in sorted(recorded - present - {node.tag for node in self._members(silent)}):
            await log.delete(EXPECTED + tag.hex())
        for tag in sorted(present - recorded):
            await log.put(EXPECTED + tag.hex(), b"")

    def _tags(self) -> set[bytes]:
        keys = self._control.log.state.values
        return {bytes.fromhex(key.removeprefix(EXPECTED)) for key in keys if key.startswith(EXPECTED)}

    def _members(self, tags: set[bytes]) -> Iterator[Identity]:
        """Yield the identities of those that are still members."""
        for tag in sorted(tags):
            saved = self._control.log.state.values.get(MEMBERS + tag.hex())
            if saved is not None and not self._trust.is_retired(identity := Identity.parse(saved.value)):
                yield identity
