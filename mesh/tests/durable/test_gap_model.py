"""The gaps and the counts of a reader agree with the events that it lacks, through losses and crashes."""

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest

import meshfold as mf
from meshfold_core.model.registry import FrameKind
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, EntryHeader
from meshfold_mesh.durable.offset import RUNS_MAX, ReaderOffset, UnfinishedRange
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.durable.reading.deduplicator import Deduplicator
from meshfold_mesh.durable.reading.gap_detector import REFILL_NS
from meshfold_mesh.durable.reading.missing_events import MissingEvents
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_security import Header, Opened
from meshfold_security.stamps import Stamp

pytestmark = pytest.mark.slow

ROUTE = mf.route("edge/line/count", int, retention="1d")
SECOND = 10**9


class Writer:
    """Writes one frame a second. Its events have the time of their frame."""

    def __init__(self) -> None:
        self.position = ProducerPosition()
        self.run = 1
        self.seq = 0
        self.now_ns = 0

    def restart(self) -> None:
        self.run += 1
        self.seq = 0

    def frame(self, count: int) -> Opened:
        self.now_ns += SECOND
        run = self.run.to_bytes(8)
        first = self.seq + 1 if count else 1
        meta = EntryHeader(position=self.position.before(run, first) if count else self.position).wrap(b"")
        if count:
            self.seq += count
            self.position = self.position.after(run, self.seq, self.now_ns, self.now_ns)
        hlc = self.now_ns // 10**6 << 16
        schema = ROUTE.schema.id if count else PROGRESS_SCHEMA
        header = Header(
            0, FrameKind.EVENT, count, b"", b"writer..", run, first, 0, 0, 0, Stamp(hlc), 0, 0, schema
        )
        return Opened(header, cast("Any", SimpleNamespace(name="edge")), meta, b"")


class Reader:
    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.offset = ReaderOffset(began_ns=1)
        self.entry = StreamMessage(0, 100 * SECOND, "", b"", {}, 0)
        self.watermark_ns = 0
        self.gaps: dict[int, range] = {}
        self.is_missing = False

    def _read(self, frame: Opened) -> Batch | None:
        deduplicator = Deduplicator(self.offset, lambda *_: None, ReaderSettings(progress=True))
        return deduplicator.add(self.entry, ROUTE, frame, b"")

    def read(self, frame: Opened, after_ns: int = 1) -> None:
        self.entry = self.entry._replace(seq=self.entry.seq + 1, time_ns=self.entry.time_ns + after_ns)
        if self.chance.random() < 0.3 and (batch := self._read(frame)):
            # It crashes after a checkpoint that does not cover the batch.
            events = [UnfinishedRange(batch.source, batch.first_seq, batch.last_seq, batch.seq)]
            saved = self.offset.without(self.offset.stream_offset, events[: batch.count])
            saved.restore_producers([batch])
            self.offset = saved.copy()
        if (batch := self._read(frame)) is None:
            return
        for gap in batch.findings.gaps:
            assert gap.is_filled == (gap.id in self.gaps) and gap.until_ns is not None
            if not self.gaps.pop(gap.id, None):
                self.gaps[gap.id] = range(self.watermark_ns + 1, gap.until_ns + 1)
        self.is_missing = self.is_missing if batch.findings.is_missing is None else batch.findings.is_missing
        self.watermark_ns = max(self.watermark_ns, time_of(frame))

    def compare(self, lost: list[Opened]) -> None:
        times_ns = [time_of(frame) for frame in lost if frame.header.n_events]
        assert all(any(time_ns in gap for gap in self.gaps.values()) for time_ns in times_ns)
        assert all(any(time_ns in gap for time_ns in times_ns) for gap in self.gaps.values())


def time_of(frame: Opened) -> int:
    return (frame.header.hlc >> 16) * 10**6


