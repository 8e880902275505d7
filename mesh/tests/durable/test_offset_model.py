"""Offsets agree with sets of event numbers, and a restarted reader gets exactly what it has not finished."""

from collections import Counter
from collections.abc import Iterable
from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

import meshfold as mf
from mesh.tests.support.models import Model, Steps, check_model
from meshfold_core.errors import DecodeError
from meshfold_mesh.base.producer_keys import ProducerKey, SourceKey, producer_key
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.producer_state import ProducerState
from meshfold_mesh.durable import offset as module
from meshfold_mesh.durable.offset import RUNS_MAX, PassedCount, ReaderOffset, SequenceRanges, UnfinishedRange
from meshfold_mesh.durable.reading import offset_tracker
from meshfold_mesh.durable.reading.offset_tracker import OffsetTracker, OpenBatch
from meshfold_mesh.protocol.store import Retention, RouteState, StreamOffset
from meshfold_security.stamps import Stamp

SOURCE = SourceKey(b"source")
ROUTES = [mf.route(f"{owner}/line/count", int, retention="1d") for owner in ("a", "b")]
FLEET = mf.route("{owner}/line/count", int, retention="1d")
GAPS = 3


def batch_of(route: mf.Route[Any], seq: int, first: int, count: int) -> Batch:
    return Batch(seq, route, b"sender..", b"producer", b"run.....", first, count, b"", b"m", bytes(count))


def ranges_of(numbers: set[int]) -> list[tuple[int, int]]:
    firsts = sorted(number for number in numbers if number - 1 not in numbers)
    return list(zip(firsts, sorted(number for number in numbers if number + 1 not in numbers), strict=True))


def numbers_of(ranges: Iterable[tuple[int, int]]) -> set[int]:
    return {number for first, last in ranges for number in range(first, last + 1)}


class NumbersModel(Model):
    """The numbers of one source."""

    async def start(self) -> Steps:
        await self.reset()
        return {self.add: 12, self.crash_and_reopen: 2, self.merge_snapshot: 1, self.reset: 1}

    async def reset(self) -> None:
        self.offset = ReaderOffset()
        assert not self.offset.has(SOURCE, 1, 1)
        self.numbers = set[int]()
        self.unfinished = self.snapshot_ms = 0

    def span(self) -> tuple[int, int]:
        first = self.chance.choice([self.chance.randint(1, 30)] * 3 + [1, max(self.numbers, default=0) + 1])
        return first, first + self.chance.choice([0, 0, 1, 4])

    def record(self, first: int, last: int) -> None:
        before = ranges_of(self.numbers)
        self.numbers |= numbers_of([(first, last)])
        after = ranges_of(self.numbers)
        if any(low <= first <= high and low <= self.unfinished <= high for low, high in after):
            self.unfinished = 0
        if len(after) > max(len(before), GAPS + 1):
            self.numbers |= set(range(after[0][1], after[1][0]))

    async def add(self) -> None:
        first, last = self.span()
        seen = self.offset.touch(SOURCE)
        signed_ms = self.chance.randint(1, 4)
        hlc = Stamp(signed_ms * 2**16)
        seen.last_hlc = Stamp(self.chance.choice([0, 0, hlc]))
        if self.snapshot_ms in range(1, signed_ms) and not seen.last_hlc:
            # The snapshot has claimed events that did not exist yet.
            assert not self.offset.has(SOURCE, first, last, hlc)
            self.numbers &= set(range(first))
            self.snapshot_ms = 0
        seen.correct_snapshot(first, hlc)
        await self.compare()
        seen.add(first, last)
        self.record(first, last)

    async def merge_snapshot(self) -> None:
        span = self.span()
        snapshot = ReaderOffset(sources={SOURCE: SequenceRanges([span], last_hlc=Stamp(9))})
        times_ms = self.chance.choices(range(4), k=2)
        for stored_ms in times_ms:
            snapshot.date_snapshot(stored_ms * 10**6 + 5)
        assert not snapshot.sources[SOURCE].last_hlc
        self.offset.merge(snapshot)
        self.snapshot_ms = max(self.snapshot_ms, min(times_ms), 1)
        self.record(*span)

    async def crash_and_reopen(self) -> None:
        lacking = numbers_of(self.span() for _ in range(self.chance.randint(1, 3)))
        unfinished = [UnfinishedRange(SOURCE, *span, 1) for span in reversed(ranges_of(lacking))]
        if self.maybe(0.2):
            # The source was evicted while its events were being processed.
            await self.reset()
            self.numbers = set(range(1, max(lacking)))
        self.offset = self.offset.without(StreamOffset(), unfinished).copy()
        self.numbers -= lacking
        self.unfinished = min(lacking)

    async def compare(self) -> None:
        self.offset.check_invariants()
        seen = self.offset.touch(SOURCE)
        ranges = ranges_of(self.numbers)
        assert (seen.ranges, seen.unfinished, seen.snapshot_ms) == (ranges, self.unfinished, self.snapshot_ms)
        assert seen.last == max(self.numbers, default=0)
        is_complete = ranges and self.unfinished not in range(1, min(self.numbers))
        assert seen.gapless == (ranges[0][1] if is_complete else 0)
        first, last = self.span()
        missing = numbers_of([(first, last)]) - self.numbers
        assert seen.leading(first, last) == min(missing, default=last + 1) - first
        assert self.offset.has(SOURCE, first, last) == (not missing)


