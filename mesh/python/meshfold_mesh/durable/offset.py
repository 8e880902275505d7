"""`ReaderOffset`: the progress of a reader.

The events' sequence numbers determine what is new. The position in the stream is only an optimization.
"""

from bisect import bisect_right
from collections.abc import Collection, Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import DecodeError
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.producer_keys import (
    EARLIER_RUNS,
    PRODUCER_PREFIX,
    ROUTE_PREFIX,
    ProducerKey,
    SourceKey,
    producer_key,
    producer_key_of,
    producer_of,
    route_of,
    run_key,
    source_key,
    subject_of,
)
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.producer_state import ProducerState
from meshfold_mesh.durable.offset_table import OffsetTable, keys_by_prefix
from meshfold_mesh.durable.position import CLOCK_SKEW_NS
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.protocol.store import RouteState, StreamOffset
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.stamps import NO_STAMP, Stamp, first_stamp, stamp_ms

__all__ = (
    "ONE_ROUTE_SOURCES_MAX",
    "PRODUCERS_MAX",
    "SOURCES_MAX",
    "TABLES",
    "PassedCount",
    "ReaderOffset",
    "SequenceRanges",
    "UnfinishedRange",
)

#: Maximum number of producers whose states an offset keeps: one for each member of the largest mesh.
PRODUCERS_MAX: Final = MESH_MEMBERS_MAX
#: The newest runs of one producer whose numbers an offset keeps.
RUNS_MAX: Final = 4
#: Maximum number of sources in an offset, which includes `TIMES` and `EARLIER_RUNS`, and of those of one
#: route. Beyond that, the one that has been silent longest is evicted.
SOURCES_MAX: Final = PRODUCERS_MAX * (RUNS_MAX + 2)
ONE_ROUTE_SOURCES_MAX: Final = 32_768
#: In a full offset, a route with more of them evicts its own, so that its writer cannot make a reader repeat
#: other routes.
ROUTE_SOURCES_MAX: Final = 512
#: Maximum number of gaps per incarnation that can still be filled. Beyond that, the oldest is abandoned.
GAPS_MAX: Final = 256
#: Entries whose unfinished events an offset counts one by one. Further ones are added to the last.
UNFINISHED_ENTRIES_MAX: Final = 64


class SequenceRanges(msgspec.Struct, array_like=True):
    """The event numbers of one incarnation that a reader has: a high-water mark and the gaps below it."""

    #: (first, last), sorted, with a gap between any two
    ranges: list[tuple[int, int]] = []
    #: the store's number of the entry that was read last
    entry_seq: int = 0
    #: the hybrid clock of its writer at the earliest and at the latest batch
    first_hlc: Stamp = NO_STAMP
    last_hlc: Stamp = NO_STAMP
    #: The lowest number that was read and has to be read again, or 0 if there is none.
    unfinished: int = 0
    #: Whether a seek has skipped the following events, so that the next gap is not a loss.
    is_skipped: bool = False
    #: If some numbers are known only from a snapshot: when that was stored, in ms by the broker's clock.
    snapshot_ms: int = 0

    def check_invariants(self) -> None:
        """Assert the order on which the binary search depends."""
        assert all(first <= last for first, last in self.ranges), "a range is empty"
        for (_, last), (first, _) in pairwise(self.ranges):
            assert last + 1 < first, "the ranges are not sorted with gaps between them"

    @property
    def last(self) -> int:
        """The highest number; 0 if there is none."""
        return self.ranges[-1][1] if self.ranges else 0

    @property
    def gapless(self) -> int:
        """The number up to which the reader has all events that it was going to get; 0 if there is none."""
        if not self.ranges or 0 < self.unfinished < self.ranges[0][0]:
            return 0
        return self.ranges[0][1]

    def leading(self, first: int, last: int) -> int:
        """Return how many numbers from `first` on, up to `last`, are here without a gap."""
        after = bisect_right(self.ranges, first, key=itemgetter(0))
        return max(0, min(self.ranges[after - 1][1], last) - first + 1) if after else 0

    def add(self, first: int, last: int) -> None:
        """Add the numbers from `first` to `last`. A forged frame can have none."""
        if last < first:
            return
        if len(self.ranges) == 1 and self.ranges[0][1] + 1 == first and not self.unfinished:
            self.ranges = [(self.ranges[0][0], last)]
            return
        apart: list[tuple[int, int]] = []
        for low, high in self.ranges:
            if high + 1 < first or last + 1 < low:
                apart.append((low, high))
            else:
                first = min(first, low)
                last = max(last, high)
        if first <= self.unfinished <= last:
            self.unfinished = 0
        is_new_gap = len(apart) == len(self.ranges)
        ranges = self.ranges = sorted([*apart, (first, last)])
        if is_new_gap and len(ranges) > GAPS_MAX + 1:
            ranges[:2] = [(ranges[0][0], ranges[1][1])]

    def is_after_snapshot(self, hlc: Stamp) -> bool:
        """Return whether a batch with this timestamp is new, whatever a snapshot says about its number.

        Any writer of the route can store a snapshot, but none can include what was signed afterwards.
        """
        return 0 < self.snapshot_ms < stamp_ms(hlc) and hlc > self.last_hlc

    def correct_snapshot(self, first: int, hlc: Stamp) -> None:
        """Remove the numbers from `first` on, if the batch that begins there `is_after_snapshot`."""
        if self.is_after_snapshot(hlc):
            self.ranges = [(low, min(high, first - 1)) for low, high in self.ranges if low < first]
            self.snapshot_ms = 0

    def without(self, spans: Sequence[tuple[int, int]]) -> SequenceRanges:
        """Return a copy that lacks these (first, last), which are sorted."""
        kept: list[tuple[int, int]] = []
        at = 0
        for low, high in self.ranges:
            start = low
            while at < len(spans) and spans[at][0] <= high:
                first, last = spans[at]
                if first > start:
                    kept.append((start, first - 1))
                start = max(start, last + 1)
                if last > high:
                    break
                at += 1
            if start <= high:
                kept.append((start, high))
        return msgspec.structs.replace(self, ranges=kept, unfinished=spans[0][0])


