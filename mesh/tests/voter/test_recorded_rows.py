"""Which rows count as lost after a new generation has begun."""

from collections.abc import Iterable
from random import Random

import msgspec
import pytest

from meshfold_mesh.durable.entry import EntryRows
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.voter.store.catalog.recorded_rows import RecordedRows

METER = b"meter..."


class Stream:
    """Counts entries, whose rows have two events each."""

    def __init__(self) -> None:
        self.recorded = RecordedRows()
        self.seq = 0

    def store(self, ranges: Iterable[tuple[int, int]], *, writer: bytes = METER, start_ms: int = 0) -> None:
        for first, last in ranges:
            self.seq += 1
            rows = EntryRows(first, last, 2 * (last - first + 1), start_ms + first, start_ms + last)
            self.recorded.add(
                writer, rows, StreamOffset(self.seq, self.seq), span_seq=(self.seq - 1) // 3 * 3
            )

    def lose(self) -> None:
        self.recorded.begin_generation()


@pytest.mark.parametrize(
    ("again", "lost"),
    [
        pytest.param([], 20, id="nothing"),
        pytest.param([(1, 10)], 0, id="rows that were stored twice are needed once"),
        pytest.param([(6, 10), (11, 99)], 10, id="new rows do not replace old ones"),
        pytest.param([(1, 4), (1, 4), (1, 4)], 12, id="copies do not replace other rows"),
        pytest.param([(1, 2), (9, 10), (3, 8)], 0, id="a hole is refilled"),
    ],
)
def test_only_the_same_rows_make_up_for_lost_ones(again: list[tuple[int, int]], lost: int) -> None:
    stream = Stream()
    stream.store([(1, 2), (3, 4), (3, 6), (7, 8), (7, 8), (9, 10)])
    stream.lose()
    stream.store(again)
    assert sum(stream.recorded.lost_events().values()) == lost


def test_neither_another_writer_nor_a_new_outbox_with_the_same_numbers_hides_a_loss() -> None:
    stream = Stream()
    stream.store([(1, 5)])
    stream.lose()
    stream.store([(1, 5)], writer=b"other...")
    stream.store([(1, 5)], start_ms=1000)
    assert stream.recorded.lost_events() == {METER: 10}


def test_lost_rows_are_forgotten_when_their_retention_ends() -> None:
    stream = Stream()
    stream.store((number, number) for number in range(1, 7))
    stream.lose()
    stream.recorded.expire(4, None)
    assert stream.recorded.lost_events() == {METER: 6}
    stream.store([(7, 9)])
    stream.recorded.expire(0, 6)
    assert not stream.recorded.lost_events()


@pytest.mark.slow
def test_a_writer_cannot_make_the_record_grow() -> None:
    dice = Random(0)
    stream = Stream()
    numbers = [2**61 + 10 * index for index in range(1000)]
    stream.store((number, number + 5) for number in numbers)
    stream.lose()
    stream.store((number + 2, number + 2) for number in dice.sample(numbers, 300))
    stream.recorded.accept()
    assert len(msgspec.msgpack.encode(stream.recorded)) < 128 * 1024
