"""Writes the progress reports of a shared route, which have the clock of each of its writers.

With them, windows close and timers fire while the route is quiet.

Invariants:
- A report follows every event that was published before its time, and the gap of each earlier clock step.
- A report of a source's clock follows the start of its downtime, also after a crash.
- While the broker is unreachable, a report becomes a row only after events with their own times. Otherwise
  only the newest is kept, in memory, for the readers of this node.
- The writers are saved together with their events, so that the next run continues their reports.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from itertools import chain, starmap
from typing import Final, Literal

from meshfold_core.durations import to_seconds
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.route import UNBOUNDED_NS
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.writing.clock_steps import SMALL_STEP_NS, ClockSteps
from meshfold_mesh.durable.writing.declared_writers import DeclaredWriters
from meshfold_mesh.durable.writing.downtimes import Downtimes
from meshfold_mesh.durable.writing.outage import outage_reports
from meshfold_mesh.durable.writing.report_schedule import INTERVAL_S_MAX, QUIET_S, ReportSchedule
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_mesh.durable.writing.writer_clock import (
    BatchWriter,
    Lag,
    SavedWriter,
    SavedWriters,
    WriterClock,
    load_writers,
)
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import SIZE_BYTES, Retention
from meshfold_native import Batch, Gap, Report, order_batch_times
from meshfold_security.stamps import stamp_end_ns

__all__ = ("ABSENT_S", "INTERVAL_S", "QUIET_SHARE", "SPARSE_S_MAX", "ProgressReporter", "fills_route")

#: The minimum seconds between the reports that are stored offline, or that are thinned out.
INTERVAL_S: Final = 60.0
#: Seconds before the next attempt while events wait in memory, or a source is not drained.
RETRY_S: Final = 1.0
#: The time of a report is this far in the past, because a thread may be about to publish a stamped event.
MARGIN_NS: Final = 250 * 10**6
#: After this many seconds, results stop waiting for a source that has nothing to deliver later.
ABSENT_S: Final = 3600.0
#: The writers of one route whose reports continue. A node has fewer at a time.
WRITERS_MAX: Final = 2048
#: Seconds that a stop waits for the broker to store the last report.
STOP_S: Final = 1.0
#: The size of a report at the broker, rounded up.
STORED_BYTES: Final = 1024
#: Reports may fill this fraction of a route's size limit, or of `SIZE_BYTES` if that is less. They are then
#: stored only after a further fraction of the time since the last event, but before their origin expires.
SIZE_SHARE: Final = 1 / 4
QUIET_SHARE: Final = 1 / 8
SPARSE_S_MAX: Final = 86_400.0
#: Seconds between two counts of the stored reports.
COUNT_S: Final = 3600.0


def fills_route(reports: float, retention: Retention) -> bool:
    """Return whether so many stored reports take too much of the space of a route, or of its node's quota."""
    return reports * STORED_BYTES > SIZE_SHARE * min(retention.size_bytes, SIZE_BYTES)


