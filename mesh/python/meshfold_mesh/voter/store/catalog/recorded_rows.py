"""Records which rows of each writer's outbox were stored, and which of them the stream no longer has.

The record outlasts the generations of the stream. A new generation begins with all rows missing, and each
entry that is counted then, whether it has survived or is stored again, removes its rows from the missing
ones. New events therefore never hide lost ones, and a row that was stored twice is missed once. Readers
cannot keep this record, because they find lost events only between two that have survived. This module uses
no network and no clock.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import accumulate, groupby, pairwise
from typing import Final

import msgspec

from meshfold_mesh.durable.entry import EntryRows
from meshfold_mesh.durable.ranges import SeqRange, coalesce, difference, union
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.stored_rows import RowRange

__all__ = ("RecordedRows",)

#: The groups that the writers of a route share. Each writer has at least one.
GROUPS_MAX: Final = 256
#: The ranges of missing rows in one group. Beyond that, the rows between them count as missing, too.
HOLES_MAX: Final = 8
#: An appended event is stamped at most this long before its row.
STAMP_NS: Final = 10**9


def _size(ranges: Iterable[SeqRange]) -> int:
    return sum(last - first + 1 for first, last in ranges)


class _Group(msgspec.Struct, array_like=True):
    """Consecutive rows of one writer, which expire together."""

    rows: EntryRows
    #: the first and the last entry that has any of them
    first_seq: int
    last_seq: int
    #: when they were stored for the first time, by the broker's clock
    first_ns: int
    last_ns: int
    #: whether its first rows may have expired, so that neither the stream nor an outbox need have them
    is_expiring: bool = False
    missing: list[SeqRange] = []
    missing_events: int = 0
    #: the missing rows that are not reported
    accepted: list[SeqRange] = []
    #: Whether the numbers of events are estimates. Otherwise rows without events are only progress reports.
    is_estimated: bool = False
    #: like `last_ns`, for the last row with events
    events_ns: int = 0
    #: no missing row was written before this time, by the writer's clock, or stored after that one
    missing_since_ms: int = 0
    missing_until_ns: int = 0

    @property
    def is_absent(self) -> bool:
        """Whether all its rows are missing."""
        return self.missing == [(self.rows.first, self.rows.last)]

    @property
    def lost_rows(self) -> list[SeqRange]:
        """The missing rows, except those that may have expired. None if they have no events."""
        if not (self.missing_events or self.is_estimated):
            return []
        has_expired_rows = self.is_expiring and self.missing and self.missing[0][0] == self.rows.first
        return self.missing[1:] if has_expired_rows and not self.is_absent else self.missing

    @property
    def lost_events(self) -> int:
        """The events to report. Any rows count as at least one."""
        rows = _size(difference(self.lost_rows, self.accepted))
        return rows and max(
            1, min(rows, self.missing_events), self.missing_events * rows // _size(self.missing)
        )

    def shorten(self, count: int) -> None:
        """Limit each list of ranges to this many."""
        self.missing = coalesce(self.missing, count)
        self.accepted = coalesce(self.accepted, count)

    def find(self, rows: EntryRows, seq: int) -> None:
        """Record that an entry has these rows."""
        # An outbox in memory uses its numbers again after a restart, but with later times.
        if rows.first_ms > self.rows.last_ms or rows.last_ms < self.rows.first_ms:
            return
        missing = difference(self.missing, [(rows.first, rows.last)])
        if found_rows := _size(self.missing) - _size(missing):
            if rows.first <= self.missing[0][0]:
                self.missing_since_ms = rows.last_ms
            self.first_seq = self.first_seq or seq
            self.last_seq = seq
            self.is_estimated |= found_rows <= rows.last - rows.first and rows.events > 0
            self.missing = missing
            self.missing_events = max(0, self.missing_events - rows.events_of(found_rows)) if missing else 0
            self.accepted = difference(self.accepted, [(rows.first, rows.last)])

    def restore(self, earlier: _Group) -> None:
        """Record that the stream has the entries of a group in an earlier version of the record."""
        rows = earlier.rows
        if earlier.first_ns < self.first_ns or earlier.last_ns > self.last_ns:
            return
        missing = difference(self.missing, difference([(rows.first, rows.last)], earlier.missing))
        if missing == self.missing:
            return
        if missing and missing[0][0] > self.missing[0][0]:
            self.missing_since_ms = earlier.missing_since_ms if earlier.missing else rows.last_ms
        self.first_seq = self.first_seq or earlier.first_seq
        self.last_seq = max(self.last_seq, earlier.last_seq)
        self.missing = missing
        found_events = rows.events - earlier.missing_events
        self.missing_events = max(0, self.missing_events - found_events) if missing else 0

    def absorb(self, later: _Group) -> None:
        """Add the rows of the next group."""
        self.events_ns = max(self.events_ns, later.events_ns)
        if later.missing:
            self.missing_since_ms = (self if self.missing else later).missing_since_ms
            self.missing_until_ns = max(self.missing_until_ns, later.missing_until_ns)
        never_stored = self.rows.last + 1, later.rows.first - 1
        self.accepted = union([*self.accepted, never_stored, *later.accepted])
        self.missing = union([*self.missing, *later.missing])
        self.is_estimated |= later.is_estimated
        self.missing_events += later.missing_events
        self.rows = self.rows.joined(later.rows)
        self.first_seq = self.first_seq or later.first_seq
        self.last_seq = max(self.last_seq, later.last_seq)
        self.last_ns = max(self.last_ns, later.last_ns)


class RecordedRows(msgspec.Struct, array_like=True):
    """The rows of one route that were stored, and have not expired."""

    #: by the tag of the writer, oldest first
    writers: dict[bytes, list[_Group]] = {}

    def _groups(self) -> list[_Group]:
        return [group for groups in self.writers.values() for group in groups]

    @property
    def _holes_max(self) -> int:
        """It falls with the number of writers, so that the record fits into the control log."""
        return max(1, HOLES_MAX * GROUPS_MAX // max(GROUPS_MAX, len(self.writers)))

    def last_row(self, writer: bytes) -> tuple[int, int]:
        """Return the highest number and the latest time in ms among the rows of a writer, or zeros."""
        ranges = [group.rows for group in self.writers.get(writer, ())]
        number = max((rows.last for rows in ranges), default=0)
        return number, max((rows.last_ms for rows in ranges), default=0)

    def lost_events(self) -> dict[bytes, int]:
        """Return the events that are missing and not accepted, by writer.

        The number is an estimate if an entry has repeated only some of the rows of an earlier one.
        """
        counts = (
            (writer, sum(group.lost_events for group in groups if group.missing))
            for writer, groups in self.writers.items()
        )
        return {writer: events for writer, events in counts if events}

    def lost_times(self, writer: bytes) -> Iterator[tuple[int, int, bool]]:
        """Yield the ranges of time in ns in which a writer has stored lost events, even accepted ones.

        Each comes with whether its rows are **abandoned**: the writer has used their numbers again, as it
        does after a restore, so its later frames do not follow them.
        """
        groups = self.writers.get(writer, [])
        # For each group, the lowest row number of those after it.
        firsts = [group.rows.first for group in groups[1:]]
        reused = [*accumulate(reversed(firsts), min, initial=math.inf)][::-1]

        def is_abandoned(index: int) -> bool | None:
            missing = groups[index].missing
            return missing[-1][1] >= reused[index] if missing else None

        for kind, indexes in groupby(range(len(groups)), is_abandoned):
            lost = [
                group for index in indexes if (group := groups[index]).missing_until_ns and group.lost_rows
            ]
            if kind is not None and lost:
                until_ns = max(group.missing_until_ns for group in lost)
                yield max(0, min(lost[0].missing_since_ms * 10**6, until_ns) - STAMP_NS), until_ns, kind

    def is_accepted_end(self, writer: bytes, until_ns: int) -> bool:
        """Return whether the range of `lost_times` with this end is accepted, and no row follows it."""
        for group in reversed(self.writers[writer]):
            if not group.missing or group.missing[-1][1] < group.rows.last or group.lost_events:
                break
            if group.missing_until_ns == until_ns:
                return True
        return False

    @property
    def lacks_abandoned_rows(self) -> bool:
        """Whether any of `lost_times` are abandoned."""
        return self.is_incomplete and any(
            is_abandoned for writer in self.writers for *_, is_abandoned in self.lost_times(writer)
        )

    @property
    def is_incomplete(self) -> bool:
        """Whether rows are lost, even if that has been accepted."""
        return any(group.missing and group.lost_rows for group in self._groups())

    def has_rows_until(self, time_ns: int) -> bool:
        """Return whether any rows were first stored up to a time, by the broker's clock."""
        return any(group.first_ns <= time_ns for group in self._groups())

    def missing_rows(self, writer: bytes, outbox: int) -> list[RowRange]:
        """Return the missing rows of an outbox, even accepted ones."""
        return [
            RowRange(first, last, group.rows.first_ms, group.rows.last_ms)
            for group in self.writers.get(writer, ())
            if group.rows.outbox == outbox
            for first, last in group.missing
        ]

    def begin_generation(self, intact: RecordedRows | None = None, within: SeqRange = (0, 0)) -> None:
        """Mark all rows as missing, except those of the entries that are not counted again.

        :param intact: this record as it was after those entries
        :param within: their numbers
        """
        for writer, groups in self.writers.items():
            for group in groups:
                if 0 < group.last_seq <= within[1]:
                    continue
                group.first_seq = group.last_seq = 0
                group.missing = [(group.rows.first, group.rows.last)]
                group.missing_events = group.rows.events
                group.missing_since_ms = group.rows.first_ms
                group.missing_until_ns = group.events_ns
                for earlier in intact.writers.get(writer, ()) if intact else ():
                    if earlier.last_seq >= max(1, within[0]):
                        group.restore(earlier)
                group.shorten(self._holes_max)

    def accept(self) -> None:
        """Stop reporting the rows that are missing now. If they return, their next loss is reported."""
        for group in self._groups():
            group.accepted = union([*group.accepted, *group.missing])
            group.shorten(self._holes_max)

    def add(self, writer: bytes, rows: EntryRows, at: StreamOffset, *, span_seq: int) -> None:
        """Record an entry.

        :param span_seq: the messages after this one expire together with the entry
        """
        if writer not in self.writers:
            self.writers[writer] = []
            for groups in self.writers.values():
                self._merge(groups)
        groups = self.writers[writer]
        whole = rows
        if groups and rows.first_ms <= (newest := groups[-1].rows).last_ms:
            for group in groups:
                if group.missing:
                    group.find(rows, at.seq)
                    group.shorten(self._holes_max)
            if rows.last <= newest.last or rows.last_ms < newest.last_ms:
                return
            rows = rows.after(newest.last)
        group = _Group(rows, at.seq, at.seq, at.time_ns, at.time_ns, is_estimated=rows != whole)
        group.events_ns = at.time_ns if whole.events else 0
        last = groups[-1] if groups else None
        if last and last.first_seq > span_seq and not last.missing and last.rows.last + 1 == rows.first:
            last.rows = last.rows.joined(rows)
            last.is_estimated |= group.is_estimated
            last.last_seq = at.seq
            last.last_ns = at.time_ns
            last.events_ns = group.events_ns or last.events_ns
            return
        groups.append(group)
        self._merge(groups)

    def step_ms(self, writer: bytes, rows: EntryRows, *, span_seq: int) -> int | None:
        """Return by how much the rows after these must be later, so that `add` only extends their group.

        Return None if these do not end a group that can be extended.
        """
        if not (groups := self.writers.get(writer)):
            return None
        last = groups[-1]
        is_end = (last.rows.last, last.rows.last_ms) == (rows.last, rows.last_ms)
        if not is_end or last.missing or last.first_seq <= span_seq:
            return None
        # A row of the same millisecond could be one of the missing ones.
        return int(any(group.missing for group in groups))

    def _merge(self, groups: list[_Group]) -> None:
        """Reduce the groups of a writer to its share."""
        while len(groups) > max(1, GROUPS_MAX // len(self.writers)):
            # A group cannot tell two rows with the same number apart.
            costs = [
                (later.rows.first <= earlier.rows.last, later.last_ns - earlier.first_ns)
                for earlier, later in pairwise(groups)
            ]
            index = costs.index(min(costs))
            groups[index].absorb(groups.pop(index + 1))
            groups[index].shorten(self._holes_max)

    def keep_newest(self) -> None:
        """Forget all rows but the one that was recorded last. For a route whose new rows replace old ones."""
        writer = max(self.writers, key=lambda tag: self.writers[tag][-1].last_ns)
        group = self.writers[writer][-1]
        rows = group.rows.after(group.rows.last - 1)
        earlier = [(0, rows.first - 1)]
        group.rows = rows
        # The row may be a snapshot, which has values and no events.
        group.is_estimated = True
        group.missing = difference(group.missing, earlier)
        group.accepted = difference(group.accepted, earlier)
        self.writers = {writer: [group]}

    def remove_below(self, floor_seq: int) -> None:
        """Forget the rows in the messages before a number, and the missing rows that are older than those."""
        groups = self._groups()
        removed_ns = max((group.last_ns for group in groups if 0 < group.last_seq < floor_seq), default=0)
        for group in groups:
            group.is_expiring |= 0 < group.first_seq < floor_seq
        self._remove(
            group
            for group in groups
            if (group.last_seq < floor_seq if group.last_seq else group.last_ns <= removed_ns)
        )

    def expire(self, before_ns: int, events_max: int | None) -> int | None:
        """Forget the rows that were first stored before a time, and missing ones beyond a number of events.

        Return when the newest missing events among them were stored, or 0. Return None if no row has expired.
        """
        expired: list[_Group] = []
        for groups in self.writers.values():
            for group in groups:
                if group.first_ns >= before_ns:
                    break
                group.is_expiring = True
                expired += [group] if group.last_ns < before_ns else []
        if events_max is not None and any(group.missing for group in self._groups()):
            newer_events = 0
            for group in sorted(self._groups(), key=lambda group: -group.last_ns):
                expired += [group] if group.is_absent and newer_events >= events_max else []
                newer_events += group.rows.events - group.missing_events
                group.is_expiring |= newer_events >= events_max
        self._remove(expired)
        return max((group.missing_until_ns if group.missing_events else 0 for group in expired), default=None)

    @property
    def oldest_ns(self) -> float:
        """The earliest time that `expire` has not passed yet; infinite without rows."""
        times_ns = (group.last_ns if group.is_expiring else group.first_ns for group in self._groups())
        return min(times_ns, default=math.inf)

    def _remove(self, groups: Iterable[_Group]) -> None:
        if removed := set(map(id, groups)):
            kept = (
                (writer, [group for group in own if id(group) not in removed])
                for writer, own in self.writers.items()
            )
            self.writers = {writer: own for writer, own in kept if own}
