"""`UnreadInputs`: decides when a task reads the times of its stored input first. See `UnreadEvents`.

That happens for a new task or input, in a rewind, at refilled events, and at a gap that may be filled later.
The graph saves what it holds back, so a run that ends in between is continued by the next one.
"""

import asyncio
import contextlib
from collections.abc import Callable, Container, Mapping
from typing import Any, Final

from meshfold_core.errors import DecodeError, MeshfoldError
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.partitions.partition_reader import PartitionReader
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import assigns_times
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import LogReader, ReaderOffset
from meshfold_mesh.durable.history.index import RouteIndex
from meshfold_mesh.durable.history.indexed_times import indexed_times
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.reading.unread_events import (
    RouteReport,
    StoredTimes,
    UnreadEvents,
    has_one_writer,
    release_report,
)
from meshfold_mesh.durable.summary import BLOCK_BYTES_MIN
from meshfold_mesh.protocol.gaps import time_text
from meshfold_mesh.protocol.store import RouteState, StreamOffset
from meshfold_native import Report, report_gaps

__all__ = ("UnreadInputs",)

#: Seconds after which the live inputs and the commands get a turn while the times are read.
TURN_S: Final = 0.05
#: The stored times say nothing about those that a pipeline assigns. Its windows wait for an input of up to so
#: many events as a whole, and for a larger one only if it has had late events.
UNTIMED_EVENTS_MAX: Final = 10_000
#: The state that is assumed for each event whose window stays open until the end of a block of the index.
EVENT_STATE_BYTES: Final = 512


