"""Finds the earliest event times that are still ahead of a replay, so that no result is final without them.

The store is not in the order of event time: a refill stores one producer's history after another's, and any
device may bring a backlog. A replay therefore reads the times of its input first, without decoding any value.
A new pipeline takes most of them from the index.
"""

import contextlib
from collections import defaultdict, deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final, NamedTuple

from meshfold_core.errors import DecodeError
from meshfold_core.graph import Graph
from meshfold_core.model.route import Route, max_age_ns
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.offset import PRODUCERS_MAX
from meshfold_mesh.durable.summary import BlockSummary
from meshfold_mesh.protocol.store import RouteState, StreamOffset
from meshfold_native import STORE_PRODUCER, Report, batch_corrections, batch_order, push_progress, report_gaps

__all__ = (
    "CLOCK_SET_NS",
    "OldEvent",
    "RouteReport",
    "StoredTimes",
    "UnreadEvents",
    "has_one_writer",
    "release_report",
)

#: The first size of a section, in events. Each batch counts as some more.
SECTION_EVENTS: Final = 1024
BATCH_EVENTS: Final = 64
#: With more times than this, the size of the sections doubles.
TIMES_MAX: Final = 131_072
#: A graph takes no time beyond that of storage, so the bounds are repeated after this much of the latter.
REPEAT_NS: Final = 3600 * 10**9
#: The start of 2001. Earlier times are taken for those of a clock that was never set, and hold nothing back.
CLOCK_SET_NS: Final = 978_307_200 * 10**9
#: An event that is stored behind one that is later by more than this is an `OldEvent`.
DISORDER_NS: Final = 60 * 10**9


class OldEvent(NamedTuple):
    """An event for which a replay keeps the windows of the preceding events open."""

    time_ns: int
    route: str
    sender: bytes


def _oldest(*events: OldEvent | None) -> OldEvent | None:
    return min(filter(None, events), default=None)


class RouteReport(NamedTuple):
    """A progress report about a producer of a route."""

    route: Route[Any]
    producer: bytes
    content: bytes

    def push(self, graph: Graph, given: Route[Any]) -> None:
        """Deliver it to a graph that reads its route as `given`. Raises `DecodeError` if it is malformed."""
        device = _device_of(self.route, given)
        push_progress(graph, given, self.content, self.producer, self.route.addr.tag, device)


def _device_of(route: Route[Any], given: Route[Any]) -> str | None:
    return given.addr.device_of(route.addr) if given.placeholders and not route.addr.placeholders else None


def release_report(route: Route[Any]) -> RouteReport:
    """Return the report that a route has no unread events that results have to wait for."""
    return RouteReport(route, STORE_PRODUCER, Report().unread(None, False).encode())


def has_one_writer(routes: Sequence[Route[Any]], states: Mapping[str, RouteState]) -> bool:
    """Return whether the routes are one with at most one writer, whose order no refill changes."""
    route, *others = routes
    state = states.get(route.address)
    return not (others or route.placeholders or route.addr.site or (state and state.writers > 1))


def _has_only_corrections(batch: Batch) -> bool:
    """No result may wait for the producer of such a batch, because corrections advance no watermark."""
    try:
        return len(batch_corrections(batch.meta)) == batch.count
    except DecodeError:
        return False


@dataclass(slots=True)
class _Section:
    """Consecutive batches."""

    #: the time and the number of the last entry of another node
    end: tuple[int, int] = (0, 0)
    #: by source: the last event of this node, which may be read from an outbox at any other time
    own: dict[bytes, int] = field(default_factory=dict[bytes, int])
    earliest_ns: dict[Route[Any], int] = field(default_factory=dict[Route[Any], int])
    size: int = 0
    oldest: OldEvent | None = None
    #: the latest event time up to its end
    newest_ns: int = 0

    def add_time(self, route: Route[Any], time_ns: int) -> None:
        self.earliest_ns[route] = min(time_ns, self.earliest_ns.get(route, time_ns))

    def add_retirement_gaps(self, report: Batch) -> None:
        """A replacement states the gap before its first event, and no origin makes results wait for that."""
        with contextlib.suppress(DecodeError):
            for gap in report_gaps(report.meta) if report.meta else ():
                if gap.cause == "retired" and gap.since_ns is not None and gap.since_ns >= CLOCK_SET_NS:
                    self.add_time(report.route, gap.since_ns)

    def absorb(self, later: _Section) -> None:
        self.end = max(self.end, later.end)
        self.own |= later.own
        self.size += later.size
        self.oldest = _oldest(self.oldest, later.oldest)
        self.newest_ns = later.newest_ns
        for route, time_ns in later.earliest_ns.items():
            self.add_time(route, time_ns)


