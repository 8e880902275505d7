"""Tracks how long members are offline, for the `offline_max` and the `dormant_after` of their roles.

Until `offline_max`, an offline member is no problem. After `dormant_after`, it must wait until an operator
approves it. The control log records the time of a member's heartbeat or request for keys a few times per
limit, and at least daily. Voters and their operators never become dormant, because nobody could approve them.
"""

from collections.abc import Iterator
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import GrantExpired
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR, operator_of
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.voter.state.member_registry import SEEN, UNAPPROVED, MemberRegistry
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_security import Identity
from meshfold_security.identity import utc

__all__ = ("DormancyTracker",)

#: The time in the log is updated after this fraction of `dormant_after`, or after a day. A member gets that
#: much extra time.
STEPS: Final = 8
STEP_MS_MAX: Final = 86_400_000
#: The heartbeats of a member are compared with the log once in this time. It gets half as much again as extra
#: time, too.
COMPARE_MS: Final = 10 * 60_000
LATE_MS: Final = COMPARE_MS * 3 // 2
#: A dormant member is reported as a problem for this long after its last request.
WAITING_MS: Final = 60_000


class DormancyTracker:
    """When each member was last online, according to one voter's applied log."""

    def __init__(
        self, clock: HybridClock, trust: MeshTrust, log: RaftLog, rules: RulesLog, members: MemberRegistry
    ) -> None:
        self._members = members
        self._clock = clock
        self._trust = trust
        self._log = log
        self._rules = rules
        #: the dormant members that this voter has rejected, by tag, with the monotonic time of the last
        #: rejection
        self._refused: dict[bytes, tuple[Identity, int]] = {}
        #: by tag: when a heartbeat was last compared with the log, by the monotonic clock
        self._compared_ms: dict[bytes, int] = {}

    def _limit_ms(self, member: Identity) -> int | None:
        limit_ms = self._rules.current.dormant_after_ms(member.name)
        known = self._trust.known_voters
        if limit_ms is None or member.tag in known.replicas or member.name == OPERATOR:
            return None
        voters = () if known.current is None else known.current.voters
        is_operator = any(member.name == operator_of(voter.certificate.identity_pub) for voter in voters)
        return None if is_operator else limit_ms

    def _seen_ms(self, member: Identity) -> int:
        """Return when a member was last online, or when it joined. A member and its replicas count as one."""
        member = self._members.member_for(member)
        saved = self._log.state.values.get(SEEN + member.tag.hex())
        return member.not_before_ms if saved is None else int(saved.value)

    def last_seen_ms(self, member: Identity) -> int:
        """Return the time of a member's last heartbeat, or else when the log has last recorded it online."""
        silent_s = self._trust.directory.silent_s(member.tag)
        return self._seen_ms(member) if silent_s is None else round(self._clock.now_ms() - 1000 * silent_s)

    def _step_ms(self, member: Identity) -> int:
        limits_ms = (self._limit_ms(member), self.offline_max_ms(member))
        return min([STEP_MS_MAX, *(limit_ms // STEPS for limit_ms in limits_ms if limit_ms)])

    def offline_max_ms(self, member: Identity) -> int:
        """Return how long a member may be offline. For a voter, that is 0."""
        is_voter = member.tag in self._trust.known_voters.replicas
        return 0 if is_voter else self._rules.current.offline_max_ms(member.name)

    def may_be_offline(self, member: Identity, listened_s: float) -> bool:
        """Whether a member has been offline for less than its `offline_max`, and has not failed.

        :param listened_s: how long this voter has been receiving heartbeats
        """
        if not (limit_ms := self.offline_max_ms(member)):
            return False
        directory = self._trust.directory
        if (silent_s := directory.silent_s(member.tag)) is None:
            recorded_ms = self._clock.now_ms() - self._seen_ms(member) - self._step_ms(member) - LATE_MS
            silent_s = max(listened_s, recorded_ms / 1000)
        last = directory.last(member.tag)
        return 1000 * silent_s <= limit_ms and not (last and last.failure)

    def is_dormant(self, member: Identity) -> bool:
        """Whether a member needs an approval."""
        if self._unapproved_key(member) in self._log.state.values:
            return True
        limit_ms = self._limit_ms(member)
        offline_ms = self._clock.now_ms() - self._seen_ms(member)
        return limit_ms is not None and offline_ms > limit_ms + self._step_ms(member) + LATE_MS

    def _unapproved_key(self, member: Identity) -> str:
        return UNAPPROVED + member.tag.hex()

    def require_awake(self, member: Identity) -> None:
        """Check that the member is not dormant.

        :raises GrantExpired: if it is
        """
        if self.is_dormant(member):
            self._refused[member.tag] = member, self._clock.mono_ms()
            raise GrantExpired(
                self._text(member), fix=_fix(member), principal=member.name, action="", route=""
            )

    def _text(self, member: Identity) -> str:
        if self._unapproved_key(member) in self._log.state.values:
            return f"{member.name} may belong to the thief of the former root key"
        limit = duration_text(self._limit_ms(member) or 0)
        return f"{member.name} was last online at {utc(self._seen_ms(member))}, and is dormant after {limit}"

    async def mark_heard(self, tag: bytes) -> None:
        """Call `mark_seen` for the sender of a heartbeat if that is due, unless it is dormant or retired."""
        now_ms = self._clock.mono_ms()
        if now_ms - self._compared_ms.get(tag, -COMPARE_MS) < COMPARE_MS or not self._trust.directory.alive(
            tag
        ):
            return
        member = self._members.by_tag(tag)
        if member is not None and not (self.is_dormant(member) or self._trust.is_retired(member)):
            await self.mark_seen(member)
        self._compared_ms[tag] = now_ms

    async def mark_seen(self, member: Identity) -> None:
        """Record that a member is online, if an update is due.

        A time from a clock that was ahead is replaced. Raises the control log's errors.
        """
        offline_ms = self._clock.now_ms() - self._seen_ms(member)
        if abs(offline_ms) >= self._step_ms(member):
            await self._restart_timer(member)

    async def _restart_timer(self, member: Identity) -> None:
        await self._log.put(SEEN + self._members.member_for(member).tag.hex(), b"%d" % self._clock.now_ms())

    async def approve(self, member: Identity) -> None:
        """Restart a member's dormancy timer, and let it have keys. Raises the control log's errors."""
        await self._restart_timer(member)
        if (key := self._unapproved_key(member)) in self._log.state.values:
            await self._log.delete(key)

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each dormant member that is trying to return."""
        now_ms = self._clock.mono_ms()
        for tag, (member, refused_ms) in list(self._refused.items()):
            if (
                now_ms - refused_ms > WAITING_MS
                or not self.is_dormant(member)
                or self._trust.is_retired(member)
            ):
                del self._refused[tag]
            else:
                yield Problem(ProblemKind.DORMANT, member.name, "", self._text(member), _fix(member))


def _fix(member: Identity) -> str:
    return f"if you still trust it, run: meshfold node approve {member.name}"
