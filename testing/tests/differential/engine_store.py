"""The store of a run on the engine, which is a list, and what the repair of a task reads of it."""

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import compress
from operator import not_
from typing import Any, NamedTuple

import meshfold as mf
from meshfold_core.kernel.determinism import LogClock
from meshfold_core.model.versions import CurrentVersions, in_first_order, last_versions
from meshfold_mesh.consumers.pipelines.corrections.repair import OF_OWN_KEYS, StoredRange
from meshfold_mesh.consumers.ranges import FIRST_NS, Range, joined_key, key_text
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import Gap, gap_sources, limit_report, report_gaps

#: by producer: the event time of each of its rewinds
type Rewinds = dict[bytes, tuple[int, ...]]


class Entry(NamedTuple):
    """Events, or else a progress report."""

    #: the route as its readers name it, and as it was written
    given: mf.Route[float]
    route: mf.Route[float]
    device: str | None
    producer: bytes
    events: list[mf.Event[float]]
    report: bytes = b""
    #: for a task: the number of its rewinds so far, and whether this is from the replay of the last one
    state: int = 0
    is_recomputed: bool = False

    def superseded_ns(self, rewinds: Rewinds) -> int:
        return min(rewinds.get(self.producer, ())[self.state :], default=NEVER)

    def valid_report(self, rewinds: Rewinds, stored_ns: int) -> bytes:
        """Return what some rewinds have left of its report."""
        until_ns = self.superseded_ns(rewinds)
        is_whole = until_ns == NEVER or not self.report
        return self.report if is_whole else limit_report(self.report, until_ns, stored_ns)

    def taken(self, rewinds: Rewinds) -> list[mf.Event[float]]:
        """Return the events that a reader gets which has applied some rewinds."""
        if self.is_recomputed and self.state > len(rewinds.get(self.producer, ())):
            return []
        until_ns = self.superseded_ns(rewinds)
        return [event for event in self.events if event.time < until_ns]


class Store:
    def __init__(self, clock: LogClock) -> None:
        self.clock = clock
        self.entries: list[tuple[int, Entry]] = []
        self.rewinds: Rewinds = {}
        #: These are repeated, so that the time of storage advances without writers.
        self.retirements: list[Entry] = []
        #: by the tag of a route
        self.devices: dict[bytes, str] = {}

    def refill(self, time_ns: int) -> None:
        """Let the inputs up to a time be stored again at that time, one producer after the other."""
        is_lost = [ns <= time_ns and "/meter/" in entry.route.text for ns, entry in self.entries]
        lost = sorted(compress(self.entries, is_lost), key=lambda row: (row[1].producer, row[1].route.text))
        self.entries = [*((time_ns, entry) for _, entry in lost), *compress(self.entries, map(not_, is_lost))]

    def add(self, entries: list[Entry]) -> None:
        self.entries += [(self.clock.wall_ns, entry) for entry in entries]
        self.devices |= {entry.route.addr.tag: entry.device for entry in entries if entry.device}

    def of(self, route: mf.Route[Any], end: int | None = None) -> list[tuple[int, Entry]]:
        return [pair for pair in self.entries[:end] if pair[1].given is route or pair[1].given == route]


def open_gaps(entries: Iterable[tuple[int, Entry]], rewinds: Rewinds) -> list[Gap]:
    """Return the gaps of a route as its history shows them."""
    return [gap for _, gap in _by_producer(entries, rewinds)]


def _by_producer(entries: Iterable[tuple[int, Entry]], rewinds: Rewinds) -> list[tuple[bytes, Gap]]:
    """A loss begins with the event before it, as in a history."""
    gaps: dict[tuple[bytes, int], Gap] = {}
    last_ns: dict[tuple[bytes, str | None], int] = {}
    for stored_ns, entry in entries:
        writer = entry.producer, entry.device
        if times_ns := [
            event.time for event in entry.events if event.time <= stored_ns and not event.replaces
        ]:
            last_ns[writer] = times_ns[-1]
        report = entry.valid_report(rewinds, stored_ns)
        for gap in report_gaps(report) if report else ():
            if "/meter/" in entry.route.text:
                since_ns = last_ns.get(writer) if gap.since_ns is None else gap.since_ns
                scope = "device" if entry.device else "all"
                key = joined_key(entry.device, None)
                gaps[entry.producer, gap.id] = Gap(gap.cause, since_ns, gap.until_ns, scope=scope, key=key)
            else:
                gaps[entry.producer, gap.id] = gap
    return [(producer, gap) for (producer, _), gap in gaps.items() if not gap.is_filled]