class PassedCount(msgspec.Struct, array_like=True, frozen=True):
    """The number of a route's events that a reader has passed, counted in the same way as by the voters.

    It gives the reader's lag, and the events that have expired unread.
    """

    #: The generation of the stream. It is empty for a reader that started before the route was stored.
    generation: str
    #: the last entry that is counted, and the events of all entries up to it
    seq: int
    events: int
    #: when the entry `seq` was stored; 0 if that is not known
    time_ns: int = 0
    #: `ExpiredRun.hlc` and the number of the last event that was recovered from that run
    recovered: tuple[Stamp, int] | None = None


def _sum_of(counts: Sequence[PassedCount]) -> PassedCount | None:
    """Return the count of several routes together. None if they were counted in different generations."""
    generations = {count.generation for count in counts} - {""}
    if len(generations) > 1:
        return None
    newest_seq = max((count.seq for count in counts), default=0)
    return PassedCount(min(generations, default=""), newest_seq, sum(count.events for count in counts))


def _largest_route[Key: (ProducerKey, SourceKey)](table: dict[Key, Any]) -> Collection[Key]:
    """Return the keys of the route with the most entries."""
    return max(keys_by_prefix(table, ROUTE_PREFIX).values(), key=len)


def _earlier_runs(source: SourceKey) -> SourceKey:
    """Return the source that holds the stamps of the evicted runs of the same producer."""
    return source_key(route_of(source), run_key(EARLIER_RUNS, producer_of(source)))


class UnfinishedRange(NamedTuple):
    """Consecutive events that were read, and must come again."""

    source: SourceKey
    first: int
    last: int
    #: the entry that has them; 0 if they came from an outbox
    entry_seq: int