class StoredTimes:
    """The event times of what was stored after an offset.

    :param input_time: see `input_time_of`
    :param since_ns: earlier events hold nothing back
    """

    def __init__(
        self, input_time: Callable[[Batch], int] = attrgetter("stored_ns"), since_ns: int = 0
    ) -> None:
        self._since_ns = max(since_ns, CLOCK_SET_NS)
        self._input_time = input_time
        self.sections = [_Section()]
        #: by route and producer: when its last events were stored
        self.producers = defaultdict[Route[Any], dict[bytes, int]](dict)
        #: the routes on which events follow later ones, or are older than their `max_age`
        self.reordered = set[Route[Any]]()
        self.events = 0
        self._newest_ns: dict[Route[Any], int] = {}
        self._section_size = SECTION_EVENTS
        self._times = 0
        #: the starts of the gaps since the last events
        self._gaps = _Section()

    def add(self, batch: Batch, *, is_own: bool) -> None:
        """Add the next batch."""
        producers = self.producers[batch.route]
        if batch.findings.late or (batch.findings.gaps and batch.producer in producers):
            self.reordered.add(batch.route)
        if batch.is_progress:
            self._gaps.add_retirement_gaps(batch)
            return
        section = self._section_for(batch.count)
        if is_own:
            section.own[batch.source] = batch.last_seq
        else:
            section.end = batch.stored_ns, batch.seq
        if batch.producer not in producers and _has_only_corrections(batch):
            self.reordered.add(batch.route)
        elif len(producers) < PRODUCERS_MAX or batch.producer in producers:
            producers[batch.producer] = self._input_time(batch)
        self._add_times(section, batch)

    def can_use(self, summary: BlockSummary) -> bool:
        """Return whether `add_block` can take the place of the batches of a block."""
        return summary.min_ns >= self._since_ns and summary.gaps_ns is None and not summary.corrections

    def add_block(self, block: Block) -> None:
        """Add the batches of a block, at the position of its summary. They make no event an `OldEvent`."""
        summary = block.summary
        if not summary.events:
            return
        self.events += summary.count
        self.reordered.add(block.route)
        section = self._section_for(summary.count)
        section.end = block.stored_ns, block.seq
        section.add_time(block.route, summary.min_ns)
        producers = self.producers[block.route]
        for producer in (events.producer(block.writer) for events in summary.events):
            if len(producers) < PRODUCERS_MAX or producer in producers:
                producers[producer] = block.stored_ns

    def _section_for(self, events: int) -> _Section:
        if self.sections[-1].size >= self._section_size:
            self._begin_section()
        section = self.sections[-1]
        section.size += events + BATCH_EVENTS
        while self._gaps.earliest_ns:
            section.add_time(*self._gaps.earliest_ns.popitem())
        return section

    def add_first(self, batch: Batch) -> None:
        """Add the batch before the offset."""
        if batch.count:
            producers = self.producers[batch.route]
            if not _has_only_corrections(batch):
                producers.setdefault(batch.producer, self._input_time(batch))
            # Its order among the others is not known.
            self.reordered.add(batch.route)
            self._add_times(self.sections[0], batch)

    def _add_times(self, section: _Section, batch: Batch) -> None:
        self.events += batch.count
        try:
            order = batch_order(batch.meta, self._since_ns)
        except DecodeError:
            return
        if order is None:
            return
        earliest_ns, latest_ns, is_sorted = order
        route = batch.route
        section.add_time(route, earliest_ns)
        newest_ns = self._newest_ns.get(route, 0)
        self._newest_ns[route] = max(newest_ns, latest_ns)
        if (age_ns := max_age_ns(route.max_age)) is not None:
            newest_ns = max(newest_ns, batch.stored_ns - age_ns)
        if earliest_ns < newest_ns or not is_sorted:
            self.reordered.add(route)
        before_ns = section.newest_ns
        section.newest_ns = max(before_ns, min(latest_ns, batch.stored_ns))
        if earliest_ns < (before_ns if is_sorted else section.newest_ns) - DISORDER_NS:
            section.oldest = _oldest(section.oldest, OldEvent(earliest_ns, route.text, batch.sender))

    def _begin_section(self) -> None:
        sections = self.sections
        self._times += len(sections[-1].earliest_ns) + 8
        if self._times > TIMES_MAX:
            for earlier, later in zip(sections[::2], sections[1::2], strict=False):
                earlier.absorb(later)
            del sections[1::2]
            self._section_size *= 2
            self._times = sum(len(section.earliest_ns) + 8 for section in sections)
        sections.append(_Section(newest_ns=sections[-1].newest_ns))


