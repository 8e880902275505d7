"""Compares this machine's clock with those of other nodes, and reports it if it is wrong.

An ordinary node queries the voters. A voter queries the other voters, and a single voter queries the members
that it receives heartbeats from. The median decides which clock is wrong. Without any response, the local
clock counts as correct.

A node whose heartbeats are rejected because of their timestamps is also queried, since either its clock or
the local one is wrong. Queries are less frequent while the timestamps of the heartbeats agree.
"""

import asyncio
from itertools import islice
from typing import Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of, wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_mesh.base.clock_offset import WARN_MS, ahead_ms, offset_text
from meshfold_mesh.member.reporting_rate import LOW_RATE_QUERY_S
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.discovery import CLOCK, ClockReading
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import CLOCK_MS_MAX, Identity

__all__ = ("ClockCheck",)

#: Seconds between two comparisons: usually, and while this clock is wrong.
COMPARE_S: Final = 60.0
COMPARE_WRONG_S: Final = 5.0
#: The delay in seconds before the comparison that a rejected heartbeat triggers. It doubles while the
#: rejections continue.
COMPARE_SOON_S: Final = 1.0
#: The maximum members that a single voter queries.
MEMBERS_MAX: Final = 5
#: The maximum nodes with rejected heartbeats that are queried at a time.
SUSPECTS_MAX: Final = 16

_log = get_logger("meshfold.mesh")


class _Differing(NamedTuple):
    name: str
    offset_ms: int


