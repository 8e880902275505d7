"""The saved state of a rewind, which rebuilds the state of a pipeline from its retained input.

A rewind is a separate run of the task. It starts with empty operators, and replays exactly the events that
it had passed. The next run resumes from the earlier offset, so new events are never mistaken for old ones.

A **backfill** does the same for a new task whose `since` is an event time. It has passed no events, so it
reads all of them, and its results are not tainted as recomputed.

This module uses no network and no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.offset import EARLIER_RUNS, TIMES, ReaderOffset
from meshfold_mesh.log.position import CLOCK_SKEW_NS
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.store import RouteState

__all__ = ("Rewind",)


def _ns_after(hlc: int) -> int:
    return min(END_OF_TIME_NS, ((hlc >> 16) + 1) * 10**6)


class Rewind(msgspec.Struct, array_like=True):
    """A rewind or a backfill in progress."""

    #: The offset that the task had reached.
    passed: ReaderOffset
    #: When the rewind began, by the wall clock.
    began_ns: int
    #: Results before this event time are not published. None publishes all.
    since_ns: int | None = END_OF_TIME_NS
    #: The operators that get their saved state back at the end.
    kept: list[str] = []
    #: Whether the task continues as a new consumer from the first new event, instead of from `passed`.
    is_reset: bool = False
    #: An upper bound of the event time of the events that were found missing. 0 if there are none.
    gap_ns: int = 0
    #: The same for each route with expired events, until its first retained event gives a closer bound.
    #: None until the voters have described the routes.
    expired: dict[str, int] | None = None
    #: The outputs that a silent rewind continues, with the time of the first result that it publishes.
    #: The previous version had not closed those windows, so their results would be lost.
    continued: dict[str, int] = {}
    #: The addresses and producers for which results were waiting while they were offline. Their entries may
    #: all have expired, and the voters cannot name the producers of another site.
    awaited: list[tuple[str, bytes]] = []

    @property
    def is_silent(self) -> bool:
        """Whether it repeats no result."""
        return self.since_ns == END_OF_TIME_NS

    @property
    def missing_until_ns(self) -> int:
        """An upper bound of the event time of all missing events. 0 if the input is complete."""
        return max([self.gap_ns, *(self.expired or {}).values()])

    def include(self, other: Rewind | None) -> None:
        """Also publish the results that an interrupted rewind would have published."""
        if other is not None and self.since_ns is not None:
            self.since_ns = None if other.since_ns is None else min(self.since_ns, other.since_ns)

    def add_gap(self, until_ns: int) -> None:
        """Record that events up to this event time may be missing."""
        self.gap_ns = max(self.gap_ns, until_ns)

    def check_retention(self, states: Mapping[str, RouteState], is_needed: Callable[[str], bool]) -> None:
        """Record which routes lacked events when the replay started: expired, purged or lost ones."""
        if self.expired is not None or not states:
            return
        self.expired = {}
        for address, state in states.items():
            if not is_needed(address):
                continue
            count = self.passed.passed.get(address)
            is_purged = (
                count is not None
                and count.generation == state.generation
                and count.seq < state.newest.seq
                and count.events > state.events
            )
            if state.is_incomplete:
                self.add_gap(self.began_ns)
            if state.expired_events or is_purged:
                self.expired[address] = min(self.began_ns, state.newest.time_ns or self.began_ns)

    def check_batch(self, batch: Batch, time_ns: int, read: ReaderOffset, *, follows_gap: bool) -> None:
        """Record whether events are missing before a batch whose first event has this time.

        Missing events were written before the batch, but may be newer than its events if those are late.
        """
        previous = batch.source, batch.first_seq - 1, batch.first_seq - 1
        is_first_retained = bool(self.expired and self.expired.pop(batch.route.address, 0))
        if follows_gap or is_first_retained or (self.passed.has(*previous) and not read.has(*previous)):
            limit_ns = max(self.began_ns, batch.stored_ns) + CLOCK_SKEW_NS
            self.add_gap(min(limit_ns, max(time_ns, _ns_after(batch.hlc))))

    def has_unread_reports(self, read: ReaderOffset) -> bool:
        """Return whether a reader has not reached a progress report that the task had read from an outbox."""
        return any(read.reports.get(name, -1) < hlc for name, hlc in self.passed.reports.items())

    def unread_until_ns(self, read: ReaderOffset, inputs: Sequence[Route[Any]]) -> int:
        """Return when the last passed event was written that a reader has not reached. 0 if there is none."""
        routes = RouteFinder(inputs)
        matches = (address for address in self.passed.passed if routes.get(address) is not None)
        tags = {route.addr.tag for route in inputs} | {parse_address(address).tag for address in matches}
        unread = (
            _ns_after(seen.last_hlc)
            for source, seen in self.passed.sources.items()
            if seen.ranges
            and source[:8] in tags
            and source[8:16] not in (TIMES, EARLIER_RUNS)
            and not (read.has(source, seen.last, seen.last) or read.is_of_earlier_run(source, seen.last_hlc))
        )
        return min(self.began_ns + CLOCK_SKEW_NS, max(unread, default=0))