@pytest.mark.slow
def test_the_numbers_of_a_source_agree_with_a_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "GAPS_MAX", GAPS)
    check_model(NumbersModel, histories=5, steps=600)


class ReaderModel(Model):
    """A reader of a stream with two routes, whose handler finishes events in any order."""

    async def start(self) -> Steps:
        self.stream: list[Batch] = []
        self.finished = set[tuple[bytes, int]]()
        self.offset = ReaderOffset()
        self.tracker = OffsetTracker()
        self.open: list[OpenBatch] = []
        return {self.read: 4, self.finish: 8, self.crash_and_reopen: 1}

    async def read(self) -> None:
        route = self.chance.choice(ROUTES)
        first = 1 + sum(batch.count for batch in self.stream if batch.route is route)
        self.stream.append(batch_of(route, len(self.stream) + 1, first, self.chance.choice([1, 2, 3, 8])))
        self.offset.passed[route.address] = PassedCount("g", len(self.stream), self.stream[-1].last_seq)
        self.deliver(self.stream[-1])

    def deliver(self, batch: Batch) -> None:
        numbers = range(batch.first_seq, batch.last_seq + 1)
        new = {number for number in numbers if not self.offset.has(batch.source, number, number)}
        pending = numbers if len(new) == batch.count else new
        self.open.append(
            OpenBatch(batch, self.offset.stream_offset, pending, numbers if self.maybe() else ())
        )
        self.tracker.add(self.open[-1])
        self.offset.touch(batch.source).add(batch.first_seq, batch.last_seq)
        self.offset.stream_offset = StreamOffset(batch.seq)

    async def finish(self) -> None:
        if self.open:
            opened = self.chance.choice(self.open)
            done = {number for number in opened.pending if self.maybe(0.7)}
            self.finished |= {(opened.batch.source, number) for number in done}
            opened.pending = set(opened.pending) - done
            if not opened.pending and self.maybe(0.8):
                self.open.remove(opened)
                self.tracker.remove(opened)
                self.tracker.remove(opened)

    async def crash_and_reopen(self) -> None:
        self.offset = replace(self.tracker.offset(self.offset).copy(), again=[])
        self.tracker = OffsetTracker()
        self.open = []
        for batch in self.stream[self.offset.stream_offset.seq :]:
            self.deliver(batch)

    async def compare(self) -> None:
        self.tracker.check_invariants()
        saved = self.tracker.offset(self.offset)
        saved.check_invariants()
        covered = {
            (source, number) for source, seen in saved.sources.items() for number in numbers_of(seen.ranges)
        }
        assert covered == self.finished
        unfinished = [opened.batch.seq for opened in self.open if opened.pending]
        assert saved.stream_offset.seq == min(unfinished, default=len(self.stream) + 1) - 1
        assert {seq for _, seq, _ in saved.again} == set(unfinished[:2])
        for route in (*ROUTES, FLEET):
            stored = sum(batch.count for batch in self.stream if route in (batch.route, FLEET))
            lag = sum(len(opened.pending) for opened in self.open if route in (opened.batch.route, FLEET))
            state = RouteState("", Retention(), {}, "", 0, stored, 0, 0, generation="g")
            assert saved.lag(route, state) == (lag if stored or route is FLEET else None)
        sizes = [1 + opened.batch.count for opened in self.open]
        assert self.tracker.is_idle == (not sizes)
        assert self.tracker.is_full == (len(sizes) >= 3 or (len(sizes) == 2 and sum(sizes) >= 8))


