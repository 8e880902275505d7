"""Reads every event of a durable route into a graph, for `node.bridge.read` and for streams.

`GraphReader` saves no offset. It delivers each batch in steps, so that slow observers do not block the event
loop for long, and it waits while a queue is full.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from functools import cached_property
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from meshfold_core.errors import DecodeError
from meshfold_core.kernel.queue_note import QueueNote
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.ranges import union
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.durable.reading.seeker import Seeker, has_passed
from meshfold_mesh.durable.reading.unread_events import (
    RouteReport,
    UnreadEvents,
    release_report,
)
from meshfold_mesh.durable.subscriptions.incoming import DurableReader
from meshfold_mesh.durable.subscriptions.store_order import StoreOrder
from meshfold_mesh.durable.subscriptions.versions import CorrectionScan, VersionFilter
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_native import (
    Gap,
    Report,
    as_first_versions,
    batch_corrections,
    batch_times,
    limit_report,
    runs_since,
    set_storage_time,
    wants_progress,
)

__all__ = ("GraphReader", "ReplayReader", "StreamReader")

#: Seconds that a step should take in the event loop, and that the node's other tasks get after so much work.
STEP_S: Final = 0.05
TURN_S: Final = 0.002
#: The maximum growth factor from one step to the next, and the maximum number of events in a step.
GROWTH: Final = 8
STEP_EVENTS_MAX: Final = 65_536
#: Seconds after which a full queue from which no event is consumed is reported as a problem.
STALLED_S: Final = 5.0
#: Seconds between two checks whether a `StreamReader` still has a stream.
UNREAD_S: Final = 10.0


class GraphReader(DurableReader):
    """It is ready when it has delivered the first batch, or found that there is none."""

    #: it has delivered all that was stored before this time of the event loop. None until it has caught up
    read_until_s: float | None = None
    _seeker: Seeker | None = None
    #: the event time before which it still skips events
    _skips_until_ns: int | None = None
    _reads_progress = True
    _step_events = 1
    _worked_s = 0.0

    async def _read(self) -> None:
        if self._log_reader is None:
            self._seeker = Seeker.of(self.options)
            self._skips_until_ns = self.options.position.event_time_ns
            self._log_reader = self._log.follow(
                [self.route],
                ReaderOffset(since_ns=self.options.since_ns),
                own=True,
                progress=self._reads_progress,
            )
        log_reader = self._log_reader
        is_checked = False
        while True:
            if not is_checked and log_reader.entries.is_open:
                is_checked = True
                self._check_delivery(log_reader)
            if log_reader.caught_up:
                self._working()
                self.read_until_s = log_reader.read_until_s or self.read_until_s
            time_ns = self._skips_until_ns
            if time_ns is not None and has_passed(time_ns, log_reader, is_online=self._log.reachable):
                self._skips_until_ns = None
            await self._wait_for_room()
            batch = await self._next(log_reader)
            if batch is not None and batch.schema_id != SNAPSHOT_SCHEMA:
                await self._take(batch)

    async def _next(self, log_reader: LogReader) -> Batch | None:
        seeker = self._seeker
        if seeker is None:
            return await log_reader.poll(join=True)
        if not await seeker.poll(log_reader):
            return None
        self._seeker = None
        return None if seeker.start is None else seeker.start[0]

    async def _take(self, batch: Batch) -> None:
        """Deliver the new events of a batch, or count them as dropped. It raises the errors of `_deliver`."""
        if batch.findings.missed:
            self._drop(batch, batch.findings.loss_reason, batch.findings.missed)
        if batch.findings.has_reports and self._reads_progress:
            await self._push_reports(
                batch, [RouteReport(batch.route, *report) for report in batch.reader_reports()]
            )
        if not batch.is_progress:
            await self._take_events(batch)
        elif batch.meta:
            await self._take_report(batch)

    async def _take_events(self, batch: Batch) -> None:
        self._dropped["link_loss"] -= self._accounts.recover(batch)
        done = batch.seen
        try:
            await self._report_skipped(batch)
            for start, end in self._selected(batch):
                done = max(done, start)
                while done < end:
                    await self._wait_for_room()
                    stop = min(end, done + self._step_events)
                    await self._step(batch.part(done, stop))
                    done = stop
        except DecodeError:
            self._refusals.reject("batch", self.route.text)
            self._drop(batch, "link_loss", batch.count - done)

    async def _report_skipped(self, batch: Batch) -> None:
        until_ns = self._skips_until_ns
        if until_ns is not None and self._reads_progress and batch_times(batch.meta)[2] < until_ns:
            content = Report().gap(Gap("before_start", 0, until_ns - 1)).encode()
            await self._push_reports(batch, [RouteReport(batch.route, batch.producer, content)])

    async def _take_report(self, report: Batch) -> None:
        """Deliver a progress report. The graph has processed the events before it."""
        try:
            content = report.meta
            if (since_ns := self._log.supersessions.superseded_ns(report)) < NEVER:
                content = limit_report(content, since_ns, report.stored_ns)
            await self._push_reports(report, [RouteReport(report.route, report.producer, content)])
        except DecodeError:
            self._refusals.reject("batch", self.route.text)

    async def _push_reports(self, batch: Batch, reports: list[RouteReport]) -> None:
        """Deliver reports at the time of a batch."""
        if reports:
            self._queues.route = batch.route
            async with self._delivering(batch):
                for report in reports:
                    report.push(self._graph, self.route)

    def _selected(self, batch: Batch) -> list[tuple[int, int]]:
        """Return the ranges of indices whose events are neither before the position nor superseded."""
        until_ns = self._log.supersessions.superseded_ns(batch)
        if self._skips_until_ns is None and until_ns == NEVER:
            return [(0, batch.count)]
        since_ns = ALL_TIMES if self._skips_until_ns is None else self._skips_until_ns
        runs = runs_since(batch.meta, since_ns, None if until_ns == NEVER else until_ns)
        return [
            (first - batch.first_seq, min(batch.count, last + 1 - batch.first_seq)) for first, last in runs
        ]

    async def _step(self, part: Batch) -> None:
        began_s = self._loop.time()
        await self._deliver(part)
        took_s = self._loop.time() - began_s
        fitting = int(part.count * STEP_S / took_s) if took_s > 0 else STEP_EVENTS_MAX
        if took_s > STEP_S:
            self._step_events = max(1, min(self._step_events, fitting))
        else:
            self._step_events = max(
                self._step_events, min(fitting, GROWTH * self._step_events, STEP_EVENTS_MAX)
            )
        self._worked_s += took_s
        if self._worked_s >= STEP_S:
            self._worked_s = 0.0
            await asyncio.sleep(TURN_S)

    async def _wait_for_room(self) -> None:
        while full := self._queues.full():
            if await _is_stalled(full[0]):
                self._scope.report(
                    "queues", f"the reader of {self.route.text} waits, because {_stall_text(full[0])}"
                )
            else:
                self._scope.clear("queues")


async def _is_stalled(queue: QueueNote) -> bool:
    """Wait until an event is consumed from a queue, or it is closed.

    Return True after `STALLED_S` instead.
    """
    taken = queue.levels().taken
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(STALLED_S):
            await poll_until(
                lambda: queue.levels().taken != taken or queue.closed or queue.levels().kept < queue.capacity
            )
            return False
    return True


def _stall_text(queue: QueueNote) -> str:
    if queue.kind == "observer":
        return f"the observer {queue.name} has not returned for {STALLED_S:g} s: check what it is blocked on"
    return f"no event was consumed from {queue.name} for {STALLED_S:g} s: read that stream"


class StreamReader(GraphReader):
    """Feeds a graph that has only streams, so it is independent of other readers of the route,
    which may be far behind.

    It closes itself when the last stream of its route has gone. Use it in the node's event loop.
    """

    _reads_progress = False

    @cached_property
    def _versions(self) -> VersionFilter:
        """Each stream of the graph decides whether it takes the corrections."""
        return VersionFilter(has_asked=True)

    def _selected(self, batch: Batch) -> list[tuple[int, int]]:
        runs = super()._selected(batch)
        if self._versions.is_empty and not batch_corrections(batch.meta):
            return runs
        indices = [at for start, end in runs for at in range(max(start, batch.seen), end)]
        events = self._versions.select(self._intake.envelopes(batch, indices))
        numbers = union((event.seq, event.seq) for event in events)
        return [(first - batch.first_seq, last + 1 - batch.first_seq) for first, last in numbers]

    def start(self) -> None:
        """Begin to read."""
        super().start()
        self._scope.every("looking for streams", UNREAD_S, self._close_if_unread, at_once=False)

    @property
    def is_closing(self) -> bool:
        """Whether a further stream needs a new reader."""
        return self._scope.closing

    def _close_if_unread(self) -> None:
        if all(edge.route.address != self.route.address for edge in self._graph.flow.edges()):
            self._scope.close_soon()

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting, as that of a task named `streams`."""
        return [replace(row, task="streams") for row in super().flow(reader)]