class ReaderOffset(msgspec.Struct, array_like=True):
    """The point from which a reader continues. It remains valid if the broker loses data and is refilled."""

    #: the last entry that was read completely
    stream_offset: StreamOffset = StreamOffset()
    #: where the reader began, by the broker's clock: 0 at the first entry;
    #: None at the newest, until the voters have named it
    since_ns: int | None = 0
    #: The most recently seen source is last.
    sources: dict[SourceKey, SequenceRanges] = {}
    #: by address. A route is missing until the reader has come to an entry whose count it knows
    passed: dict[str, PassedCount] = {}
    #: all events that were missing since the reader began: expired, lost, or without a key
    missed: int = 0
    #: (route tag, entry, events) of what is counted in `passed`, and has to be read again
    again: list[tuple[bytes, int, int]] = []
    #: by address: the key epochs of the first frame that was opened
    first_keys: dict[str, bytes] = {}
    #: by the name of an outbox of the reader's node:
    #: the last row that was read, and when it was written in ms
    rows: dict[str, tuple[int, int]] = {}
    #: by address: the events that were read from outboxes, and that `passed` does not count yet
    ahead: dict[str, int] = {}
    #: the timestamp of the last progress report that was read from an outbox
    reports: dict[ProducerKey, Stamp] = {}
    #: see `GapDetector`
    producers: dict[ProducerKey, ProducerState] = {}
    #: by the address of a route with placeholders: the only matches that the reader gets
    partitions: dict[str, Partition] = {}
    #: By route tag: the last entry of a route that another partition had read beyond `stream_offset`, before
    #: this one took it over.
    route_offsets: dict[bytes, StreamOffset] = {}
    #: when it was first used, by the reader's clock. Later events that it lacks do not precede its start
    began_ns: int = 0
    #: by address: expired events that are in `missed`, and that no position has shown as missing yet
    unclaimed: dict[str, int] = {}
    #: For a reader that holds frames back (`HomeOrder`): the last entry that it has read. Of those after
    #: `stream_offset`, it has passed the frames before the last one of each producer.
    read_ahead: StreamOffset = StreamOffset()
    #: By route tag: the newest timestamp of an evicted source. Earlier batches cannot be deduplicated.
    evicted: dict[bytes, Stamp] = {}

    def track_changes(self) -> None:
        """Make each table an `OffsetTable`. Idempotent."""
        for name in TABLES:
            if not isinstance(table := getattr(self, name), OffsetTable):
                setattr(self, name, OffsetTable(table))

    def runs_of(self, name: ProducerKey) -> dict[SourceKey, SequenceRanges]:
        """Return the sources of a producer."""
        return {
            source: self.sources[source]
            for source in keys_by_prefix(self.sources, PRODUCER_PREFIX).get(name, ())
        }

    def producers_of(self, tag: bytes) -> dict[ProducerKey, ProducerState]:
        """Return the entries of `producers` for the route with this tag."""
        return {
            name: self.producers[name] for name in keys_by_prefix(self.producers, ROUTE_PREFIX).get(tag, ())
        }

    def check_invariants(self) -> None:
        """Assert that the numbers of each source are valid, and that the counts are within their bounds."""
        for seen in self.sources.values():
            seen.check_invariants()
        assert all(count > 0 for _, _, count in self.again), "a finished entry is to be read again"
        assert len(self.producers) <= PRODUCERS_MAX, "the producers exceed their limit"

    @property
    def furthest(self) -> tuple[int, int]:
        """The time and the number of the last entry that it has read of any route."""
        return max((read.time_ns, read.seq) for read in (self.stream_offset, *self.route_offsets.values()))

    def set_producer(self, name: ProducerKey, state: ProducerState) -> None:
        """Record the state of a producer. At the limit, the route with the most loses its older half."""
        producers = self.producers
        producers[name] = state
        if len(producers) > PRODUCERS_MAX:
            crowded = _largest_route(producers)
            names = crowded if len(crowded) > ROUTE_SOURCES_MAX else producers
            ages = sorted((producers[other].stored_ns, other) for other in names)
            for _, other in ages[: max(1, len(crowded) // 2)]:
                del producers[other]

    def restore_producers(self, unfinished: Sequence[Batch]) -> None:
        """Undo the effect of some last batches on `producers`, so that the next reader finds their gaps.

        It counts the missed events in those again. Call this on the result of `without`.
        """
        for batch in reversed(unfinished):
            name = producer_key(batch.route.addr.tag, batch.producer)
            if batch.findings.states is not None and name in self.producers:
                before, after = batch.findings.states
                if batch.count and self.has(batch.source, batch.first_seq, batch.first_seq):
                    # No gap is found before a batch that was begun.
                    before = msgspec.structs.replace(before, missing=after.missing)
                self.missed = max(0, self.missed - max(0, after.missing - before.missing))
                self.producers[name] = before

    def has_passed(self, report: Batch) -> bool:
        """Return whether a progress report comes before this offset, at the broker or in an outbox.

        One in an entry that was read only in part does not, because the reader gets it again.
        """
        if report.stored_ns < (self.since_ns or 0):
            return True
        for read in (self.stream_offset, self.route_offsets.get(report.route.addr.tag, StreamOffset())):
            # Entries can have the same time. Their numbers begin again if the broker loses its stream.
            if report.seq and (report.stored_ns, report.seq) <= (read.time_ns, read.seq):
                return True
        name = producer_key(report.route.addr.tag, report.producer)
        is_read = 0 < report.seq <= self.read_ahead.seq and name in self.producers
        if is_read and report.stored_ns < self.producers[name].stored_ns:
            return True
        return report.hlc <= self.reports.get(name, -1)

    def has(self, source: SourceKey, first: int, last: int, hlc: Stamp = NO_STAMP) -> bool:
        """Return whether the reader has all these numbers of a source.

        :param hlc: the timestamp of their batch, if it is known
        """
        seen = self.sources.get(source)
        if seen is None or (seen.snapshot_ms and seen.is_after_snapshot(hlc)):
            return False
        return seen.leading(first, last) > last - first

    def touch(self, source: SourceKey, route_sources_max: int = ONE_ROUTE_SOURCES_MAX) -> SequenceRanges:
        """Return the numbers of a source, to add to them at once."""
        sources = self.sources
        if (seen := sources.get(source)) is not None:
            if isinstance(sources, OffsetTable):
                sources.move_to_end(source)
            else:
                sources[source] = sources.pop(source)
            return seen
        seen = sources[source] = SequenceRanges()
        if len(sources) > min(route_sources_max, SOURCES_MAX):
            self.track_changes()
            if len(own := keys_by_prefix(self.sources, ROUTE_PREFIX)[route_of(source)]) > route_sources_max:
                self._evict(next(iter(own)))
            elif len(sources) > SOURCES_MAX:
                crowded = _largest_route(self.sources)
                self._evict(next(iter(crowded if len(crowded) > ROUTE_SOURCES_MAX else sources)))
        return seen

    def _evict(self, source: SourceKey) -> None:
        seen = self.sources.pop(source)
        is_compacted = producer_of(source) == EARLIER_RUNS
        hlc = Stamp(seen.last) if is_compacted else seen.last_hlc
        tag = route_of(source)
        producer = subject_of(source) if is_compacted else producer_of(source)
        state = self.producers.get(producer_key(tag, producer), ProducerState())
        if stored_ns := max(state.stored_ns, self.stream_offset.time_ns):
            # A false timestamp must not taint the other writers of its route for ever.
            hlc = min(hlc, first_stamp((stored_ns + CLOCK_SKEW_NS) // 10**6))
        if hlc > self.evicted.get(tag, 0):
            self.evicted[tag] = hlc

    def may_repeat(self, batch: Batch) -> bool:
        """Return whether a batch that seems new may be a duplicate, because sources were evicted."""
        return batch.hlc <= self.evicted.get(batch.route.addr.tag, -1)

    def is_of_earlier_run(self, source: SourceKey, hlc: Stamp) -> bool:
        """Return whether a batch with this timestamp belongs to a run of the source that was read and then
        evicted.
        """
        return source not in self.sources and self.has(_earlier_runs(source), hlc, hlc, hlc)

    def compact_earlier_runs(self, source: SourceKey, until_ms: int | None = None) -> None:
        """Keep the numbers of the newest runs of a source's producer,
        and of the others only the time that they cover.

        The runs next to an unfilled gap are kept, and its time is left out, so that its events are not
        mistaken for duplicates if they arrive.

        :param until_ms: runs that end after this time are kept, too
        """
        gaps = [gap for gap in self.producers.get(producer_key_of(source), ProducerState()).gaps if gap.ends]
        runs = [(seen.last_hlc, other) for other, seen in self.runs_of(producer_key_of(source)).items()]
        for _, other in sorted(runs)[:-RUNS_MAX]:
            seen = self.sources[other]
            is_ahead = until_ms is not None and stamp_ms(seen.last_hlc) > until_ms
            if (
                other == source
                or is_ahead
                or any(gap.since_hlc <= seen.last_hlc and seen.first_hlc <= gap.hlc for gap in gaps)
            ):
                continue
            del self.sources[other]
            if seen.last_hlc:
                times = self.touch(_earlier_runs(source))
                is_adjacent = times.last and all(gap.hlc <= times.last for gap in gaps)
                times.add(min(times.last, seen.first_hlc) if is_adjacent else seen.first_hlc, seen.last_hlc)

    def without(self, stream_offset: StreamOffset, unfinished: Sequence[UnfinishedRange]) -> ReaderOffset:
        """Return a copy that continues at an earlier entry, and lacks some events.

        They are in the order of their entries.
        """
        spans: dict[SourceKey, list[tuple[int, int]]] = {}
        entries: dict[tuple[bytes, int], int] = {}
        entry_seq = 0
        for events in unfinished:
            spans.setdefault(events.source, []).append((events.first, events.last))
            if len(entries) < UNFINISHED_ENTRIES_MAX:
                entry_seq = events.entry_seq
            entry = route_of(events.source), entry_seq
            entries[entry] = entries.get(entry, 0) + events.last - events.first + 1
        sources = self.sources.copy()
        for source, lacking in spans.items():
            lacking.sort()
            sources[source] = sources.get(source, SequenceRanges([(1, lacking[-1][1])])).without(lacking)
        again = [(tag, seq, count) for (tag, seq), count in entries.items()] + self.again
        return msgspec.structs.replace(
            self,
            stream_offset=stream_offset,
            sources=sources,
            passed=self.passed.copy(),
            again=again,
            rows=self.rows.copy(),
            ahead=self.ahead.copy(),
            reports=self.reports.copy(),
            producers=self.producers.copy(),
            unclaimed=self.unclaimed.copy(),
        )

    def finished(self, route: Route[Any]) -> PassedCount | None:
        """Return the count of a route without the events that have to be read again.

        None if it is not known.
        """
        addresses = [route.addr]
        passed = self.passed.get(route.address)
        if route.placeholders:
            # The count of a match is unknown after the store has lost events.
            if any(route.addr.covers(parse_address(text)) for text in self.first_keys.keys() - self.passed):
                return None
            addresses = list(filter(route.addr.covers, map(parse_address, self.passed)))
            passed = _sum_of([self.passed[address.text] for address in addresses])
        tags = {address.tag for address in addresses}
        again = sum(count for tag, _, count in self.again if tag in tags)
        ahead = sum(self.ahead.get(address.text, 0) for address in addresses)
        return passed and msgspec.structs.replace(passed, events=max(0, passed.events + ahead - again))

    def lag(self, route: Route[Any], state: RouteState) -> int | None:
        """Return how many events of a route were stored after this offset, including expired ones.

        None if that is not known.
        """
        passed = self.finished(route)
        return None if passed is None else state.events_after(passed.events, passed.generation)

    def copy(self) -> ReaderOffset:
        """Return a deep copy."""
        return self.decode(self.encode())

    def skipped_to(self, since_ns: int) -> ReaderOffset:
        """Return the offset after a forward seek to a time.

        It keeps the numbers that came from the outboxes of its node, because the broker may store their
        events after that time.
        """
        if self.rows or self.ahead:
            # A row has only milliseconds, so one that was stored right before that time would count as later.
            since_ns += -since_ns % 10**6
        own = {
            source: msgspec.structs.replace(seen, is_skipped=True, unfinished=0)
            for source, seen in self.sources.items()
            if self.ahead and not seen.entry_seq
        }
        return ReaderOffset(
            since_ns=since_ns,
            sources=own,
            missed=self.missed,
            ahead=dict.fromkeys(self.ahead, 0),
            producers={
                name: msgspec.structs.replace(state, is_counted=False, missing=0)
                for name, state in self.producers.items()
            },
            began_ns=self.began_ns,
            partitions=self.partitions,
        )

    def date_snapshot(self, stored_ns: int) -> None:
        """Record that this is the offset of a snapshot, which was stored at a time."""
        stored_ms = max(1, stored_ns // 10**6)
        for seen in self.sources.values():
            seen.snapshot_ms = seen.snapshot_ms if 0 < seen.snapshot_ms < stored_ms else stored_ms
            seen.last_hlc = NO_STAMP

    def merge(self, other: ReaderOffset) -> None:
        """Add the event numbers of another offset."""
        for source, theirs in other.sources.items():
            seen = self.touch(source)
            seen.snapshot_ms = max(seen.snapshot_ms, theirs.snapshot_ms)
            for first, last in theirs.ranges:
                seen.add(first, last)

    def encode(self) -> bytes:
        """Return the offset as bytes."""
        return _OFFSET.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> ReaderOffset:
        """Return the offset that `encode` wrote.

        :raises DecodeError: if it is something else
        """
        try:
            return _OFFSET.decode(data)
        except msgspec.MsgspecError as error:
            raise DecodeError(f"not an offset: {error}", reason="decode", schema="offset") from None


#: The fields with an entry for each producer, route or outbox.
TABLES: Final = tuple(
    name for name, value in msgspec.structs.asdict(ReaderOffset()).items() if isinstance(value, dict)
)
_OFFSET: Final = Codec("log.reader_offset", ReaderOffset)
