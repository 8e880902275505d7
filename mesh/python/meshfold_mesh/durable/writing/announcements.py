"""`Announcements`: the reports that a sender adds to the rows of its outbox.

They state what is known only when rows are sent: that a backlog follows, how long the node may be
offline, which rows are from a clock that was ahead, and the gaps of a restore.

The end of a backlog is in the entry with its last row, so a crash cannot leave readers waiting.
"""

from itertools import groupby
from typing import Any, Final

from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.disk.local_rows import LocalRows
from meshfold_mesh.durable.disk.outbox import Outbox
from meshfold_mesh.durable.disk.resealer import key_is_late
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, EntryHeader, ProducerId, announcement_batch, pack
from meshfold_mesh.durable.writing.writer_clock import load_writers
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import DeclareResponse, Retention
from meshfold_native import Gap, Report

__all__ = ("Announcements",)

#: `offline_max` is repeated after this fraction of each limit of the retention, and at least this often.
REPEAT_SHARE: Final = 1 / 8
REPEAT_S_MAX: Final = 3600.0
#: The seed and the group of each task that writes to an outbox.
_TASKS: Final = Codec("outbox.tasks", list[tuple[bytes, bytes]])
_PREFIX: Final = "tasks/"


async def _load_tasks(rows: LocalRows) -> list[tuple[bytes, bytes]]:
    saved = await rows.store.get(_PREFIX + rows.name)
    return _TASKS.decode(saved) if saved else []


async def _was_written(rows: LocalRows) -> bool:
    """Return whether earlier runs have added more to an outbox than the declarations of writers."""
    if not (rows.last_at_start and rows.is_shared):
        return bool(rows.last_at_start)
    return bool((await load_writers(rows.store, rows.name)).writers)


async def _sends_early(rows: LocalRows) -> bool:
    """Return whether an outbox has other writers than sources, and tasks without failover."""
    if rows.is_shared:
        return not all(writer.source for writer in (await load_writers(rows.store, rows.name)).writers)
    tasks = await _load_tasks(rows)
    return not tasks or any(group for _, group in tasks)