class ReplayReader(StreamReader):
    """Feeds a graph that belongs to one stream, whose operators use the times of storage, not the clock."""

    _reads_progress = True
    _order: StoreOrder
    _is_taking = False
    _unread: UnreadEvents | None = None
    _last: Batch | None = None

    def join(self, order: StoreOrder) -> None:
        """Take turns with the other readers of the graph. Call it before `start`."""
        self._order = order
        order.add(self._has_more)
        set_storage_time(self._graph, None)

    @cached_property
    def _versions(self) -> VersionFilter:
        return VersionFilter(has_asked=self.options.corrections)

    async def _read(self) -> None:
        if self._log_reader is None and self.options.position.kind != "now":
            scan = CorrectionScan(self._log, self._refusals, self.route)
            self._versions.begin_backlog(await scan.read(own=True))
        await super()._read()

    async def _step(self, part: Batch) -> None:
        if not self.options.corrections and batch_corrections(part.meta):
            # These are of the backlog. No stream or operator has had their earlier versions.
            part = replace(part, meta=as_first_versions(part.meta))
        await super()._step(part)

    def _has_more(self) -> bool:
        """Return whether it can deliver more without the broker returning, or the others going first."""
        if self._state in ("failed", "closed") or self._inlet.held:
            return False
        reader = self._log_reader
        if reader is None or self._is_taking or reader.has_own_rows:
            return True
        return not reader.caught_up and self._log.policy_sync.is_online

    async def _take(self, batch: Batch) -> None:
        self._is_taking = True
        try:
            if self._unread is None and (
                self._last is None or batch.is_refilled or batch.findings.is_missing
            ):
                await self._read_times(batch)
            self._last = batch
            await self._order.wait(self._has_more, batch.stored_ns)
            await super()._take(batch)
            await self._release_results()
        finally:
            self._is_taking = False

    async def _next(self, log_reader: LogReader) -> Batch | None:
        if (batch := await super()._next(log_reader)) is None:
            await self._release_results()
        return batch

    async def _read_times(self, batch: Batch) -> None:
        """Hold back the results that depend on a batch, or on the stored events after it."""
        reader = self._log_reader
        assert reader is not None
        if not wants_progress(self._graph, self.route):
            return
        times = await self._log.stored_times(
            [self.route], reader.offset.copy(), attrgetter("stored_ns"), own=True
        )
        times.add_first(batch)
        self._unread = UnreadEvents([self.route], times)
        await self._push_reports(batch, self._unread.first_reports)

    async def _release_results(self) -> None:
        unread = self._unread
        reader = self._log_reader
        if unread is None or reader is None or self._last is None:
            return
        unread.record(self._last)
        reports = unread.advance(reader.offset.stream_offset)
        if unread.is_over or reader.is_drained:
            reports = [release_report(route) for route in unread.routes]
            self._unread = None
        await self._push_reports(self._last, reports)

    @contextlib.asynccontextmanager
    async def _delivering(self, batch: Batch, *, keep: bool = True) -> AsyncGenerator[None]:
        async with super()._delivering(batch, keep=keep):
            set_storage_time(self._graph, batch.stored_ns)
            try:
                yield
            finally:
                # The graph may also have live inputs.
                set_storage_time(self._graph, None)
