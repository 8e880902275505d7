"""Detects members that were restored from an older image, for the audit log and `meshfold status`.

The leader records each member's recent incarnations in the control log. An incarnation whose predecessor is
not the newest of them is a restore. Each node's `IncarnationRegistry` decides whether to accept its frames.
"""

from collections.abc import Iterator
from typing import Final

from meshfold_core.record_codec import Codec
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.members.heard_members import HeardMembers
from meshfold_mesh.voter.state.member_registry import LIVES, RESTORED
from meshfold_security import Identity, IncarnationRegistry, StartRecord
from meshfold_security.identity import utc
from meshfold_security.incarnations import INCARNATIONS_EACH_MAX

__all__ = ("RestoreDetector",)

#: A copy that runs beside the original is known to be a clone within this time.
SETTLE_MS: Final = 3_000
#: `status` shows a restore for this time.
SHOWN_MS: Final = 7 * 86_400_000
_INCARNATIONS: Final = Codec("control.incarnations", list[bytes])


class RestoreDetector:
    """One voter's view of which members were restored."""

    def __init__(
        self, me: ThisNode, trust: MeshTrust, starts: IncarnationRegistry, audit: AuditLog, control: Control
    ) -> None:
        self._me = me
        self._trust = trust
        self._starts = starts
        self._audit = audit
        self._control = control
        self._heard = HeardMembers(me.clock, trust.directory, control)
        #: for each member, the incarnation that the log is known to have
        self._recorded: dict[bytes, bytes] = {}
        #: for each member, an incarnation that may be a restore,
        #: and when it was first heard by the monotonic clock
        self._suspects: dict[bytes, tuple[bytes, int]] = {}

    async def record(self) -> None:
        """Record new incarnations in the control log. Only the leader does this.

        Call it periodically. Raises the same errors as `PolicyStore.lead`.
        """
        if not self._control.leads:
            return
        # The next heartbeat of a suspect may be a minute away.
        for tag in list(self._suspects):
            await self._check(tag)
        async for tag in self._heard.due():
            await self._check(tag)

    async def _check(self, tag: bytes) -> None:
        directory = self._trust.directory
        start = self._starts.newest(tag)
        if start is None or self._recorded.get(tag) == start.incarnation or not directory.alive(tag):
            self._suspects.pop(tag, None)
        elif tag not in self._starts.fenced and (member := directory.lookup(tag)) is not None:
            await self._control.policy_store.lead()
            await self._record(member, start)

    async def _record(self, member: Identity, start: StartRecord) -> None:
        log = self._control.log
        saved = log.state.values.get(LIVES + member.tag.hex())
        lives = [] if saved is None else _INCARNATIONS.decode(saved.value)
        if start.incarnation not in lives:
            if start.predecessor in lives[:-1]:
                if not self._has_settled(start):
                    return
                await log.put(RESTORED + member.tag.hex(), b"%d" % self._me.clock.now_ms())
                because = f"run {start.incarnation.hex()} from an older image replaces {lives[-1].hex()}"
                self._audit.record(member.name, "restore", "", True, because)
            # Treat the predecessor as recent, so that an image that is restored often is not evicted.
            earlier = [life for life in lives if life != start.predecessor]
            lives = [*earlier, start.predecessor, start.incarnation][-INCARNATIONS_EACH_MAX:]
            await log.put(LIVES + member.tag.hex(), _INCARNATIONS.encode(lives))
        self._recorded[member.tag] = start.incarnation
        self._suspects.pop(member.tag, None)

    def _has_settled(self, start: StartRecord) -> bool:
        now_ms = self._me.clock.mono_ms()
        incarnation, since_ms = self._suspects.get(start.tag, (b"", 0))
        if incarnation != start.incarnation:
            self._suspects[start.tag] = start.incarnation, now_ms
            return False
        return now_ms - since_ms >= SETTLE_MS

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each member that was restored in the last seven days."""
        now_ms = self._me.clock.now_ms()
        for key, saved in self._control.log.state.snapshot(RESTORED).items():
            member = self._control.members.by_tag(bytes.fromhex(key.removeprefix(RESTORED)))
            at_ms = int(saved.value)
            if member is not None and now_ms - at_ms < SHOWN_MS and not self._trust.is_retired(member):
                text = f"{member.name} was restored from an older image at {utc(at_ms)}"
                fix = f"if nobody did that, its keys were stolen: `meshfold node retire {member.name}`"
                yield Problem(ProblemKind.RESTORED, member.name, "", text, fix, "warning")