class ProgressReporter:
    """The reports of one outbox. Use it in the node's event loop, and call `load` first.

    :param has_pending: returns whether events wait to be added to the outbox
    """

    def __init__(
        self, me: ThisNode, committer: Committer, writer: RouteWriter, has_pending: Callable[[], bool] = bool
    ) -> None:
        self._me = me
        self._committer = committer
        self._writer = writer
        self._outbox = writer.outbox
        self._has_pending = has_pending
        self._linger_s = to_seconds(writer.route.linger or 0, "linger")
        self._now = committer.scope.loop.time
        self._saved = SavedWriters()
        self.downtimes = Downtimes(committer, self._outbox.rows.name)
        self._declared = DeclaredWriters(me, committer, self._outbox.rows.name, self._now)
        #: the sources for which `declare` or `withdraw` was called last, until the outbox takes reports
        self._requests: dict[int, Literal["declare", "withdraw"]] = {}
        #: the row with the last declaration of this run
        self.declared_row = 0
        #: by source
        self._clocks: dict[int, WriterClock] = {}
        self._running: dict[int, Lag] = {}
        #: the sources that have announced a backlog, and have not caught up
        self.catching_up: set[int] = set()
        #: when a source last stopped, or this run began
        self._stopped_at = self._now()
        #: when the last report became a row, its sources, and when the reports are counted next
        self._stored_at = -math.inf
        self._stored_sources: set[int] = set()
        self._count_at = 0.0
        self._is_sparse = False
        #: whether a report has passed events with their own times, and none was stored since
        self._has_news = False
        #: whether the last report was not stored, only because the outbox had a backlog
        self._is_postponed = False

    @property
    def is_active(self) -> bool:
        """Whether the route has writers."""
        return bool(self._clocks or self._declared.schedules or self._requests)

    async def load(self) -> None:
        """Load the writers of the last run. It raises the errors of `LocalStore`."""
        self._steps = ClockSteps(self._me.clock)
        self._saved = await load_writers(self._committer.store, self._outbox.rows.name)
        await self.downtimes.load()
        await self._declared.load()
        self._clocks = {
            saved.source: WriterClock(ReportSchedule(self._now(), self._linger_s), saved)
            for saved in self._saved.writers
        }

    def resume(self) -> None:
        """Continue after the last row. Call it as soon as the outbox is open."""
        last_ns = stamp_end_ns(self._outbox.stamp)
        self._steps.resume(last_ns, self._saved.behind_ns)
        for source in self.downtimes.measuring:
            self.downtimes.begin(source, last_ns, is_exact=self.is_stamping(source))
        for clock in self._clocks.values():
            clock.last_ns = self._steps.unordered_until_ns
        self._record_correction(self._outbox.last)
        self._declared.resume()
        self._take_requests()

    def declare(self, source: int = 0) -> None:
        """Let results wait for the first event of a source. The source 0 stands for any on this node."""
        self._request(source, "declare")

    def withdraw(self) -> None:
        """Undo `declare` for the source 0, because another producer writes the route in its place."""
        self._request(0, "withdraw")

    def _request(self, source: int, request: Literal["declare", "withdraw"]) -> None:
        if self._writer.route.has_history:
            self._requests[source] = request
            self._take_requests()
            self._outbox.notify()

    def _take_requests(self) -> None:
        writer = self._writer
        if not (self._outbox.is_open and writer.can_seal) or self._has_pending():
            return
        while self._requests:
            source, request = self._requests.popitem()
            has_begun = source in self._clocks if source else bool(self._clocks)
            if request == "withdraw":
                self._declared.withdraw(source)
            elif not has_begun and (report := self._declared.declare(source)) is not None:
                writer.add_report(report.encode())
                self.declared_row = self._outbox.last

    def _record_correction(self, last_row: int) -> None:
        if (time_ns := self._steps.take_correction()) is not None:
            self._outbox.record_correction(last_row, time_ns)

    def _save(self) -> None:
        self._saved = SavedWriters([clock.saved for clock in self._clocks.values()], self._steps.behind_ns)
        self._committer.write((), self._saved.values(self._outbox.rows.name))
        self._outbox.notify()

    def add_source(self, source: int, lag: Lag) -> None:
        """Report the clock of a running source only as far as it has read."""
        self._running[source] = lag
        self.declare(source)

    def remove_source(self, source: int) -> None:
        """Record that a source has stopped."""
        self._running.pop(source, None)
        if source in self.downtimes.measuring:
            self.downtimes.begin(source, SystemClock.wall_ns(), is_exact=self.is_stamping(source))
        self._stopped_at = self._now()

    def is_only_writer(self, source: int) -> bool:
        """Return whether the route has no writer besides a source."""
        return self._running.keys() | self._clocks.keys() == {source}

    def is_stamping(self, source: int) -> bool:
        """Return whether the last events of a source had the time of this node's clock."""
        return source in self._clocks and self._clocks[source].saved.is_stamped

    def add_writer(self, writer: BatchWriter) -> None:
        """Report for a writer that may have had no events yet, which would show who stamps them."""
        if writer.source not in self._clocks:
            self._clock_of(writer, is_stamped=False)

    def _clock_of(self, writer: BatchWriter, *, is_stamped: bool) -> WriterClock:
        age_ns = 0 if is_stamped else writer.max_age_ns
        saved = SavedWriter(writer.source, is_stamped, age_ns, writer.replays, writer.has_positions)
        if (clock := self._clocks.get(writer.source)) is not None and clock.saved == saved:
            return clock
        self._declared.record_first_event(writer.source)
        clock = self._clocks[writer.source] = WriterClock(ReportSchedule(self._now(), self._linger_s), saved)
        if len(self._clocks) > WRITERS_MAX:
            del self._clocks[next(other for other in self._clocks if other and other not in self._running)]
        self._save()
        return clock

    def record_events(self, writer: BatchWriter, rows: list[Row]) -> int:
        """Record that events are about to be added to some rows. Return the time of the clock."""
        self._writer.sender.is_purged = False
        clock = self._clock_of(writer, is_stamped=writer.is_stamped)
        if writer.is_stamped:
            clock.schedule.record_stamped(self._now())
        elif writer.max_age_ns != UNBOUNDED_NS:
            clock.schedule.record_timed(self._now(), (writer.max_age_ns or 0) / 1e9)
        self._check_clock(rows, has_stamped=writer.is_stamped)
        return self._steps.now_ns

    def ordered(self, source: int, batch: Batch) -> bytes | None:
        """After a small clock step, return the metadata of stamped events with times that do not go back."""
        clock = self._clocks[source]
        until_ns = self._steps.unordered_until_ns
        if until_ns and clock.last_ns <= until_ns + MARGIN_NS:
            meta, clock.last_ns = order_batch_times(batch.meta, clock.last_ns, SMALL_STEP_NS + MARGIN_NS)
            return meta
        clock.last_ns = batch.time_max
        return None

    def _check_clock(self, rows: list[Row], *, has_stamped: bool = False) -> None:
        if ranges := self._steps.check(has_stamped=has_stamped):
            for source, clock in self._clocks.items():
                clock.last_ns = 0
                if clock.saved.is_stamped:
                    report = Report()
                    for since_ns, until_ns in ranges:
                        report.gap(Gap("clock_step", since_ns, until_ns), source)
                    self._writer.add_report(report.encode(), rows=rows)
            # An open row has events from before the step.
            self._record_correction(self._outbox.last + bool(self._linger_s))
        if self._steps.behind_ns != self._saved.behind_ns and (has_stamped or self._saved.behind_ns):
            self._save()

    def _due_s(self, source: int, clock: WriterClock) -> float:
        if source and source not in self._running and not clock.saved.is_stamped:
            return max(clock.schedule.due_s, self._stopped_at + ABSENT_S)
        return clock.schedule.due_s

    def _left_s(self) -> float:
        """Return the seconds until a report is due."""
        if self._requests or (self._is_postponed and self._writer.is_idle):
            return 0.0
        declared = (schedule.due_s for schedule in self._declared.schedules.values())
        return (
            min(chain(starmap(self._due_s, self._clocks.items()), declared), default=math.inf) - self._now()
        )

    async def run(self) -> None:
        """Write reports, and return when the route has none any more."""
        while self.is_active:
            if self._writer.sender.is_purged:
                self._clocks.clear()
                self._requests.clear()
                self._declared.forget()
                self._save()
            elif (left_s := self._left_s()) > QUIET_S + RETRY_S / 100:
                await self._wait(min(left_s, INTERVAL_S_MAX))
            elif left_s > RETRY_S / 100:
                await asyncio.sleep(left_s)
            elif self._now() >= self._count_at:
                await self._count()
            elif not self.report_if_due():
                await asyncio.sleep(RETRY_S)

    async def _wait(self, timeout_s: float) -> None:
        outbox = self._outbox
        last = outbox.last
        declared = dict(self._declared.schedules)

        def has_changed() -> bool:
            is_requested = bool(self._requests) or declared != self._declared.schedules
            return outbox.last > last or is_requested or (self._is_postponed and self._writer.is_idle)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await outbox.until(has_changed)
                await asyncio.sleep(RETRY_S)

    async def _count(self) -> None:
        self._count_at = self._now() + COUNT_S
        # The committer reports a disk that fails.
        with contextlib.suppress(MeshfoldError):
            reports = await self._committer.store.rows_without_events(self._outbox.rows.name)
            self._is_sparse = fills_route(reports, self._writer.retention)

    def _lags(self) -> dict[int, float]:
        """Return the sources that may report, with the seconds by which their reports are in the past."""
        lags: dict[int, float] = {}
        for source, clock in self._clocks.items():
            if (lag := self._running.get(source)) is not None:
                if (lag_s := lag()) is not None:
                    lags[source] = lag_s
            elif not source or clock.saved.is_stamped or self._now() >= self._stopped_at + ABSENT_S:
                lags[source] = 0.0
        return lags

    def report_if_due(self, within_s: float = RETRY_S / 100) -> bool:
        """Report if that is possible and due within so many seconds, and return whether it was."""
        writer = self._writer
        if self._left_s() > within_s or self._has_pending():
            return False
        self._take_requests()
        now_s = self._now()
        lags = self._lags()
        schedules = {self._clocks[source].schedule: now_s - lag_s for source, lag_s in lags.items()}
        declared = self._declared.reporting(within_s)
        schedules |= {self._declared.schedules[source]: now_s for source in declared}
        is_due = any(schedule.due_s <= time_s + within_s for schedule, time_s in schedules.items())
        if not (is_due or (schedules and self._is_postponed and writer.is_idle)):
            return False
        for schedule, time_s in schedules.items():
            self._has_news |= schedule.record_report(time_s)
        report = self._report(lags)
        self._declared.add_to(report, declared, self._steps.now_ns - MARGIN_NS)
        is_wanted = self._is_wanted(max(schedule.quiet_since_s for schedule in schedules))
        follows_events = self._has_news and (writer.is_sending or now_s >= self._stored_at + INTERVAL_S)
        self._is_postponed = False
        if is_wanted and writer.can_seal and (writer.is_idle or follows_events):
            # A link must not drop the last report of a source in favour of one that lacks it.
            is_replaceable = bool(lags) and lags.keys() >= self._stored_sources
            writer.add_report(report.encode(), is_replaceable=is_replaceable)
            self._declared.record_stored(declared)
            self._stored_at = now_s
            self._stored_sources = set(lags)
            self._has_news = False
        else:
            self._is_postponed = is_wanted and not writer.is_idle
            writer.hold_report(report.encode())
        return True

    def _is_wanted(self, quiet_since_s: float) -> bool:
        """Return whether a report is worth its room in the store."""
        if not self._is_sparse or self._has_news or self._stored_at < quiet_since_s:
            return True
        pause_s = min(QUIET_SHARE * (self._now() - quiet_since_s), SPARSE_S_MAX)
        return self._now() >= self._stored_at + max(INTERVAL_S, pause_s)

    def _report(self, lags: dict[int, float]) -> Report:
        self._check_clock(self._writer.staged)
        for content in outage_reports(self.downtimes.take()):
            self._writer.add_report(content)
        report = Report()
        if offline_max_ms := self._me.reporting.offline_max_ms:
            report.waits(offline_max_ms * 10**6)
        for source, lag_s in lags.items():
            clock = self._clocks[source]
            time_ns = self._steps.now_ns - round(lag_s * 1e9) - MARGIN_NS
            clock.last_ns = max(clock.last_ns, time_ns)
            report.clock(time_ns, clock.saved.max_age_ns, source)
        return report

    @property
    def has_only_stopped_sources(self) -> bool:
        """Whether only sources have written the route, and none of them runs or has a backlog."""
        return not (self._running or self.catching_up or 0 in self._clocks or self._has_pending())

    async def stop(self) -> None:
        """State that nothing is left to send, if the broker has all that there is.

        Without `offline_max`, the silence from now on is no gap either.
        """
        writer = self._writer
        outbox = self._outbox
        has_more = self.catching_up or self._has_pending() or not writer.is_idle
        if has_more or not (self._clocks and writer.can_seal) or writer.sender.is_purged:
            return
        report = self._report(self._lags())
        content = (report if self._me.reporting.offline_max_ms else report.stopped()).encode()
        writer.add_stop_report(content)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                await outbox.until(
                    lambda: min(outbox.sent, outbox.written) >= outbox.last or not writer.is_sending
                )