class UnreadEvents:
    """The reports that hold back the results of one replay, and release them as it advances.

    The results that devices share wait for the whole input. Those of one device wait only if its route has
    several producers, or is out of order.

    :param merged: those of `routes` that may have the same keys, and so wait for each other
    :param holds_all: whether any route may have late events, although its stored times do not show that
    """

    def __init__(
        self,
        routes: Sequence[Route[Any]],
        times: StoredTimes,
        merged: Container[Route[Any]] = (),
        *,
        holds_all: bool = False,
    ) -> None:
        given = RouteFinder(routes).given
        several = {route for route, producers in times.producers.items() if len(producers) > 1}
        several |= times.producers.keys() if holds_all else times.reordered
        by_device = defaultdict[str | None, list[Route[Any]]](list)
        for route in times.producers:
            if given(route) in merged:
                by_device[_device_of(route, given(route))].append(route)
        groups = {route: group for group in by_device.values() if len(group) > 1 for route in group}
        several |= groups.keys()
        oldest: OldEvent | None = None
        earliest_ns: dict[Route[Any], int] = {}

        def report(route: Route[Any]) -> RouteReport:
            content = Report().unread(earliest_ns.get(route), route in several).encode()
            return RouteReport(route, STORE_PRODUCER, content)

        #: each with the reports that apply after it, and the oldest event from its start on
        self._sections = deque[tuple[_Section, list[RouteReport], OldEvent | None]]()
        for section in reversed(times.sections):
            after: dict[Route[Any], RouteReport] = {}
            for route, time_ns in section.earliest_ns.items():
                for held in groups.get(route) or [route if route in several else given(route)]:
                    if time_ns < earliest_ns.get(held, time_ns + 1):
                        after.setdefault(held, report(held))
                        earliest_ns[held] = time_ns
            oldest = _oldest(oldest, section.oldest)
            self._sections.appendleft((section, list(after.values()), oldest))
        #: The routes for which results wait. The earliest is first, because a watermark never moves back.
        self.routes = sorted(earliest_ns, key=earliest_ns.__getitem__)
        #: the reports that precede the first event
        self.first_reports = [report(route) for route in self.routes] + [
            RouteReport(route, producer, Report().stored(stored_ns).encode())
            for route, producers in times.producers.items()
            for producer, stored_ns in producers.items()
        ]
        self._current = {route: report(route) for route in earliest_ns}
        self._repeated_ns = 0
        self._own = {source: 0 for section in times.sections for source in section.own}

    @property
    def is_over(self) -> bool:
        """Whether all were read."""
        return not self._sections

    @property
    def awaited(self) -> OldEvent | None:
        """The oldest unread event, if it keeps windows open."""
        if not self._sections:
            return None
        section, _, oldest = self._sections[0]
        return oldest if oldest and oldest.time_ns < section.newest_ns else None

    def record(self, batch: Batch) -> None:
        """Record that the events of a batch were processed."""
        if self._own and batch.count and batch.source in self._own:
            self._own[batch.source] = max(batch.last_seq, self._own[batch.source])

    def advance(self, done: StreamOffset) -> list[RouteReport]:
        """Return the reports that are due when all entries up to one were processed."""
        reports: list[RouteReport] = []
        while self._sections:
            section, after, _ = self._sections[0]
            if section.end > (done.time_ns, done.seq) or any(
                self._own[source] < seq for source, seq in section.own.items()
            ):
                break
            reports += after
            self._current |= {report.route: report for report in after}
            self._sections.popleft()
            if done.time_ns - self._repeated_ns >= REPEAT_NS:
                self._repeated_ns = done.time_ns
                reports = list(self._current.values())
        return reports
