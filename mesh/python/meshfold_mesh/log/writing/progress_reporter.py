"""Writes the progress reports of a route whose events have the time of this node's clock.

A report says that no later event of this node on the route is earlier than its time. So windows close and
timers fire while the route is quiet.

Invariants:
- A report follows every event that was stamped before its time.
- A report becomes a row only if it can be sent at once. Otherwise only the newest is kept, in memory, for
  the readers of this node.
- Whether a route has reports is written together with its events, so that the next run continues them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from meshfold_core.durations import to_seconds
from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.clock import Clock
from meshfold_mesh.log.disk.committer import Committer
from meshfold_mesh.log.disk.local_store import REMOVED
from meshfold_mesh.log.writing.writer import RouteWriter
from meshfold_mesh.protocol.store import Retention
from meshfold_native import Report

__all__ = ("INTERVAL_S", "QUIET_SHARE", "SPARSE_S_MAX", "ProgressReporter", "fills_route")

#: Seconds from the last event to the first report, and between further ones.
QUIET_S: Final = 6.0
INTERVAL_S: Final = 60.0
#: The interval grows with the time since the last event up to this, which is below the default of `idle`.
INTERVAL_S_MAX: Final = 180.0
#: Seconds before the next attempt while events wait in memory.
RETRY_S: Final = 1.0
#: The time of a report is this far in the past, because a thread may be about to publish a stamped event.
MARGIN_NS: Final = 250 * 10**6
#: The approximate size of a report at the broker, with its attestation.
STORED_BYTES: Final = 1024
#: Once reports fill this fraction of a route's size limit, they would soon evict its events. They are then
#: stored only after a further fraction of the time since the last event, but before their origin expires.
SIZE_SHARE: Final = 1 / 4
QUIET_SHARE: Final = 1 / 8
SPARSE_S_MAX: Final = 86_400.0
#: Seconds between two counts of the stored reports.
COUNT_S: Final = 3600.0


def fills_route(reports: float, retention: Retention) -> bool:
    """Return whether so many stored reports would soon evict the events of a route."""
    return reports * STORED_BYTES > SIZE_SHARE * retention.size_bytes


class ProgressReporter:
    """The reports of one outbox. Use it in the node's event loop.

    :param has_pending: returns whether events wait to be added to the outbox
    """

    def __init__(
        self, clock: Clock, committer: Committer, writer: RouteWriter, has_pending: Callable[[], bool] = bool
    ) -> None:
        self._clock = clock
        self._committer = committer
        self._writer = writer
        self._outbox = writer.outbox
        self._has_pending = has_pending
        self._key = f"stamps/{writer.outbox.rows.name}"
        linger = writer.route.linger
        self._interval_s = max(INTERVAL_S, 0.0 if linger is None else to_seconds(linger, "linger"))
        #: whether this node has stamped all events of its last run that had any
        self.is_active = False
        #: when the last events were added, by the clock of the event loop
        self._events_at = 0.0
        #: when the last report became a row, and when the reports are counted next
        self._stored_at = 0.0
        self._count_at = 0.0
        self._is_sparse = False
        self._now = committer.scope.loop.time

    async def load(self) -> None:
        """Continue as the last run did. It raises the errors of `LocalStore`."""
        self.is_active = bool(await self._committer.store.get(self._key))

    def record_events(self, *, is_stamped: bool) -> None:
        """Record that events were added to the outbox, before they are written.

        :param is_stamped: whether this node has stamped all events of this run
        """
        self._events_at = self._now()
        self._writer.sender.is_purged = False
        self._set_active(is_stamped)

    def _set_active(self, is_active: bool) -> None:
        if is_active != self.is_active:
            self.is_active = is_active
            self._committer.write((), {self._key: b"1" if is_active else REMOVED})
            self._outbox.notify()

    async def run(self) -> None:
        """Write reports, and return when the route has none any more."""
        self._events_at = self._now()
        while self.is_active:
            if self._writer.sender.is_purged:
                self._set_active(False)
            elif (left_s := self._events_at + QUIET_S - self._now()) > RETRY_S / 100:
                await asyncio.sleep(left_s)
            elif self._now() >= self._count_at:
                await self._count()
            else:
                await self._report()

    async def _count(self) -> None:
        self._count_at = self._now() + COUNT_S
        # The committer reports a disk that fails.
        with contextlib.suppress(MeshfoldError):
            reports = await self._committer.store.rows_without_events(self._outbox.rows.name)
            self._is_sparse = fills_route(reports, self._writer.retention)

    async def _report(self) -> None:
        """Report once, and wait until the next report may be due."""
        writer = self._writer
        outbox = self._outbox
        time_ns = self._clock.now()[0] - MARGIN_NS
        if self._has_pending() or outbox.written < outbox.last:
            await asyncio.sleep(RETRY_S)
            return
        was_idle = writer.is_idle
        pause_s = min(QUIET_SHARE * (self._now() - self._events_at), SPARSE_S_MAX)
        is_due = not self._is_sparse or self._now() >= self._stored_at + pause_s
        if was_idle and writer.can_seal and is_due:
            self._stored_at = self._now()
            writer.add_report(Report().clock(time_ns, 0).encode())
        else:
            writer.hold_report(Report().clock(time_ns, 0).encode())
        last = outbox.last
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(self._interval_s, min(pause_s, INTERVAL_S_MAX))):
                await outbox.until(lambda: outbox.last > last or (not was_idle and writer.is_idle))