class Announcements:
    """Those of one outbox. Without the route's key, a method for frames raises `TransportTimeout`."""

    def __init__(
        self, me: ThisNode, log: DurableLog, route: Route[Any], outbox: Outbox, retention: Retention
    ) -> None:
        self._me = me
        self._log = log
        self._route = route
        self._outbox = outbox
        self._retention = retention
        #: the tasks of this run, or else those of the last run that had any
        self._tasks: list[tuple[bytes, bytes]] = []
        self._earlier_tasks: list[tuple[bytes, bytes]] | None = None
        #: The last row of the backlog that was announced, until that row is sent, and who has announced it.
        self.last_row = 0
        self._announcers: list[ProducerId | None] = []
        #: Whether the present backlog was announced. One that a slow connection sustains is announced once.
        self.is_announced = False
        #: the `offline_max` that was last stated, when, and the share of the retention that was sent since
        self._stated_ms = 0
        self._stated_at_ms = 0
        self._sent_share = 0.0
        #: those of a restore, with their sources
        self._gaps: list[tuple[Gap, int | None]] = []

    async def load(self) -> None:
        """Load the tasks of earlier runs, once. It raises the errors of `LocalStore`."""
        if self._earlier_tasks is None and not self._outbox.rows.is_shared:
            self._earlier_tasks = await _load_tasks(self._outbox.rows)

    async def check_restore(self, declared: DeclareResponse) -> None:
        """Find out whether the node was restored, before it sends. It raises the errors of `LocalStore`."""
        restores = self._log.restores
        outbox = self._outbox
        rows = outbox.rows
        if rows.name in restores.checked or not restores.is_possible:
            return
        outboxes = self._log.outboxes
        await poll_until(lambda: not outboxes.is_loading)
        of_route = [own for own in outboxes.readable if own.address == rows.address and not own.is_local]
        early = [await _sends_early(own) for own in of_route if await _was_written(own)]
        await restores.check(of_route, declared, sends_early=any(early) or not early)
        await self.apply_check()

    async def apply_check(self) -> None:
        """Take the result of the check by any outbox of the route. Raises the errors of `LocalStore`."""
        restores = self._log.restores
        outbox = self._outbox
        rows = outbox.rows
        if rows.name in restores.checked or rows.address.text not in restores.found or not outbox.is_open:
            return
        if restore := restores.found[rows.address.text]:
            newest = await outbox.read(outbox.last_batch - 1, outbox.last_batch, 1)
            is_later = any(row.at_ms * 10**6 > restore.stored_ns for row in newest)
            if rows.name not in restores.checked:
                restores.unstated[rows.name] = restore, is_later or outbox.last_batch > rows.last_at_start
        restores.checked.add(rows.name)

    async def load_gaps(self) -> None:
        """Prepare the gaps of a restore for the next rows. It raises the errors of `LocalStore`."""
        outbox = self._outbox
        rows = outbox.rows
        if (unstated := self._log.restores.unstated.get(rows.name)) is None:
            return
        restore, has_published = unstated
        # The writers are saved with their first rows.
        await outbox.until(lambda: outbox.written >= min(outbox.last, outbox.sent + 1))
        writers = (await load_writers(rows.store, rows.name)).writers
        unknown = Gap("repeat", None, max(self._me.earlier_runs_end_ns, restore.stored_ns) + 1)
        self._gaps = [(unknown, writer.source) for writer in writers if not writer.has_positions]
        if has_published:
            repeat = Gap("repeat", restore.image_ns, restore.found_ns)
            self._gaps += [(repeat, writer.source) for writer in writers if writer.replays]
            if any(producer and not producer.group for producer in self._producers()):
                self._gaps.append((repeat, None))

    def add_task(self, producer_id: ProducerId) -> None:
        """Record a producer of the next rows."""
        if (task := (producer_id.seed, producer_id.group)) not in self._tasks:
            self._tasks.append(task)
            self._stated_ms = 0
            self._outbox.rows.store.put_lazily(_PREFIX + self._outbox.rows.name, _TASKS.encode(self._tasks))

    def _producers(self) -> list[ProducerId | None]:
        if self._outbox.rows.is_shared:
            return [None]
        return [ProducerId(seed, bytes(8), group) for seed, group in self._tasks or self._earlier_tasks or ()]

    @property
    def is_due(self) -> bool:
        """Whether the outbox has a backlog that was not announced."""
        return not self.is_announced and self._outbox.backlog(self._me.clock.now_ms()) > 0

    def begin(self, last_row: int) -> list[bytes]:
        """Return the frames that announce a backlog up to a row."""
        self.last_row = last_row
        # Another node may continue a task with failover, and could not end the backlog of this one.
        producers = (producer for producer in self._producers() if producer is None or not producer.group)
        self._announcers = list(dict.fromkeys([*self._announcers, *producers]))
        report = self._waits().backlog(self._me.clock.now_ms() * 10**6)
        return self._frames(report, self._announcers)

    def around(self, last_row: int) -> tuple[list[bytes], list[bytes]]:
        """Return the frames that precede and that follow the rows up to a number."""
        before: list[bytes] = []
        if self._gaps or self._must_state():
            report = self._waits()
            for gap, source in self._gaps:
                report.gap(gap, source)
            before = self._frames(report, self._producers())
        return before, self.end() if 0 < self.last_row <= last_row else []

    def with_corrections(self, rows: list[Row]) -> list[Row]:
        """Put reports around the rows of a clock that was ahead, whose times may have passed by now."""
        if not self._outbox.corrections:
            return rows
        result: list[Row] = []
        for time_ns, group in groupby(rows, self._outbox.written_before_ns):
            if time_ns is None:
                result += group
                continue
            first, last = (
                rows[0]._replace(events=0, frames=pack(self._frames(report, [None])))
                for report in (Report().written_before(time_ns), Report().written_before(None))
            )
            result += [first, *group, last]
        return result

    def end(self) -> list[bytes]:
        """Return the frames that end the announced backlog."""
        return self._frames(Report().caught_up(2**63 - 1), self._announcers)

    def record_sent(self, last_row: int, events: int, size_bytes: int, *, has_stated: bool) -> None:
        """Record that the broker has some rows, with the frames of `around`."""
        self._gaps = []
        self._log.restores.unstated.pop(self._outbox.rows.name, None)
        if has_stated:
            self._stated_ms = self._me.reporting.offline_max_ms
            self._stated_at_ms = self._me.clock.mono_ms()
            self._sent_share = 0.0
        retention = self._retention
        self._sent_share += max(size_bytes / retention.size_bytes, events / (retention.events or 2**63))
        if self.last_row <= last_row:
            self.last_row = 0
            self._announcers = []
            self.is_announced &= last_row < self._outbox.last_batch

    def _must_state(self) -> bool:
        if not (offline_max_ms := self._me.reporting.offline_max_ms):
            return False
        age_s = self._retention.age_s
        repeat_s = REPEAT_S_MAX if age_s is None else min(REPEAT_S_MAX, REPEAT_SHARE * age_s)
        is_old = self._me.clock.mono_ms() - self._stated_at_ms >= 1000 * repeat_s
        return offline_max_ms != self._stated_ms or is_old or self._sent_share >= REPEAT_SHARE

    def _waits(self) -> Report:
        offline_max_ms = self._me.reporting.offline_max_ms
        return Report().waits(offline_max_ms * 10**6) if offline_max_ms else Report()

    def _frames(self, report: Report, producers: list[ProducerId | None]) -> list[bytes]:
        batch = announcement_batch(report.encode())
        if (stamp := self._log.sealer.stamp(self._route)) is None:
            raise key_is_late(self._route)
        return [
            frame
            for producer in producers
            for frame in self._log.sealer.seal(
                self._route, batch, stamp, EntryHeader(0, producer), PROGRESS_SCHEMA
            )
        ]
