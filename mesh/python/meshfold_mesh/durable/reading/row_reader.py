"""`RowReader`: the position of one log reader in one outbox of its own node.

Invariants:
- It offers only rows that are on disk, in order.
- It offers no row after a missing one until the broker has delivered everything it has, or the missing row
  has expired.
- `ReaderOffset.rows` is only an optimization. The sequence numbers determine what is new, and the broker
  delivers whatever is skipped here.
- `ReaderOffset.since_ns` refers to the broker's clock, whereas a row has only its node's time. The broker
  therefore delivers the rows that it has from that time on. The rows' own times are used only while the node
  is disconnected.
- The reader of a local route never waits for the broker.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.model.route import Route
from meshfold_mesh.durable.disk.local_rows import LocalRows, is_report
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.offset import ReaderOffset

__all__ = ("RowReader",)

#: Bytes of new rows that wait in memory, and bytes that are read from the disk at once.
QUEUED_BYTES_MAX: Final = 4 * 1024 * 1024
READ_BYTES: Final = 512 * 1024
#: Seconds that a reader which begins at a time waits for the acknowledgements of rows.
#: After a crash, the broker may have them already.
UNSENT_S: Final = 5.0


class RowReader:
    """Implements `RowListener`. Its methods raise the errors of `LocalStore`.

    :param on_written: called when it has something new
    :param progress: whether it offers `LocalRows.report` after the last row
    """

    def __init__(
        self,
        rows: LocalRows,
        route: Route[Any],
        offset: ReaderOffset,
        on_written: Callable[[RowReader], None],
        *,
        progress: bool,
    ) -> None:
        self._progress = progress
        #: the last `LocalRows.report` that was queued
        self._report: Row | None = None
        self.rows = rows
        self.route = route
        self._offset = offset
        self._on_written = on_written
        self._now = asyncio.get_running_loop().time
        #: the last row that was passed; None until `seek`
        self.after: int | None = None
        self._after_ms = 0
        #: the restore for whose events it has waited
        self._restored_ms = 0
        #: the next rows. The last ones may not be on disk yet
        self.queue: deque[Row] = deque()
        self._queued_bytes = 0
        #: since when it waits for the broker, by the clock of the event loop
        self.waits_since: float | None = None
        #: When the newest row that the broker has to deliver was written.
        self._lacks_ms = 0
        #: whether the events that are missing before the next row will not come any more
        self.follows_gap = False
        #: whether it waits because only the broker knows which rows are before `ReaderOffset.since_ns`
        self._awaits_beginning = False
        #: until when it waits for the acknowledgements of those rows; None if it has all
        self._unsent_until: float | None = None
        #: whether it has stepped over evicted rows of a local route, whose events are not counted yet
        self.has_uncounted = False
        rows.listeners[self] = None

    def added(self, row: Row) -> None:
        """See `RowListener`."""
        last = self.queue[-1].number if self.queue else self.after
        if last == row.number - 1 and self._queued_bytes < QUEUED_BYTES_MAX:
            self.queue.append(row)
            self._queued_bytes += len(row.frames)

    def written(self) -> None:
        """See `RowListener`."""
        self._on_written(self)

    def reopened(self) -> None:
        """See `RowListener`."""
        self.queue.clear()
        self._queued_bytes = 0

    @property
    def is_done(self) -> bool:
        """Whether it has passed all rows that are on disk, and lacks none."""
        is_at_end = self.after is not None and self.after >= self.rows.written
        return is_at_end and self.waits_since is None and not self._has_report

    @property
    def _has_report(self) -> bool:
        """Whether it has not passed the report that follows the last row."""
        is_queued = bool(self.queue) and self.queue[0] is self._report
        return self._progress and (is_queued or self.rows.report not in (None, self._report))

    @property
    def _is_overdue(self) -> bool:
        return self._unsent_until is not None and self._now() > self._unsent_until

    def has_to_seek(self, *, is_disconnected: bool) -> bool:
        """Return whether `seek` has to be called:
        at first, and again if the broker cannot decide where it begins.
        """
        return self.after is None or (self._awaits_beginning and (is_disconnected or self._is_overdue))

    async def seek(self, tests: list[Callable[[Row], bool]], *, is_disconnected: bool) -> None:
        """Find the row at which the offset continues.

        :param tests: for each run with unfinished events: whether a row is before these
        """
        rows = self.rows
        is_disconnected |= self.route.local
        if self._awaits_beginning:
            self._awaits_beginning = False
            self.after = None
            self.waits_since = None
            self.reopened()
        after, at_ms = self._offset.rows.get(rows.name, (0, 0))
        if after > rows.evicted[0]:
            stored = await rows.store.rows(rows.name, after - 1, 1)
            if not stored or (stored[0].number, stored[0].at_ms) != (after, at_ms):
                # The offset is from another node, or the file was replaced.
                after = 0
        for is_before in tests:
            after = await self._last_row(is_before, after)
        since_ms = (self._offset.since_ns or 0) // 10**6
        is_undecided = bool(since_ms) and not after
        if is_undecided and not is_disconnected:
            after = min(rows.sent, rows.written) if self._is_overdue else rows.written
        elif is_undecided and rows.evicted[1] < since_ms:
            after = await self._last_row(lambda row: row.at_ms < since_ms, rows.written)
            after = max(after, rows.evicted[0])
        stored = await rows.store.rows(rows.name, after - 1, 1) if after else []
        self.after = after
        self._after_ms = stored[0].at_ms if stored else 0
        if is_undecided and after and not is_disconnected:
            self._awaits_beginning = True
            self._unsent_until = self._now() + UNSENT_S if rows.sent < after else None
            self._offset.rows.pop(rows.name, None)
            self.wait_for_broker(0)
        else:
            self._offset.rows[rows.name] = after, self._after_ms

    async def _last_row(self, is_before: Callable[[Row], bool], high: int) -> int:
        """Return the last row up to a number that passes a test, as all before it do.

        Evicted rows count as passed.
        """
        rows = self.rows
        low = min(high, rows.evicted[0])
        while low < high:
            middle = (low + high + 1) // 2
            stored = await rows.store.rows(rows.name, middle - 1, 1)
            passes = False
            with contextlib.suppress(FrameRejected, KeyMissing):
                passes = bool(stored) and is_before(stored[0])
            if passes:
                low = middle
            else:
                high = middle - 1
        return low

    def wait_for_broker(self, lacks_ms: int) -> None:
        """Offer no row until the broker has delivered what it has now,
        or the rows up to a time have expired.
        """
        if self.route.local:
            self.follows_gap = self.has_uncounted = True
            return
        self.waits_since = self._now()
        self._lacks_ms = max(self._lacks_ms, lacks_ms)

    def resume(self, broker_until_s: float | None, *, is_disconnected: bool) -> None:
        """End the wait if its reason has ended.

        :param broker_until_s: the broker has delivered all that it had before this time
        """
        if self.waits_since is None:
            return
        if self._awaits_beginning and self._unsent_until is not None:
            if self.rows.sent >= (self.after or 0):
                self._unsent_until = None
                self.waits_since = self._now()
            return
        has_expired = is_disconnected and self.rows.has_expired(self._lacks_ms)
        if has_expired or (broker_until_s is not None and broker_until_s > self.waits_since):
            self.waits_since = None
            self._lacks_ms = 0
            self.follows_gap = True
            self._awaits_beginning = False
            if self.after is not None and self._offset.rows.get(self.rows.name, (0, 0))[0] < self.after:
                self._offset.rows[self.rows.name] = self.after, self._after_ms

    async def fill(self) -> None:
        """Read the next rows from the disk, unless they are in memory.

        Step over those that are evicted or expired.
        """
        rows = self.rows
        if max(self._after_ms, self._restored_ms) < rows.restored_ms:
            self._restored_ms = rows.restored_ms
            self.wait_for_broker(rows.restored_ms)
        while self.after is not None and self.after < rows.written:
            if not self.queue:
                written = rows.written
                stored = await rows.store.rows(rows.name, self.after, READ_BYTES)
                self.reopened()
                self.queue.extend(row for row in stored if row.number <= written)
                self._queued_bytes = sum(len(row.frames) for row in self.queue)
                before = self.queue[0].number - 1 if self.queue else written
                if before > self.after:
                    # A gap that is not at the start has rows that were sent and never written.
                    # Nobody waits for those.
                    if self.after < rows.evicted[0]:
                        self.wait_for_broker(rows.evicted[1])
                    self.after = before
            elif self._has_expired_at_broker(self.queue[0]):
                self.leave_to_broker()
            else:
                return
        report = rows.report
        if (
            report is not None
            and self._has_report
            and not self.queue
            and self.after is not None
            and self.after >= report.number
        ):
            self._report = report
            self.queue.append(report)
            self._queued_bytes += len(report.frames)

    def _has_expired_at_broker(self, row: Row) -> bool:
        return not self.route.local and row.number <= self.rows.confirmed and self.rows.has_expired(row.at_ms)

    @property
    def head(self) -> Row | None:
        """The next row, if it may be read now."""
        is_ready = self.queue and self.waits_since is None and self.queue[0].number <= self.rows.written
        return self.queue[0] if is_ready else None

    def _pop(self) -> Row:
        row = self.queue.popleft()
        self._queued_bytes -= len(row.frames)
        if row is not self._report:
            self.after = row.number
            self._after_ms = row.at_ms
        return row

    def advance(self) -> None:
        """Advance the offset past `head`."""
        row = self._pop()
        if not is_report(row):
            self.follows_gap = False
        if row is not self._report:
            self._offset.rows[self.rows.name] = row.number, row.at_ms

    def leave_to_broker(self) -> None:
        """Step over `head`, and wait until the broker has delivered it."""
        self.wait_for_broker(self._pop().at_ms)

    def close(self) -> None:
        """Stop listening. Idempotent."""
        self.rows.listeners.pop(self, None)