@pytest.mark.slow
def test_a_saved_offset_covers_exactly_the_finished_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNFINISHED_ENTRIES_MAX", 2)
    monkeypatch.setattr(offset_tracker, "OPEN_BATCHES_MAX", 3)
    monkeypatch.setattr(offset_tracker, "OPEN_BYTES_MAX", 8)
    check_model(ReaderModel, histories=20, steps=40)


class EvictionModel(Model):
    """An offset with room for five sources, and for two of each route."""

    async def start(self) -> Steps:
        self.offset = ReaderOffset()
        self.sources: list[bytes] = []
        return {self.touch: 5, self.crash_and_reopen: 1}

    async def touch(self) -> None:
        source = b"route %02d%d" % (self.chance.randrange(4), self.chance.randrange(4))
        self.offset.touch(SourceKey(source))
        self.sources = [*(other for other in self.sources if other != source), source]
        if len(self.sources) > 5:
            counts = Counter(other[:-1] for other in self.sources)
            most = max(counts.values())
            oldest = {other[:-1]: other for other in reversed(self.sources)}
            # Of two equally crowded routes, either may lose its oldest source.
            allowed = (
                [oldest[name] for name in counts if counts[name] == most] if most > 2 else self.sources[:1]
            )
            (evicted,) = set(self.sources) - set(self.offset.sources)
            assert evicted in allowed
            self.sources.remove(evicted)

    async def crash_and_reopen(self) -> None:
        self.offset = self.offset.copy()

    async def compare(self) -> None:
        self.offset.check_invariants()
        assert list(self.offset.sources) == self.sources


