"""`AppendReporter`: reports this node's clock for the producers that append events with their own times.

A caller waits for the broker, so nothing of it is left to send, and its silence is no gap. Nobody knows
whether it will return, so the intervals keep growing until the reports end.
"""

import asyncio
import math
from typing import Final

from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.route import UNBOUNDED_NS, max_age_ns
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.durable.writing.report_schedule import QUIET_S, ReportSchedule
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_native import Report

__all__ = ("AppendReporter",)

#: The most recent producers of a route that have reports, and for how many seconds of silence.
PRODUCERS_MAX: Final = 1024
SILENCE_S_MAX: Final = 8 * 86_400
PAUSE_S_MIN: Final = 0.25


class AppendReporter:
    """The reports of one route."""

    def __init__(self, writer: RouteWriter) -> None:
        self._writer = writer
        self._age_ns = max_age_ns(writer.route.max_age)
        self._age_s = 0.0 if self._age_ns is None or self._age_ns == UNBOUNDED_NS else self._age_ns / 1e9
        self._schedules: dict[ProducerId, ReportSchedule] = {}
        self._now = asyncio.get_running_loop().time

    def record_events(self, producer_id: ProducerId) -> None:
        """Record that a batch was added to the outbox."""
        self._writer.sender.is_purged = False
        schedule = self._schedules.pop(producer_id, None) or ReportSchedule(self._now(), 0, math.inf)
        schedule.record_timed(self._now(), self._age_s)
        self._schedules[producer_id] = schedule
        if len(self._schedules) > PRODUCERS_MAX:
            self._end(next(iter(self._schedules)))

    async def run(self) -> None:
        """Report until cancelled."""
        writer = self._writer
        while True:
            await writer.outbox.until(lambda: self._schedules)
            due_s = min(schedule.due_s for schedule in self._schedules.values())
            await asyncio.sleep(min(QUIET_S, max(PAUSE_S_MIN, due_s - self._now())))
            if writer.sender.is_purged:
                self._schedules.clear()
            now_s = self._now()
            for producer_id, schedule in list(self._schedules.items()) if writer.is_sending else ():
                if now_s - schedule.quiet_since_s > SILENCE_S_MAX + self._age_s:
                    self._end(producer_id)
                elif schedule.due_s <= now_s:
                    schedule.record_report(now_s)
                    self._report(producer_id)

    def close(self) -> None:
        """Write the last report of each producer."""
        for producer_id in list(self._schedules):
            self._end(producer_id)

    def _end(self, producer_id: ProducerId) -> None:
        del self._schedules[producer_id]
        self._report(producer_id)

    def _report(self, producer_id: ProducerId) -> None:
        if self._writer.can_seal:
            report = Report().clock(SystemClock.wall_ns(), self._age_ns).stopped()
            self._writer.add_report(report.encode(), producer_id=producer_id)
