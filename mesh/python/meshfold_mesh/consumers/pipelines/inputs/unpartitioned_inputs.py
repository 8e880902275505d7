"""The inputs of a task that receives all of their events, from a dedicated log reader."""

import asyncio
import contextlib
from collections.abc import Mapping
from functools import partial
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, SchemaMismatch
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.batch_decoder import BatchDecoder
from meshfold_mesh.consumers.pipelines.inputs.current_batch import CurrentBatch
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import BATCHES_MAX, EVENTS_MAX, SPAN_NS, TaskInputs
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.reader_findings import NO_FINDINGS
from meshfold_mesh.durable import LogReader
from meshfold_mesh.durable.reading.seeker import Seeker
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import clear_recomputed

__all__ = ("UnpartitionedInputs",)

#: Seconds between two checks for redrives in a task whose only sources are actors.
NO_INPUTS_S: Final = 1.0


class UnpartitionedInputs(TaskInputs):
    """The inputs of an unpartitioned pipeline or of a queue.

    :param seeker: the search for the first event, if the task has not started yet
    """

    def __init__(
        self, context: RunContext, graph: TaskGraph, log_reader: LogReader, seeker: Seeker | None
    ) -> None:
        super().__init__(context, graph, log_reader)
        self._log_reader = log_reader
        self._seeker = seeker
        # A graph reads payloads, so cached values would only add work for the garbage collector.
        self._decoder = BatchDecoder(
            context.log,
            graph.spec.inputs,
            context.diagnostics.refusals,
            cache_values=False,
            needs_order=bool(graph.spec.ordered_inputs),
        )
        self._saved_mark = self._mark()
        #: with live inputs: set while the background task is to poll,
        #: and when it has or a live work item has come
        self._wants_poll = asyncio.Event()
        self._has_news = asyncio.Event()
        self._error: MeshfoldError | None = None

    @property
    def caught_up(self) -> bool:
        """See `TaskInputs.caught_up`."""
        return not self._graph.spec.inputs or (not self._batches and self._log_reader.is_drained)

    @property
    def is_seeking(self) -> bool:
        """See `TaskInputs.is_seeking`."""
        return self._seeker is not None

    def _mark(self) -> tuple[bool, int]:
        """What can change in the offset without an event, and would not be the same after a restart."""
        return self.is_seeking, self._log_reader.offset.missed

    @property
    def needs_checkpoint(self) -> bool:
        """See `TaskInputs.needs_checkpoint`."""
        return self._mark() != self._saved_mark

    def parts(self, saved: Mapping[str, bytes]) -> dict[str, bytes]:
        """See `TaskInputs.parts`."""
        self._saved_mark = self._mark()
        return {}

    async def drain(self) -> None:
        """Wait for the events that its own node has just published."""
        if self._log_reader.reads_outboxes:
            await poll_until(lambda: self.has_read_own_rows)

    @property
    def _has_arrived(self) -> bool:
        return self._log_reader.is_ready

    @property
    def _may_merge(self) -> bool:
        return self._graph.spec.is_replayable and not self._graph.replay.is_active

    def start(self, scope: Scope) -> None:
        """With live inputs, poll in the background.

        A poll may need the broker or a voter, so frequent interruptions would starve it.
        """
        if self._graph.spec.live_inputs:
            self.live.on_arrival = self._has_news.set
            scope.spawn("reading the durable inputs", self._poll_on_request())

    async def _poll_on_request(self) -> None:
        while True:
            await self._wants_poll.wait()
            try:
                await self._poll()
            except MeshfoldError as error:
                self._error = error
            if self._batches:
                self.live.begin_turn()
            self._wants_poll.clear()
            self._has_news.set()

    async def _poll_until_live(self) -> None:
        if self._error is None:
            self._has_news.clear()
            self._wants_poll.set()
            await (asyncio.sleep(0) if self.live.items else self._has_news.wait())
        if self._error is not None:
            raise self._error
        if not self._batches:
            self.live.begin_turn()

    @property
    def _may_join(self) -> bool:
        """Whether frames may be joined. They then lose their own times of storage."""
        rewind = self._graph.replay.rewind or self._graph.replay.backfill
        needs_times = rewind is not None and (
            self._graph.rebuild.missing.estimated != [] or rewind.passed.since_ns
        )
        return not (needs_times or self._graph.commands.skip_rules or self._log.jetstream.uplink.is_slow)

    async def _poll(self) -> None:
        log_reader = self._log_reader
        stream_offset = log_reader.offset.stream_offset
        if not self._graph.spec.inputs:
            await asyncio.sleep(NO_INPUTS_S)
        elif (seeker := self._seeker) is not None:
            if await seeker.poll(log_reader):
                self._seeker = None
                if seeker.start is not None:
                    self._add(*seeker.start)
        elif (batch := await log_reader.poll(join=self._may_join)) is not None:
            self._add(batch, stream_offset)

    def _take_arrived(self) -> bool:
        reader = self._log_reader
        offset = reader.offset
        batches = self._batches
        count = len(batches)
        if self._seeker:
            return False
        takes_all = self._takes_all
        until_ns = self._graph.input_time(batches[0].batch) + SPAN_NS
        stream_offset = offset.stream_offset
        for batch in reader.arrived(join=self._may_join):
            if takes_all and self._add_plain(batch, stream_offset):
                is_small = batch.count * len(batches) < EVENTS_MAX and len(batches) < BATCHES_MAX
                is_open = is_small and self._graph.input_time(batch) < until_ns
            else:
                self._add(batch, stream_offset)
                if batch.is_progress:
                    self._begin_report(batches[-1])
                else:
                    with contextlib.suppress(SchemaMismatch):
                        self._begin(batches[-1], self._decoder.decode_events(batch))
                is_open = self._may_read_ahead()
            if not is_open:
                break
            stream_offset = offset.stream_offset
        return len(batches) > count

    @property
    def _takes_all(self) -> bool:
        """Whether `_begin` would pass on each first version as it is."""
        graph = self._graph
        is_selecting = graph.replay.rewind or graph.replay.backfill or graph.commands.skip_rules
        has_unreadable = self.reader.unreadable != self._unreadable
        return not (
            is_selecting
            or graph.head.marks.recomputed
            or self.revisions.has_stored_corrections
            or has_unreadable
        )

    def _add_plain(self, batch: Batch, stream_offset: StreamOffset) -> bool:
        """While `_takes_all`, do what `_add` and `_begin` would with an ordinary batch. False for others."""
        has_findings = structs.replace(batch.findings, previous_seq=0, states=None) != NO_FINDINGS
        if has_findings or not batch.count or self._log.supersessions.superseded_ns(batch) < NEVER:
            return False
        route = self._routes.given(batch.route)
        if not (events := self._decoder.plain_events(route, batch)) or clear_recomputed(events) is not None:
            return False
        self.revisions.end_backlog(batch.stored_ns)
        self._graph.dead.remove_those_of(events)
        accounts = self._accounts[route]
        account = accounts.of(batch)
        account.offered += batch.count
        account.delivered += batch.count
        accounts.rate.record(self._clock.mono_ns(), batch.count, None)
        size_bytes = 1 + len(batch.meta) + len(batch.payload or b"")
        self._batches.append(CurrentBatch(batch, stream_offset, [WorkItem(events)], size_bytes))
        return True

    async def _decode(self, current: CurrentBatch) -> None:
        if current.batch.is_progress:
            self._begin_report(current)
        else:
            self._begin(current, await self._decoder.decode(current.batch))

    def _begin_report(self, current: CurrentBatch) -> None:
        batch = current.batch
        if self._is_replayed_report(batch):
            push = partial(self._push_report, batch, batch.meta)
            current.items = [WorkItem([], action=push, needs_checkpoint=False)]
        else:
            self._finish(current)