class Snapshot(NamedTuple):
    """The `Store` of a repair."""

    store: Store
    #: the entries that the task has read, and the rewinds upstream that it has applied
    offset: int
    applied: Rewinds
    producer: bytes
    is_own: Callable[[mf.Event[float]], bool]

    def _inputs(self, entries: Iterable[tuple[int, Entry]], selected: Range) -> list[mf.Event[float]]:
        events = (event for _, entry in entries for event in entry.taken(self.applied))
        return [own for own in events if selected.has(key_text(own), own.time) and self.is_own(own)]

    async def read_input(self, route: mf.Route[Any], selected: Range) -> StoredRange:
        entries = self.store.of(route, self.offset)
        versions = self._inputs(entries, selected)
        events = in_first_order(_current(versions), versions)
        unread = self._inputs(self.store.of(route)[len(entries) :], selected)
        found = [
            own for own in _by_producer(entries, self.applied) if selected.overlaps(Range.of_gap(own[1]))
        ]
        is_raw = "/meter/" in route.text
        of_writers = [
            own for own in found if is_raw and own[1].cause in OF_OWN_KEYS and own[1].scope == "all"
        ]
        gaps = [own[1] for own in found if own not in of_writers]
        losses = [gap for gap in gaps if gap.cause == "lost" and is_raw]
        gaps = [gap for gap in gaps if gap not in losses]
        revised = {key_text(event) for event in versions if event.replaces}
        return StoredRange(events, gaps, losses, (), bool(unread), writer_gaps=of_writers, revised=revised)

    async def written_keys(
        self, route: mf.Route[Any], producer: bytes, keys: Collection[str | None]
    ) -> Collection[str | None]:
        entries = (entry for _, entry in self.store.of(route) if entry.producer == producer)
        return {key_text(event) for entry in entries for event in entry.events}.intersection(keys)

    async def oldest_stored_after(self, route: mf.Route[Any], selected: Range, *, by_key: bool) -> int | None:
        begun = set[str | None]()
        times_ns: list[int] = []
        for event in self._inputs(self.store.of(route), selected._replace(since_ns=FIRST_NS)):
            group = key_text(event) if by_key else None
            if event.time >= selected.since_ns:
                begun.add(group)
            elif group in begun and not event.is_correction:
                times_ns.append(event.time)
        return min(times_ns, default=None)

    def _results(self, route: mf.Route[Any], selected: Range) -> Iterator[mf.Event[float]]:
        for _, entry in self.store.of(route):
            events = entry.taken(self.store.rewinds) if entry.producer == self.producer else ()
            yield from (event for event in events if selected.has(key_text(event), event.time))

    async def read_results(self, route: mf.Route[Any], selected: Range) -> StoredRange:
        entries = [pair for pair in self.store.of(route) if pair[1].producer == self.producer]
        reports = filter(None, (entry.valid_report(self.store.rewinds, ns) for ns, entry in entries))
        sources = {gap_id: own for report in reports for gap_id, own in gap_sources(report).items()}
        gaps = (gap for gap in open_gaps(entries, self.store.rewinds) if gap.cause == "tainted")
        omissions = [_of_source(gap, sources[gap.id]) for gap in gaps if selected.overlaps(Range.of_gap(gap))]
        return StoredRange(_current(list(self._results(route, selected))), omissions=omissions)

    async def read_withdrawals(self, route: mf.Route[Any], selected: Range) -> list[mf.Event[Any]]:
        return [event for event in last_versions(list(self._results(route, selected))) if event.withdrawn]


def _of_source(gap: Gap, source: int) -> tuple[int, Gap]:
    """Undo how `report_gaps` has combined its id with its source."""
    return source, Gap(
        gap.cause, gap.since_ns, gap.until_ns, scope=gap.scope, key=gap.key, id=gap.id ^ source
    )


def _current(events: list[mf.Event[float]]) -> list[mf.Event[float]]:
    """Return the current versions. Of a provisional result, only the last update counts."""
    last = {(event.producer, event.result_id): event for event in events if event.result_id is not None}
    return [
        event
        for event in CurrentVersions(events).select(events)
        if not event.provisional or last.get((event.producer, event.result_id), event) is event
    ]
