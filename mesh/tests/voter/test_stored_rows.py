"""A writer is never told that the stream has a row which it lacks."""

from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold_mesh.durable.entry import EntryRows
from meshfold_mesh.protocol.store import Retention, StreamOffset
from meshfold_mesh.protocol.stored_rows import StoredRowsResponse
from meshfold_mesh.voter.store.catalog.stored_rows import WRITER_RANGES_MAX, StoredRows
from meshfold_mesh.voter.store.catalog.usage import RouteUsage

pytestmark = pytest.mark.slow

METER = b"meter..."


def counted(usage: RouteUsage, entries: list[EntryRows]) -> RouteUsage:
    for rows in entries:
        seq = usage.messages.last_seq + 1
        usage.messages.add(StreamOffset(seq, seq), 1, rows.events, Retention(events=200))
        usage.record_rows(METER, rows, is_latest=False)
    return msgspec.msgpack.decode(msgspec.msgpack.encode(usage), type=RouteUsage)


def has(usage: RouteUsage, rows: EntryRows) -> bool:
    ranges = usage.stored.of(METER, rows.outbox)
    return StoredRowsResponse("", True, True, ranges).has(rows.last, rows.last_ms)


def written(dice: Random, outboxes: int, *, restores: bool) -> tuple[list[EntryRows], list[EntryRows]]:
    """Return the entries that a node has stored, and the rows that its disk has in the end."""
    entries: list[EntryRows] = []
    disks: list[list[EntryRows]] = [[] for _ in range(outboxes)]
    for now_ms in range(40):
        outbox = dice.randrange(outboxes)
        disk = disks[outbox]
        if restores and dice.random() < 0.15:
            del disk[-dice.randint(1, 4) :]
        rows = EntryRows(
            len(disk) + 1, len(disk) + 1, 2, now_ms, now_ms, outbox, 0, dice.choice((0, 0, 0, 2))
        )
        disk.append(rows)
        entries += [rows._replace(part=part) for part in range(rows.last_part + 1)]
    return entries, [rows for disk in disks for rows in disk]


@given(st.integers(0), st.integers(1, 3), st.booleans())
def test_every_lost_row_is_refilled(seed: int, outboxes: int, restores: bool) -> None:
    dice = Random(seed)
    entries, on_disk = written(dice, outboxes, restores=restores)
    left = [rows for rows in entries[: dice.randint(30, 80)] if dice.random() < 0.9]
    usage = counted(counted(RouteUsage("first"), entries).continued_in("second"), left)
    for rows in on_disk:
        is_whole = all(rows._replace(part=part) in left for part in range(rows.last_part + 1))
        assert has(usage, rows) == is_whole, rows


@given(st.integers(0))
def test_continuing_from_an_earlier_usage_equals_counting_again(seed: int) -> None:
    dice = Random(seed)
    entries, _ = written(dice, 1, restores=True)
    saved, end = sorted(dice.choices(range(len(entries) + 1), k=2))
    intact = counted(RouteUsage("first"), entries[:saved])
    continued = counted(RouteUsage("first"), entries).continued_in("second", intact)
    recounted = counted(RouteUsage("first"), entries).continued_in("second")
    usages = counted(continued, entries[saved:end]), counted(recounted, entries[:end])
    first, second = (
        (usage.messages.spans, usage.stored, usage.lost_events, list(usage.recorded.lost_times(METER)))
        for usage in usages
    )
    assert first == second


def test_many_holes_cost_only_the_shortest_ranges() -> None:
    stored = StoredRows()
    stored.add(METER, EntryRows(1, 99, 1, 0, 0), 1)
    for number in range(101, 500, 2):
        stored.add(METER, EntryRows(number, number, 1, 0, 0), number)
    ranges = stored.of(METER, 0)
    assert [rows.last - rows.first for rows in ranges] == [98] + [0] * (WRITER_RANGES_MAX - 1)
