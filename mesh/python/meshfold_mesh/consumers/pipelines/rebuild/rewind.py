"""The saved state of a rewind, which rebuilds the state of a pipeline from its retained input.

A rewind is a separate run of the task. It starts with empty operators, and replays exactly the events that
it had passed. The next run resumes from the earlier offset, so new events are never mistaken for old ones.

It publishes no result on a stored output. That of an operator then corrects the stored results that differ:
see `ReplayedResults`. Any other rewind is **silent**.

A **backfill** does the same for a new task whose `since` is an event time. It has passed no events, so it
reads all of them, and its results are not tainted as recomputed.

This module uses no network and no clock.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import EARLIER_RUNS, TIMES, producer_of, route_of
from meshfold_mesh.consumers.ranges import ALL_KEYS, LAST_NS, Keys, Range, joined_key
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.position import CLOCK_SKEW_NS
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.consumers import RewindLimits
from meshfold_security.stamps import Stamp, stamp_end_ns

__all__ = ("Rewind", "rewound_range")


def rewound_range(since_ns: int, limits: RewindLimits) -> Range:
    """Return the results that the rewind of an operator may change."""
    keys = ALL_KEYS if limits.device is None else Keys("device", limits.device)
    if limits.key is not None:
        keys = Keys("key", joined_key(limits.device, limits.key))
    return Range(keys, since_ns, LAST_NS if limits.until_ns is None else limits.until_ns - 1)


def _ns_after(hlc: Stamp) -> int:
    return min(END_OF_TIME_NS, stamp_end_ns(hlc))


class Rewind(msgspec.Struct, array_like=True):
    """A rewind or a backfill in progress."""

    #: The offset that the task had reached.
    passed: ReaderOffset
    #: When the rewind began, by the wall clock.
    began_ns: int
    #: Results before this event time stay as they are. With None, all may change.
    since_ns: int | None = END_OF_TIME_NS
    #: The operators that get their saved state back at the end.
    kept: list[str] = []
    #: Unused. A reset that release 0.4 has begun continues as a rewind.
    is_reset: bool = False
    #: The outputs that a silent rewind continues, with the time of the first result that it publishes.
    #: The previous version had not closed those windows, so their results would be lost.
    #: It also has the inputs that no version has read, whose stateless results are published.
    continued: dict[str, int] = {}
    #: The addresses and producers for which results were waiting while they were offline. Their entries may
    #: all have expired, and the voters cannot name the producers of another site.
    awaited: list[tuple[str, bytes]] = []

    @property
    def is_silent(self) -> bool:
        """Whether it changes no result."""
        return self.since_ns == END_OF_TIME_NS

    def include(self, other: Rewind | None) -> None:
        """Also change the results that an interrupted rewind would have changed."""
        if other is not None and self.since_ns is not None:
            self.since_ns = None if other.since_ns is None else min(self.since_ns, other.since_ns)

    def has_unread_reports(self, read: ReaderOffset) -> bool:
        """Return whether a reader lacks a progress report that the task had read beyond its stream offset."""
        passed = self.passed
        ahead = passed.producers.items() if passed.read_ahead.seq > passed.stream_offset.seq else ()
        return any(read.reports.get(name, -1) < hlc for name, hlc in passed.reports.items()) or any(
            known.stored_ns > passed.stream_offset.time_ns
            and (name not in read.producers or read.producers[name].stored_ns < known.stored_ns)
            for name, known in ahead
        )

    def _addresses(self, inputs: Sequence[Route[Any]]) -> dict[bytes, str]:
        """Return the addresses of the inputs and of their passed matches, by tag."""
        routes = RouteFinder(inputs)
        known = self.passed.passed.keys() | self.passed.first_keys
        matches = {
            parse_address(address).tag: address for address in known if routes.get(address) is not None
        }
        return {route.addr.tag: route.address for route in inputs} | matches

    def unread(self, read: ReaderOffset, inputs: Sequence[Route[Any]]) -> dict[str, int]:
        """Return when the last passed event was written that a reader has not reached, by address."""
        addresses = self._addresses(inputs)
        unread: dict[str, int] = {}
        for source, seen in self.passed.sources.items():
            if (
                seen.ranges
                # Otherwise the task has never read an event of it, as when it could not decrypt them.
                and (seen.last_hlc or seen.snapshot_ms)
                and (address := addresses.get(route_of(source))) is not None
                and producer_of(source) not in (TIMES, EARLIER_RUNS)
                and not (
                    read.has(source, seen.last, seen.last) or read.is_of_earlier_run(source, seen.last_hlc)
                )
            ):
                written_ns = min(self.began_ns + CLOCK_SKEW_NS, _ns_after(seen.last_hlc))
                unread[address] = max(written_ns, unread.get(address, 0))
        return unread

    def unreadable(self, read: ReaderOffset, inputs: Sequence[Route[Any]]) -> set[str]:
        """Return the addresses on which a reader could not decrypt the last events of a producer."""
        tags = {route_of(name) for name, producer in read.producers.items() if producer.skipped}
        return {address for tag, address in self._addresses(inputs).items() if tag in tags}