def test_a_full_offset_evicts_the_oldest_source_of_a_crowded_route(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SOURCES_MAX", 5)
    monkeypatch.setattr(module, "ROUTE_SOURCES_MAX", 2)
    check_model(EvictionModel, histories=3, steps=100)


def test_invented_producers_evict_only_those_of_their_route(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PRODUCERS_MAX", 5)
    monkeypatch.setattr(module, "ROUTE_SOURCES_MAX", 2)
    offset = ReaderOffset()
    offset.set_producer(ProducerKey(b"honest..producer"), ProducerState())
    for number in range(1, 6):
        offset.set_producer(ProducerKey(b"hostile.%d" % number), ProducerState(stored_ns=number))
    assert list(offset.producers) == [b"honest..producer", b"hostile.3", b"hostile.4", b"hostile.5"]


def test_the_old_runs_of_a_producer_are_kept_as_one_time_range() -> None:
    offset = ReaderOffset()
    prefixes = (b"route...producer", b"route...another.")
    for run, prefix in product(range(1, 10), prefixes):
        source = SourceKey(prefix + b"%d" % run)
        offset.sources[source] = SequenceRanges(
            [(1, 1)], first_hlc=Stamp(10 * run), last_hlc=Stamp(10 * run + 5)
        )
        offset.compact_earlier_runs(source)
        offset = offset.copy()
        covered = [
            hlc for hlc in range(100) if offset.is_of_earlier_run(SourceKey(prefix + b"1"), Stamp(hlc))
        ]
        assert covered == list(range(10, 10 * (run - RUNS_MAX) + 6))
        assert not offset.is_of_earlier_run(source, Stamp(10))
    assert len(offset.sources) == len(prefixes) * (RUNS_MAX + 1)
    # The run that is being read stays, even if its clock is behind.
    offset.touch(behind := SourceKey(prefixes[0] + b"0")).last_hlc = Stamp(1)
    offset.compact_earlier_runs(behind)
    assert behind in offset.sources


def test_a_progress_report_is_passed_up_to_each_position_of_an_offset() -> None:
    tag = ROUTES[0].addr.tag
    read = StreamOffset(2, 1)
    for stored_ns, seq, hlc in product(range(3), range(4), range(3)):
        report = replace(batch_of(ROUTES[0], seq, 1, 0), stored_ns=stored_ns, hlc=hlc)
        assert not ReaderOffset(since_ns=None).has_passed(report)
        assert ReaderOffset(since_ns=1).has_passed(report) == (stored_ns == 0)
        assert ReaderOffset(reports={producer_key(tag, report.producer): Stamp(1)}).has_passed(report) == (
            hlc in (0, 1)
        )
        for offset in (ReaderOffset(read), ReaderOffset(route_offsets={tag: read})):
            assert offset.furthest == (1, 2)
            assert offset.has_passed(report) == (seq in {0: (1, 2, 3), 1: (1, 2), 2: ()}[stored_ns])


def test_a_seek_keeps_only_the_numbers_that_came_from_outboxes() -> None:
    sources = {
        SourceKey(b"own"): SequenceRanges([(1, 2)], unfinished=3),
        SourceKey(b"stored"): SequenceRanges([(1, 2)], entry_seq=1),
    }
    offset = ReaderOffset(StreamOffset(1, 1), sources=sources, missed=3)
    assert offset.skipped_to(5) == ReaderOffset(since_ns=5, missed=3)
    assert replace(offset, rows={"r": (1, 1)}).skipped_to(5) == ReaderOffset(since_ns=10**6, missed=3)
    assert replace(offset, ahead={"r": 2}).skipped_to(5) == ReaderOffset(
        since_ns=10**6,
        sources={SourceKey(b"own"): SequenceRanges([(1, 2)], is_skipped=True)},
        missed=3,
        ahead={"r": 0},
    )


def test_events_from_an_outbox_count_as_finished() -> None:
    address = ROUTES[0].address
    offset = ReaderOffset(passed={address: PassedCount("g", 1, 5)}, ahead={address: 2})
    assert offset.finished(ROUTES[0]) == PassedCount("g", 1, 7)


def test_an_open_batch_selects_events_by_their_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        Batch, "part", lambda batch, start, stop: batch_of(batch.route, 1, 5 + start, stop - start)
    )
    opened = OpenBatch(batch_of(ROUTES[0], 1, 5, 6), StreamOffset(), {5, 7, 10}, own=(5, 7, 8, 10))
    assert opened.part(6, 8) == batch_of(ROUTES[0], 1, 6, 3)
    assert [(first, last) for _, first, last, _ in opened.unfinished()] == [(5, 7), (10, 10)]
    assert OpenBatch(replace(opened.batch, payload=None), StreamOffset(), set()).size_bytes == 1


def test_other_bytes_are_not_an_offset() -> None:
    with pytest.raises(DecodeError):
        ReaderOffset.decode(b"\x01")


def test_a_frame_without_events_adds_no_range() -> None:
    seen = SequenceRanges([(1, 2)])
    seen.add(7, 6)
    assert seen.ranges == [(1, 2)]