class ClockCheck:
    """Compares the clock of one node with others."""

    def __init__(self, me: ThisNode, trust: MeshTrust, requester: Requester, responder: Responder) -> None:
        identity = me.identity
        self._known_voters = trust.known_voters
        self._name = identity.name
        self._tag = identity.tag
        self._requester = requester
        self._clock = me.clock
        self._reporting = me.reporting
        self._directory = trust.directory
        self._warned = False
        #: how far our clock was ahead of each other one in the last comparison, ms
        self.offsets: dict[str, int] = {}
        self._compared_ms = self._base_ms()
        self._suspects: dict[bytes, Identity] = {}
        self._suspected = asyncio.Event()
        #: suspects whose clocks do differ from ours, by tag
        self._differing: dict[bytes, _Differing] = {}
        #: the last offsets that may be reused, by tag, with the monotonic time in ms
        self._recent: dict[bytes, tuple[int, int]] = {}
        responder.serve(CLOCK, self.answer)

    @property
    def _votes(self) -> bool:
        return self._tag in self._known_voters.by_tag

    @property
    def _others(self) -> list[Identity]:
        return [voter for voter in self._known_voters.voters if voter.tag != self._tag]

    async def answer(self, sender: Identity, request: Empty) -> ClockReading:
        """Handle `clock`: return the wall clock, and how far it is ahead of most other clocks.

        That offset is None if the clock was set since the last comparison.
        """
        set_since = abs(self._base_ms() - self._compared_ms) >= WARN_MS
        if set_since:
            self._suspected.set()
        return ClockReading(self._clock.now_ms(), None if set_since else self.offset_ms or 0)

    def _base_ms(self) -> int:
        """The difference of wall clock and monotonic clock. It changes only when the wall clock is set."""
        return self._clock.now_ms() - self._clock.mono_ms()

    def suspect(self, other: Identity) -> None:
        """Compare the clocks soon, because a heartbeat from `other` was rejected for its timestamp."""
        if other.tag != self._tag and other.tag not in self._suspects and len(self._suspects) < SUSPECTS_MAX:
            self._suspects[other.tag] = other
            self._suspected.set()

    def observe(self, other: Identity, signed_ms: int) -> None:
        """Take the time of a signed heartbeat. If it differs, its sender is queried again."""
        if other.tag in self._recent and abs(self._clock.now_ms() - signed_ms) >= WARN_MS:
            del self._recent[other.tag]
            self._suspected.set()

    def answered(self, tag: bytes) -> bool:
        """Return whether a suspect responded in the last comparison."""
        return tag in self._differing

    def start(self, scope: Scope) -> None:
        """Compare periodically from now on, and log when the clock becomes wrong or correct again."""
        scope.spawn("comparing clocks", self._run())

    async def _run(self) -> None:
        soon_s = COMPARE_SOON_S
        while True:
            await self.compare()
            wrong = self.problem()
            if wrong:
                if not self._warned:
                    _log.warning("%s", wrong)
            elif self._warned and self.offsets:
                _log.warning("the clock of %s is right again", self._name)
            self._warned = bool(wrong) or (self._warned and not self.offsets)
            self._suspected.clear()
            pause_s = COMPARE_WRONG_S if self._warned or self._differing else self._reporting.query_s
            await asyncio.sleep(min(soon_s, pause_s))
            if await wait_for_event(self._suspected, pause_s - soon_s):
                soon_s = min(2 * soon_s, COMPARE_S)
            else:
                soon_s = COMPARE_SOON_S

    async def compare(self) -> None:
        """Compare the clocks now, ignoring nodes that do not respond."""
        suspects = dict(self._suspects)
        # A single voter with a wrong clock rejects every heartbeat, so it can compare only with the suspects.
        members = islice(self._directory.present(), MEMBERS_MAX)
        others = self._others or [*suspects.values(), *members][: MEMBERS_MAX + len(suspects)]
        asked = {other.tag: other for other in (*others, *suspects.values())}
        base_ms = self._base_ms()
        oldest_ms = self._clock.mono_ms() - 1000 * LOW_RATE_QUERY_S
        is_steady = not suspects and not self._warned and abs(base_ms - self._compared_ms) < WARN_MS
        self._recent = {tag: own for tag, own in self._recent.items() if is_steady and own[1] > oldest_ms}
        answers = await all_of(self._recent_offset(other) for other in asked.values())
        offsets = {tag: offset for tag, offset in zip(asked, answers, strict=True) if offset is not None}
        self._compared_ms = base_ms
        self.offsets = {other.name: offsets[other.tag] for other in others if other.tag in offsets}
        if self.confirmed:
            self._clock.confirmed_base_ms = base_ms
        self._differing = {
            tag: _Differing(other.name, offsets[tag])
            for tag, other in suspects.items()
            if abs(offsets.get(tag, 0)) >= WARN_MS
        }
        for tag in sorted(suspects.keys() - self._differing.keys()):
            self._suspects.pop(tag, None)

    async def _recent_offset(self, other: Identity) -> int | None:
        """Reuse the last offset as long as the clocks agree. A voter does so only for idle nodes."""
        if other.tag in self._recent and self._directory.alive(other.tag):
            return self._recent[other.tag][0]
        offset_ms = await self._offset(other)
        last = self._directory.last(other.tag)
        is_observed = last is not None and (last.idle or not self._votes)
        if is_observed and offset_ms is not None and abs(offset_ms) < WARN_MS:
            self._recent[other.tag] = offset_ms, self._clock.mono_ms()
        return offset_ms

    async def _offset(self, other: Identity) -> int | None:
        begun_ms = self._clock.now_ms()
        begun_mono_ms = self._clock.mono_ms()
        try:
            reading = await self._requester.ask(other, CLOCK, NOTHING)
        except MeshfoldError:
            return None
        theirs_ms = reading.now_ms
        if not self._votes:
            # A voter corrects its response if its clock is wrong. Its reading does not count if its clock was
            # set since.
            if reading.ahead_ms is None:
                return None
            theirs_ms -= reading.ahead_ms
        if abs(theirs_ms) >= 2**63:
            return None
        # The monotonic clock measures the duration, because our wall clock may be set meanwhile.
        ended_ms = begun_ms + self._clock.mono_ms() - begun_mono_ms
        return ahead_ms(begun_ms, theirs_ms, ended_ms)

    @property
    def offset_ms(self) -> int | None:
        """How far the local clock is ahead of the median; None if no node responded."""
        if not self.offsets:
            return None
        values = sorted((*self.offsets.values(), 0) if self._votes else self.offsets.values())
        middle = values[(len(values) - 1) // 2 : len(values) // 2 + 1]
        return min(middle, key=abs)

    @property
    def confirmed(self) -> bool:
        """Whether most other nodes agree with the local clock.

        Irreversible actions that depend on the time wait for this.
        """
        offset_ms = self.offset_ms
        return offset_ms is not None and abs(offset_ms) < WARN_MS

    def problems(self) -> list[Problem]:
        """Return the problem with the local clock.

        If that clock is correct, return the nodes whose heartbeats are rejected because of their clocks.
        """
        if ours := self.problem():
            return [Problem(ProblemKind.CLOCK, self._name, "", ours)]
        return [
            Problem(
                ProblemKind.CLOCK,
                other.name,
                "",
                (
                    f"the clock of {other.name} is {offset_text(-other.offset_ms)} that of {self._name}:"
                    " set it, preferably with NTP; until then its live events are rejected"
                ),
            )
            for other in self._differing.values()
        ]

    def problem(self) -> str:
        """What is wrong with the local clock; empty if it is correct or no node responded."""
        offset_ms = self.offset_ms
        if offset_ms is None or abs(offset_ms) < WARN_MS:
            return ""
        whose = (
            "the other nodes'" if not self._others else "the other voters'" if self._votes else "the voters'"
        )
        text = f"the clock of {self._name} is {offset_text(offset_ms)} {whose}: set it, preferably with NTP"
        return f"{text}; until then its live events are rejected" if abs(offset_ms) > CLOCK_MS_MAX else text