class UnreadInputs:
    """The unread input of one run.

    :param offset: returns the offset of the task
    """

    def __init__(
        self,
        context: RunContext,
        graph: TaskGraph,
        reader: LogReader | PartitionReader,
        offset: Callable[[], ReaderOffset],
    ) -> None:
        self._context = context
        self._graph = graph
        self._reader = reader
        self._offset = offset
        self._is_due = graph.head.is_replaying or graph.replay.rewind is not None
        self._reading: asyncio.Task[StoredTimes] | None = None
        #: the result of `scan_first`
        self._scanned: StoredTimes | None = None
        self._events: UnreadEvents | None = None
        #: when the batch was stored at which the times were last read
        self._read_at_ns = -1
        self._has_stopped = False
        #: what the graph has to get before anything else. Call `pushed` afterwards
        self.reports: list[RouteReport] = []

    @property
    def is_holding(self) -> bool:
        """Whether results wait for unread input."""
        return self._events is not None

    def needs_times(self, batch: Batch) -> bool:
        """Return whether `read_times` has to succeed before the next batch."""
        if (batch.is_refilled or batch.findings.is_missing) and self._events is None:
            self._is_due |= batch.stored_ns != self._read_at_ns
        return self._is_due or self._has_stopped

    def keeps_windows(self) -> bool:
        """Return whether the windows stay open at the limit of the state. If so, no further input is read.

        A rewind would otherwise replace right results with tainted ones.
        """
        graph = self._graph
        if (rewind := graph.replay.rewind) is None or rewind.is_silent:
            return False
        if self._events is None:
            # The times are yet to be read, or the windows are about to be released.
            return bool(graph.head.held)
        fix = "raise state_bytes, and it continues"
        if assigns_times(graph.graph):
            cause = "the end of its input, because it assigns its own event times"
        elif (event := self._events.awaited) is not None:
            device = self._context.log.name_of(event.sender)
            cause = f"an event of {time_text(event.time_ns)} that {device} has published on {event.route}"
            if (after_ns := event.time_ns + self._lookback_ns + 10**9) < rewind.began_ns:
                command = f"meshfold consumer seek {graph.spec.name.consumer} --to {time_text(after_ns)}"
                fix += f". If that date is wrong, `{command}` continues without the results before that time"
        else:
            return False
        text = f"its rewind has stopped at the limit of its state, where the windows wait for {cause}"
        graph.graph.problems.report("replay", text, fix=fix)
        self._has_stopped = True
        return True

    @property
    def _lookback_ns(self) -> int:
        return max(self._graph.rebuild.lookbacks().values(), default=0)

    @property
    def _since_ns(self) -> int:
        """The time of the earliest event on which a result that is published can depend."""
        graph = self._graph
        replay = graph.replay.rewind or graph.replay.backfill
        if replay is None or assigns_times(graph.graph) or not self._lookback_ns or replay.is_silent:
            return 0
        return max(0, (replay.since_ns or 0) - self._lookback_ns)

    async def read_times(self, batch: Batch) -> bool:
        """Continue to read them. Return whether that is done. It is safe to cancel."""
        if self._has_stopped:
            await asyncio.sleep(10 * TURN_S)
            return False
        graph = self._graph
        reader = self._reader
        inputs = graph.spec.inputs
        if self._reading is None:
            is_in_order = has_one_writer(inputs, reader.route_states) and not (
                batch.findings.is_missing or graph.head.held or graph.task.has_windows
            )
            if is_in_order and graph.replay.rewind is None:
                self._is_due = graph.head.is_replaying = False
                self._scanned = None
                return True
            offset = self._offset().copy()
            if isinstance(reader, PartitionReader):
                self._reading = reader.stored_times(offset, self._since_ns)
            else:
                reading = self._stored_times(reader, offset)
                self._reading = self._context.scope.spawn("reading the times of the input", reading)
        await asyncio.wait([self._reading], timeout=TURN_S)
        if not self._reading.done():
            return False
        times = self._reading.result()
        holds_all = graph.replay.rewind is not None and graph.counters["late"] + graph.counters["repairs"] > 0
        holds_all |= times.events <= UNTIMED_EVENTS_MAX and assigns_times(graph.graph)
        merged = Dependencies(graph.graph).merged_routes()
        self._events = UnreadEvents(inputs, times, merged, holds_all=holds_all)
        self._reading = None
        self._is_due = False
        self._read_at_ns = batch.stored_ns
        held = set(self._events.routes)
        self.reports = self._events.first_reports + [old for old in self._releases() if old.route not in held]
        self.reports += self._awaited(times.producers)
        return True

    async def scan_first(
        self, scanner: Scanner, index: RouteIndex, on_batch: Callable[[Batch], object]
    ) -> bool:
        """Read the times of the only input now, if they will be needed. Return whether they were read.

        :param on_batch: see `indexed_times`. The caller then needs no pass of its own
        """
        graph = self._graph
        spec = graph.spec
        is_due = self._is_due and spec.reads_progress and isinstance(self._reader, LogReader)
        is_in_order = has_one_writer(spec.inputs, index.states) and not graph.task.has_windows
        if len(spec.inputs) > 1 or spec.live_inputs or is_in_order or not is_due:
            return False
        if self._can_use_index(index.states, self._offset()):
            self._scanned = await self._indexed_times({scanner: index}, on_batch)
        return self._scanned is not None

    async def _indexed_times(
        self, indexes: Mapping[Scanner, RouteIndex], on_batch: Callable[[Batch], object] | None = None
    ) -> StoredTimes | None:
        events_max = self._graph.spec.state_bytes // EVENT_STATE_BYTES
        return await indexed_times(indexes, self._graph.input_time, self._since_ns, events_max, on_batch)

    async def _stored_times(self, reader: LogReader, offset: ReaderOffset) -> StoredTimes:
        graph = self._graph
        log = self._context.log
        inputs = graph.spec.inputs
        times, self._scanned = self._scanned, None
        if times is None and self._can_use_index(reader.route_states, offset):
            scanners = (Scanner(log, self._context.diagnostics.refusals, route, None) for route in inputs)
            with contextlib.suppress(MeshfoldError):
                times = await self._indexed_times(
                    {scanner: index for scanner in scanners if (index := await scanner.index()) is not None}
                )
        if times is not None:
            return times
        return await log.stored_times(
            inputs, offset, graph.input_time, own=reader.reads_outboxes, since_ns=self._since_ns
        )

    def _can_use_index(self, states: Mapping[str, RouteState], offset: ReaderOffset) -> bool:
        """Return whether all input is unread, and is read from the broker."""
        inputs = self._graph.spec.inputs
        outboxes = self._context.log.outboxes
        is_new = not (offset.stream_offset.seq or offset.since_ns or offset.partitions)
        has_outbox = outboxes.is_loading or any(
            route.local or any(route.addr.covers(rows.address) for rows in outboxes.readable)
            for route in inputs
        )
        size_bytes = sum(state.size_bytes for state in states.values())
        return (
            is_new and self._graph.replay.rewind is None and not has_outbox and size_bytes >= BLOCK_BYTES_MIN
        )

    def _awaited(self, stored: Mapping[Route[Any], Container[bytes]]) -> list[RouteReport]:
        """Return the reports that let a rewind wait for the offline producers without stored events."""
        rewind = self._graph.replay.rewind
        finder = RouteFinder(self._graph.spec.inputs)
        return [
            RouteReport(route, producer, Report().backlog(0).encode())
            for address, producer in (rewind.awaited if rewind else ())
            if (route := finder.get(address)) is not None and producer not in stored.get(route, ())
        ]

    def _releases(self) -> list[RouteReport]:
        finder = RouteFinder(self._graph.spec.inputs)
        return [
            release_report(route) for route in map(finder.get, self._graph.head.held) if route is not None
        ]

    def record(self, batch: Batch) -> None:
        """Record that a batch is done."""
        if self._events is not None:
            self._events.record(batch)

    def advance(self, done: StreamOffset, upcoming: Batch) -> None:
        """Record that the entries up to one are done."""
        # The report that a gap is filled follows its events, whose results would be tainted without it.
        if self._events is not None and not self.reports and not _fills_gap(upcoming):
            self.reports = self._events.advance(done)
            if self._events.is_over:
                self.release()

    def release(self) -> None:
        """Record that nothing is left to read."""
        if self._events is not None or self._is_due:
            self.reports = (self._awaited({}) if self._is_due else []) + self._releases()
            self._events = self._scanned = None
            self._is_due = self._has_stopped = False
            if not self.reports:
                self.pushed()

    def pushed(self) -> None:
        """Record that the graph has got `reports`."""
        head = self._graph.head
        self.reports = []
        if self._graph.replay.rewind is not None:
            self._graph.replay.rewind.awaited = []
        head.is_replaying = self._events is not None
        head.held = [] if self._events is None else [route.address for route in self._events.routes]

    def close(self) -> None:
        """Stop reading, unless other partitions share that."""
        if self._reading is not None and isinstance(self._reader, LogReader):
            self._reading.cancel()


def _fills_gap(batch: Batch) -> bool:
    with contextlib.suppress(DecodeError):
        return (
            batch.is_progress and bool(batch.meta) and any(gap.is_filled for gap in report_gaps(batch.meta))
        )
    return False
