"""Records which rows of each outbox one generation of the stream has. After a loss, writers send all others.

Invariant: each row in a range was counted, with all its parts. `RecordedRows` estimates in order to stay
small. This record forgets ranges instead, which costs a duplicate and never an event.
"""

from typing import Final, NamedTuple

import msgspec

from meshfold_mesh.durable.entry import EntryRows
from meshfold_mesh.durable.ranges import SeqRange, coalesce, overlaps, union
from meshfold_mesh.protocol.stored_rows import RowRange

__all__ = ("StoredRows",)

#: The writers of a route whose rows are recorded.
WRITERS_MAX: Final = 2048
#: The ranges that they share, and those of one writer. An outbox usually needs one.
RANGES_MAX: Final = 2 * WRITERS_MAX
WRITER_RANGES_MAX: Final = 128


class _StoredRange(NamedTuple):
    rows: EntryRows
    #: the last entry that has any of them
    seq: int


def _reuses_numbers(known: EntryRows, new: EntryRows) -> bool:
    """Return whether a later row has the number of a known one, as after a crash or a restore."""
    ends = (new.first, new.first_ms), (new.last, new.last_ms)
    return known.outbox == new.outbox and any(row <= known.last and ms > known.last_ms for row, ms in ends)


def _joined(known: EntryRows, new: EntryRows, reused_ms: list[SeqRange]) -> EntryRows | None:
    """Return one range for two complete ones, or None if it could contain a row that neither has."""
    if known.outbox != new.outbox or new.first > known.last + 1 or known.first > new.last + 1:
        return None
    earlier, later = sorted((known, new), key=lambda rows: (rows.last_ms, rows.last))
    has_pause = later.first_ms > earlier.last_ms
    if has_pause and overlaps(reused_ms, earlier.last_ms, later.first_ms - 1):
        return None
    if new.first > known.last or known.first > new.last:
        return known.joined(new)
    if has_pause:
        return None
    # A writer that has continued from an earlier row is going to use the higher numbers again.
    return known.joined(new)._replace(last=later.last)


def _take_incomplete(ranges: list[_StoredRange], outbox: int) -> EntryRows | None:
    """Remove the range that lacks its last parts. Only the next entry of its outbox can continue it."""
    for index, (rows, _) in enumerate(ranges):
        if rows.last_part and rows.outbox == outbox:
            return ranges.pop(index).rows
    return None


class StoredRows(msgspec.Struct, array_like=True):
    """The rows of one route."""

    #: by the tag of the writer, with the range that has changed most recently last
    writers: dict[bytes, list[_StoredRange]] = {}
    #: By writer: the times after which it has used numbers again, so that the next number need not be the
    #: next row. The next generation begins with them, because it may lack the entries that reveal this
    reused_ms: dict[bytes, list[SeqRange]] = {}

    def of(self, writer: bytes, outbox: int) -> list[RowRange]:
        """Return the rows of an outbox."""
        return [
            RowRange(rows.first, rows.last, rows.first_ms, rows.last_ms)
            for rows, _ in self.writers.get(writer, ())
            if rows.outbox == outbox and not rows.last_part
        ]

    def add(self, writer: bytes, rows: EntryRows, seq: int) -> None:
        """Record an entry."""
        if writer not in self.writers:
            if len(self.writers) >= WRITERS_MAX:
                return
            self.writers[writer] = []
            for tag in self.writers:
                self._limit(tag)
        ranges = self.writers[writer]
        if ends := [(known.last_ms, known.last_ms) for known, _ in ranges if _reuses_numbers(known, rows)]:
            self.reused_ms[writer] = coalesce(union([*self.reused_ms.get(writer, ()), *ends]), self._share)
        previous = _take_incomplete(ranges, rows.outbox)
        if rows.part and previous != rows._replace(part=rows.part - 1):
            return
        if rows.part == rows.last_part:
            rows = EntryRows(rows.first, rows.last, 0, rows.first_ms, rows.last_ms, rows.outbox)
            for index in reversed(range(len(ranges))):
                if (joined := _joined(ranges[index].rows, rows, self.reused_ms.get(writer, []))) is not None:
                    rows = joined
                    del ranges[index]
        ranges.append(_StoredRange(rows, seq))
        self._limit(writer)

    def ends_with(self, writer: bytes, rows: EntryRows) -> bool:
        """Return whether the rows that follow these only extend their range, and reuse no number."""
        ends = [
            (known.last, known.last_ms)
            for known, _ in self.writers.get(writer, ())
            if known.outbox == rows.outbox and (known.last >= rows.last or known.last_ms > rows.last_ms)
        ]
        is_after_reuse = all(last_ms < rows.last_ms for _, last_ms in self.reused_ms.get(writer, ()))
        return is_after_reuse and ends == [(rows.last, rows.last_ms)]

    @property
    def _share(self) -> int:
        return min(WRITER_RANGES_MAX, RANGES_MAX // len(self.writers))

    def _limit(self, writer: bytes) -> None:
        """Forget the shortest ranges beyond a writer's share, except the one that is growing."""
        if writer in self.reused_ms:
            self.reused_ms[writer] = coalesce(self.reused_ms[writer], self._share)
        ranges = self.writers[writer]
        while len(ranges) > self._share:
            ranges.remove(min(ranges[:-1], key=lambda stored: stored.rows.last - stored.rows.first))

    def remove_below(self, floor_seq: int) -> None:
        """Forget the ranges that have expired entirely. The others keep their expired rows."""
        self.writers = {
            writer: kept
            for writer, ranges in self.writers.items()
            if (kept := [stored for stored in ranges if stored.seq >= floor_seq])
        }