@pytest.mark.parametrize("order", ["forward", "backward", "random"])
@pytest.mark.seeds(range(30))
def test_exactly_the_missing_events_are_in_gaps(order: str, seed: int) -> None:
    chance = random.Random(seed)
    writer = Writer()
    reader = Reader(chance)
    lost: list[Opened] = []
    for _ in range(20):
        if chance.random() < 0.2:
            writer.restart()
        frame = writer.frame(chance.randrange(3))
        if chance.random() < 0.4:
            lost.append(frame)
            continue
        for _ in range(chance.choice([1, 1, 2])):
            reader.read(frame)
            reader.compare(lost)
    reader.read(writer.frame(0))
    for _ in range(chance.choice([len(lost), len(lost) // 2])):
        index = {"forward": 0, "backward": -1, "random": chance.randrange(len(lost))}[order]
        reader.read(frame := lost.pop(index))
        reader.compare(lost)
        assert reader.is_missing or not frame.header.n_events
    reader.read(writer.frame(0))
    assert reader.is_missing == bool(reader.gaps)
    reader.read(writer.frame(1), REFILL_NS)
    assert not reader.is_missing
    reader.compare(lost)


class CountingReader:
    """Saves its offset, and sometimes crashes before it has finished a batch.

    :param kind: only a pipeline reads progress reports, and finds the gaps of unfinished batches again
    """

    def __init__(self, chance: random.Random, kind: str, since_ns: int) -> None:
        self.chance = chance
        self.is_pipeline = kind == "pipeline"
        self.offset = ReaderOffset(since_ns=since_ns)
        self.entry = StreamMessage(0, 100 * SECOND, "", b"", {}, 0)
        self.recovered = 0
        self.delivered = 0

    def _read(self, frame: Opened) -> Batch | None:
        settings = ReaderSettings(lasting=True, progress=self.is_pipeline)
        deduplicator = Deduplicator(self.offset, lambda *_: None, settings)
        if (batch := deduplicator.add(self.entry, ROUTE, frame, b"")) is None:
            return None
        self.recovered += batch.findings.recovered
        return MissingEvents(self.offset, [ROUTE]).explain(batch)

    def read(self, frame: Opened) -> None:
        self.entry = self.entry._replace(seq=self.entry.seq + 1, time_ns=self.entry.time_ns + 1)
        if self.chance.random() < 0.3 and (batch := self._read(frame)):
            events = [UnfinishedRange(batch.source, batch.first_seq, batch.last_seq, batch.seq)]
            self.offset = self.offset.without(self.offset.stream_offset, events[: batch.count]).copy()
            if self.is_pipeline:
                self.offset.restore_producers([batch])
        if batch := self._read(frame):
            self.delivered += batch.count - batch.seen


def events_in(frames: list[Opened]) -> int:
    return sum(frame.header.n_events for frame in frames)


@pytest.mark.parametrize("since_ns", [0, 1])
@pytest.mark.parametrize("kind", ["handler", "pipeline"])
def test_each_missing_event_is_missed_once_and_recovered_once(kind: str, since_ns: int) -> None:
    for seed in range(60):
        chance = random.Random(seed)
        writer = Writer()
        reader = CountingReader(chance, kind, since_ns)
        for _ in range(chance.randrange(3)):
            # These precede the reader's start.
            writer.frame(2)
        stored = [writer.frame(1)]
        reader.read(stored[0])
        lost: list[Opened] = []
        for step in range(30):
            if chance.random() < 0.4:
                writer.restart()
            frame = writer.frame(chance.randrange(kind == "handler", 4))
            if step < 29 and chance.random() < 0.3:
                lost.append(frame)
                continue
            stored.append(frame)
            reader.read(frame)
            reader.read(chance.choice(stored))
            assert (reader.offset.missed, reader.recovered) == (events_in(lost), 0), seed
        missed = events_in(lost)
        chance.shuffle(lost)
        while lost:
            stored.append(lost.pop())
            reader.read(stored[-1])
            reader.read(chance.choice(stored))
            assert (reader.offset.missed, reader.recovered) == (missed, missed - events_in(lost)), seed
            assert reader.delivered == events_in(stored), seed
        writer.restart()
        reader.read(writer.frame(1))
        assert reader.offset.missed == missed, seed
        (state,) = reader.offset.producers.values()
        assert {gap.cause for gap in state.gaps} <= {"before_start"}, seed
        # Besides the newest runs: the times of the others, and the run after the gap at the start.
        assert len(reader.offset.sources) <= RUNS_MAX + 2, seed
