"""Turns stored batches into work items for a task, and accounts for each event.

Live and durable inputs take turns: the live work items that are waiting when a batch is read come before that
batch, and later ones come after it.

The small batches of an input that have already arrived form one work item, so that a fleet shares its steps.

Invariant: the saved offset covers exactly the events that are done. A commit can therefore happen after any
event, and a successor does not need to receive the same batches.
"""

import asyncio
import contextlib
import math
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import repeat, takewhile
from typing import Any, Final, NamedTuple

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import DecodeError, MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.batch_decoder import DecodedBatch
from meshfold_mesh.consumers.dead_letter_accounts import DeadLetterAccounts
from meshfold_mesh.consumers.dead_letters import TOO_LATE, DeadLetterRecord
from meshfold_mesh.consumers.fair_scheduler import STEP_S
from meshfold_mesh.consumers.packed import converted_item
from meshfold_mesh.consumers.partitions.partition_reader import PartitionReader
from meshfold_mesh.consumers.partitions.split_batch import SplitBatch, without_events
from meshfold_mesh.consumers.partitions.totals import SKIPPED_BY_TIME
from meshfold_mesh.consumers.pipelines.inputs.current_batch import CurrentBatch
from meshfold_mesh.consumers.pipelines.inputs.live_inputs import LiveInputs
from meshfold_mesh.consumers.pipelines.inputs.merge import HELD_BATCHES_MAX, HELD_S_MAX, HELD_S_MIN, merged
from meshfold_mesh.consumers.pipelines.inputs.repeated_input import current_items
from meshfold_mesh.consumers.pipelines.inputs.revisions import InputRevisions
from meshfold_mesh.consumers.pipelines.inputs.stored_tables import StoredTables
from meshfold_mesh.consumers.pipelines.inputs.unread_inputs import UnreadInputs
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.task import JoinedReports
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import key_text
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.skip_rules import covered, skipped_numbers, uncovered
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import LogReader, ReaderOffset
from meshfold_mesh.durable.reading.unread_events import (
    RouteReport,
)
from meshfold_mesh.durable.subscriptions.accounts import Accounts
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import Gap, Report, limit_report

__all__ = ("BATCHES_MAX", "EVENTS_MAX", "SPAN_NS", "TaskInputs")

#: Seconds between two checks of a full dead-letter store.
FULL_S: Final = 0.2
#: No further batch joins a work item with this many batches or events, or after this time of storage.
BATCHES_MAX: Final = 256
EVENTS_MAX: Final = 1024
SPAN_NS: Final = 10**9


class _Redriven(NamedTuple):
    letter: DeadLetterRecord
    event: Event[Any]
    description: bytes
    #: `Task.late_events` before it was taken
    late_before: int


class TaskInputs(ABC):
    """The inputs of a task in one run. Close it with `aclose`."""

    def __init__(self, context: RunContext, graph: TaskGraph, reader: LogReader | PartitionReader) -> None:
        inputs = graph.spec.inputs
        self.reader = reader
        self.revisions = InputRevisions(context, graph, reader.offset)
        self.live = LiveInputs(graph.graph)
        #: Whether the last work item came from the live inputs.
        self._is_live = False
        #: The total size of the finished batches.
        self.done_bytes = 0
        self._graph = graph
        self._clock = context.me.clock
        self._routes = RouteFinder(inputs)
        self._accounts = {route: Accounts(route, self._clock.mono_ns()) for route in inputs}
        #: the batches that were read and are not done, in order
        self._batches = deque[CurrentBatch]()
        #: those of the last work item, if it has several
        self._joined: list[CurrentBatch] = []
        self._joined_reports: JoinedReports = ()
        #: if the last work item is merged by event time: the batch of each of its events and reports
        self._merged: list[CurrentBatch] = []
        #: whether all that has arrived only waits for earlier events of other writers
        self.is_holding = False
        #: the dead letter that the last work item is from
        self._redriven: _Redriven | None = None
        #: events without a key that are counted already
        self._unreadable = 0
        self._log = context.log
        self._refusals = context.diagnostics.refusals
        #: Whether the offset at which a new task starts has yet to be recorded.
        self._is_new = not graph.head.has_offset
        self._tables = StoredTables(
            context, graph, reads_outboxes=isinstance(reader, LogReader) and reader.reads_outboxes
        )
        self._unread = UnreadInputs(context, graph, reader, self.offset)
        #: Whether the last work item has the reports of that.
        self._is_unread_item = False
        #: Whether it has the gaps of a rebuilt state.
        self._is_gap_item = False
        self._is_first = context.totals(graph.spec.name.task).is_first
        DeadLetterAccounts(graph.dead, self._accounts, counts_shared=self._is_first).start()

    def _is_shared(self, route: Route[Any]) -> bool:
        """Return whether all partitions read the entries of a route."""
        partitioner = self._graph.spec.partitioner
        return partitioner is not None and partitioner.is_shared(route)

    def _counts_unusable(self, route: Route[Any]) -> bool:
        """Return whether this task counts the events of a route that no partition can use."""
        return self._is_first or not self._is_shared(route)

    @property
    @abstractmethod
    def caught_up(self) -> bool:
        """Whether all is done that the broker is known to have."""

    @property
    def has_read_own_rows(self) -> bool:
        """Whether it reads the outboxes of its node, and all their events are done."""
        reader = self.reader
        if not (isinstance(reader, LogReader) and reader.reads_outboxes):
            return False
        return not (self._batches or reader.has_own_rows)

    def has_read(self, stored_ns: int, now_s: float) -> bool:
        """Return whether all is done that was stored before a moment.

        :param stored_ns, now_s: that moment by the clocks of the broker and of the event loop
        """
        is_drained = self.caught_up and self._item_between_batches() is None
        read_until_s = self.reader.read_until_s if is_drained else None
        return self.offset().stream_offset.time_ns >= stored_ns or (read_until_s or -math.inf) >= now_s

    @property
    @abstractmethod
    def is_seeking(self) -> bool:
        """Whether it looks for the event that `since` names."""

    @abstractmethod
    async def _poll(self) -> None:
        """Continue reading, and possibly add a batch. It is safe to cancel."""

    @property
    @abstractmethod
    def _has_arrived(self) -> bool:
        """Whether `_poll` probably has a batch without waiting."""

    def _take_arrived(self) -> bool:
        """Add the batches that need no waiting, while `_may_read_ahead`. Return whether there were any."""
        return False

    async def _decode(self, current: CurrentBatch) -> None:
        """Call `_begin`, if `_poll` has not."""
        return

    @abstractmethod
    async def drain(self) -> None:
        """Wait until the task has done what it should before it closes."""

    def offset(self) -> ReaderOffset:
        """Return the offset from which a successor must continue."""
        offset = self.reader.offset
        if offset.missed:
            self._graph.counters["missed"] = offset.missed
        if not self._batches:
            return offset
        unfinished = [current.unfinished for current in self._batches if current.batch.count]
        offset = offset.without(self._batches[0].stream_offset, unfinished)
        offset.restore_producers([current.batch for current in self._batches])
        return offset

    @property
    def stored_ns(self) -> int | None:
        """When the last work item was stored, as for `TaskGraph.set_input_time`."""
        if self._is_live:
            return None
        if not self._batches or self._redriven is not None:
            return 0
        return self._graph.input_time(self._batches[0].batch)

    def stored_times(self) -> list[int]:
        """Return when each event of the last work item was stored, if it has several batches."""
        input_time = self._graph.input_time
        if self._merged:
            # That time must not go back.
            return [input_time(self._batches[0].batch) for current in self._merged if current.plain_events]
        return [input_time(current.batch) for current in self._joined for _ in current.plain_events]

    def joined_reports(self) -> JoinedReports:
        """Return the progress reports between the events of the last work item."""
        return self._joined_reports if self._joined or self._merged else ()

    def stored_batches(self) -> Iterable[Batch]:
        """Return the batch of each event of the last work item. Live and redriven events have none."""
        if self._merged:
            return [current.batch for current in self._merged if current.plain_events]
        if self._joined:
            return [current.batch for current in self._joined for _ in current.plain_events]
        return repeat(self._batches[0].batch) if self.stored_ns else ()

    def _add(self, batch: Batch, stream_offset: StreamOffset) -> None:
        """Queue a fetched batch, after the progress reports that precede it."""
        current = CurrentBatch(batch, stream_offset)
        if batch.findings.has_reports and batch.count and self._graph.spec.reads_progress:
            rewind = self._graph.replay.rewind
            if rewind is None or covered(rewind.passed, batch):
                item = WorkItem([], action=partial(self._push_report, batch, b""))
                self._batches.append(CurrentBatch(structs.replace(batch, count=0), stream_offset, [item]))
            current.batch = batch.without_reader_reports()
        self._batches.append(current)

    def _skipped_item(self, batch: Batch, times_ns: list[int]) -> WorkItem:
        """Return the work item with the gap of the events that a seek to an event time leaves out."""
        is_start = all(rule.is_start for rule in self._graph.commands.skip_rules)
        gap = Gap("before_start" if is_start else "lost", min(times_ns), max(times_ns))
        return WorkItem([], action=partial(self._push_report, batch.with_findings(gaps=(gap,)), b""))

    def _push_report(self, batch: Batch, content: bytes) -> None:
        """Deliver what the reader reports about a batch, and then any progress of its producer."""
        self._graph.set_input_time(self._graph.input_time(batch))
        if batch.is_progress and batch.findings.missed:
            self._accounts[self._routes.given(batch.route)].of(batch).drop(
                batch.findings.loss_reason, batch.findings.missed
            )
        if batch.findings.has_reports:
            self._graph.rebuild.check_batch(batch)
            rewind = self._graph.replay.rewind
            if rewind is not None:
                # The next run continues from another offset, whose reader would never end the wait.
                batch = batch.with_findings(is_missing=None)
            if rewind is not None and batch.findings.gaps:
                gaps = self._graph.replay.without_kept_results(batch.findings.gaps, self._graph.graph)
                batch = batch.with_findings(gaps=tuple(gaps))
            self._push_all(RouteReport(batch.route, *report) for report in batch.reader_reports())
        try:
            if content:
                if (until_ns := self._superseded_ns(batch)) < NEVER:
                    content = limit_report(content, until_ns, self._graph.input_time(batch))
                self._push_all([RouteReport(batch.route, batch.producer, content)])
        except DecodeError:
            self._refusals.reject("batch", batch.route.text)

    def _superseded_ns(self, batch: Batch) -> int:
        """A join in the order of the store keeps what it has computed."""
        since_ns = self._log.supersessions.superseded_ns(batch)
        is_ordered = since_ns < NEVER and self._routes.given(batch.route) in self._graph.spec.ordered_inputs
        return NEVER if is_ordered else since_ns

    def _push_all(self, reports: Iterable[RouteReport], stored_ns: int = 0) -> None:
        if stored_ns:
            self._graph.set_input_time(stored_ns)
        for report in reports:
            report.push(self._graph.graph, self._routes.given(report.route))

    def push_gaps(self) -> bool:
        """Deliver the gaps of a rebuilt state, between steps. Return False if that has to be retried."""
        rebuild = self._graph.rebuild
        if rebuild.missing.pending and self._graph.task.act(rebuild.push):
            rebuild.pushed()
        return not rebuild.missing.pending

    def keeps_windows(self) -> bool:
        """See `UnreadInputs.keeps_windows`."""
        return self._unread.keeps_windows()

    def release_results(self) -> bool:
        """Stop waiting for unread input, at the end of a rewind. Return False if that has to be retried."""
        unread = self._unread
        unread.release()
        if unread.reports and self._graph.task.act(partial(self._push_all, unread.reports)):
            unread.pushed()
        return not unread.reports

    @property
    def _upcoming(self) -> CurrentBatch | SplitBatch | None:
        """The first batch that was read, and is not done."""
        return self._batches[0] if self._batches else None

    def _is_replayed_report(self, batch: Batch) -> bool:
        """Return whether a progress report applies: in a rewind, only those do that the task had passed."""
        rewind = self._graph.replay.rewind
        return rewind is None or rewind.passed.has_passed(batch)

    def found_offset(self) -> ReaderOffset | None:
        """Return the offset for a checkpoint, or None until the first event is found."""
        return None if self.is_seeking else self.offset()

    async def next(self) -> WorkItem | None:
        """Return the next work item, or None if there is none yet.

        The same item is returned until `done` reports it as finished. It raises the errors of
        `LogReader.poll` and `BatchDecoder.decode`.
        """
        graph = self._graph
        rebuild = graph.rebuild
        self._is_gap_item = False
        is_replay = graph.replay.is_active
        if is_replay or not rebuild.missing.pending:
            item = await self._next_input()
            upcoming = self._upcoming
            rebuild.check_store(
                lambda: self.reader.route_states, None if upcoming is None else upcoming.batch
            )
            # The stages of a replay must not see a later time of storage than that of its next batch.
            if not rebuild.missing.pending or (is_replay and upcoming is None):
                return item
        self._is_gap_item = True
        self._is_unread_item = self._is_live = False
        self._redriven = None
        self._joined = []
        self._merged = []
        return WorkItem([], action=self._push_rebuild_gaps)

    def _push_rebuild_gaps(self) -> None:
        if (upcoming := self._upcoming) is not None:
            self._graph.set_input_time(self._graph.input_time(upcoming.batch))
        self._graph.rebuild.push()

    async def _next_input(self) -> WorkItem | None:
        self._is_unread_item = self._is_live = False
        self._redriven = None
        if self._tables.is_loading:
            await self._tables.load_next()
            return None
        if self.revisions.unknown:
            await self.revisions.collect(self._unread)
            return None
        if self.revisions.has_backlog and self.caught_up:
            self.revisions.end_backlog(None)
        is_released = self._unread.is_holding and self._upcoming is None and self.caught_up
        item = None if is_released else await self._next_item()
        if self._is_live or self._redriven is not None or not self._graph.spec.reads_progress:
            return item
        unread = self._unread
        if (upcoming := self._upcoming) is not None:
            if unread.needs_times(upcoming.batch) and not await unread.read_times(upcoming.batch):
                self.live.begin_turn()
                return None
            unread.advance(upcoming.stream_offset, upcoming.batch)
        elif self.caught_up:
            unread.release()
        if not unread.reports:
            return item
        self._is_unread_item = True
        self._joined = []
        self._merged = []
        push = partial(
            self._push_all, unread.reports, self._graph.input_time(upcoming.batch) if upcoming else 0
        )
        return WorkItem([], action=push, needs_checkpoint=False)

    async def _next_item(self) -> WorkItem | None:
        self._joined = []
        self._merged = []
        self.is_holding = False
        dead = self._graph.dead
        self._record_start()
        if (letter := next(dead.redriven(), None)) is not None and (
            event := dead.event_of(letter)
        ) is not None:
            description = dead.description_of(letter)
            self._redriven = _Redriven(letter, event, description, self._graph.task.late_events())
            return self._revision_item(event) or self._redriven_item(
                letter, converted_item(event, description)
            )
        if dead.is_full:
            await asyncio.sleep(FULL_S)
            return None
        is_new = not self._batches
        if is_new and not self.live.turn:
            if (item := self._item_between_batches()) is not None:
                return item
            await (self._poll_until_live() if self._graph.spec.live_inputs else self._poll())
        if self.live.turn:
            self._is_live = True
            return self.live.items[0]
        if self._batches and self._batches[0].items is None:
            await self._decode(self._batches[0])
        self._record_start()
        if self._graph.repairs.expects_jitter and self._may_merge and self._is_plain(0):
            return await self._merged_item()
        if is_new and self._may_read_ahead():
            await self._read_ahead()
        if self._batches and (items := self._batches[0].items):
            return self._joined_item() or items[0]
        self._expire_skip_rules()
        return None

    def _expire_skip_rules(self) -> None:
        graph = self._graph
        if (
            graph.commands.skip_rules
            and graph.replay.rewind is None
            and self._log.reachable
            and self.caught_up
        ):
            graph.commands.expire_skip_rules(self._clock.physical.now()[0])

    def _revision_item(self, event: Event[Any]) -> WorkItem | None:
        """Return the work item of a redriven event, if that is a correction for a pipeline."""
        if not event.is_correction or self._graph.spec.kind != "pipeline":
            return None
        return WorkItem(
            [], action=partial(self._graph.take_revisions, self._routes.given(event.route), [event])
        )

    def _may_read_ahead(self) -> bool:
        """Return whether the next batch has arrived, and may join the others."""
        batches = self._batches
        if not (batches and self._has_arrived) or len(batches) == BATCHES_MAX:
            return False
        if not (batches[-1].plain_events or batches[-1].plain_report):
            return False
        graph = self._graph
        first = batches[0].batch
        last = batches[-1].batch
        span_ns = graph.input_time(last) - graph.input_time(first)
        is_small = last.count * len(batches) < EVENTS_MAX and span_ns < SPAN_NS
        return is_small and graph.spec.is_replayable and not graph.replay.is_active

    async def _read_ahead(self) -> None:
        """A batch that has to wait or fails must not delay those before it, so it is tried again later."""
        batches = self._batches
        with contextlib.suppress(TimeoutError, MeshfoldError):
            async with asyncio.timeout(STEP_S):
                while self._may_read_ahead():
                    if not self._take_arrived():
                        await self._poll()
                    if batches[-1].items is None:
                        await self._decode(batches[-1])

    def _joined_item(self) -> WorkItem | None:
        """Return the events of the first batches, if several have only valid events of the same input.

        Progress reports may lie between them.
        """
        if len(self._batches) == 1 or not self._batches[0].plain_events:
            return None
        given = self._routes.given
        route = given(self._batches[0].batch.route)
        events: list[Event[Any]] = []
        reports: list[tuple[int, Callable[[], None]]] = []
        for current in self._batches:
            if (own := current.plain_events) and given(current.batch.route) is route:
                self._joined.append(current)
                events += own
            elif push := current.plain_report:
                reports.append((len(events), push))
            else:
                break
        self._joined_reports = reports
        return WorkItem(events)

    @property
    def _may_merge(self) -> bool:
        """Whether it may take batches in another order than that of the store."""
        return False

    def _is_plain(self, place: int) -> bool:
        """Return whether a batch has only valid events of a stream, or a progress report."""
        if not self._batches or not ((current := self._batches[place]).plain_events or current.plain_report):
            return False
        return self._routes.given(current.batch.route) not in self._graph.spec.table_inputs

    async def _merged_item(self) -> WorkItem | None:
        """Return the events that are due in the order of their times, or wait for one more batch."""
        batches = self._batches
        now_s = asyncio.get_running_loop().time()
        for current in takewhile(lambda own: own.read_s is None, reversed(batches)):
            current.read_s = now_s
            if current.items is None:
                await self._decode(current)
                return None
        newest_ns = self._graph.input_time(batches[-1].batch)

        def waited_s(current: CurrentBatch) -> float:
            stored_s = (newest_ns - self._graph.input_time(current.batch)) / 1e9
            return max(now_s - (current.read_s or 0), stored_s)

        is_full = len(batches) >= HELD_BATCHES_MAX or len(batches) * batches[-1].batch.count > 64 * EVENTS_MAX
        is_open = self._is_plain(-1)
        if is_open and not is_full and waited_s(batches[0]) < HELD_S_MAX - 1e-6:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HELD_S_MAX - (now_s - (batches[0].read_s or 0))):
                    await self._poll()
            self.is_holding = not self._has_arrived
            return None
        plain = list(batches)[: None if is_open else -1]
        due = sum(1 for _ in takewhile(lambda own: waited_s(own) >= HELD_S_MIN, plain))
        units = merged(plain, max(due, len(plain) // 2 * is_full, 1) if is_open else len(plain), EVENTS_MAX)
        return self._item_of(units)

    def _item_of(self, units: list[tuple[CurrentBatch, Event[Any] | None]]) -> WorkItem:
        """Return the first events that are of one input, with the reports among them."""
        events: list[Event[Any]] = []
        reports: list[tuple[int, Callable[[], None]]] = []
        route = None
        for current, event in units:
            if event is not None:
                if (own := self._routes.given(current.batch.route)) is not (route := route or own):
                    break
                events.append(event)
            elif (push := current.plain_report) is not None:
                reports.append((len(events), push))
            self._merged.append(current)
        self._joined_reports = reports
        if events:
            return WorkItem(events)
        self._merged = []
        assert self._batches[0].items
        return self._batches[0].items[0]

    def _record_start(self) -> None:
        if self._is_new and not self.is_seeking:
            self._is_new = False
            start = self._graph.spec.start
            if start is not None and start.position.kind in ("last", "seq"):
                self._graph.head.start = self.offset().encode()

    def is_replayed(self, rewind: Rewind) -> bool:
        """Return whether no stored event is left for a rewind."""
        if any(self._graph.dead.redriven()) or self._tables.is_loading:
            return False
        if self._batches or self.is_seeking:
            return False
        read = self.reader.offset
        # Entries can have the same time.
        end = max(rewind.passed.furthest, ((rewind.passed.since_ns or 0) - 1, 0))
        return self.caught_up or (
            read.furthest >= end
            and not rewind.has_unread_reports(read)
            and not rewind.unread(read, self._graph.rebuild.replayed_inputs)
        )

    def _selected(self, current: CurrentBatch, decoded: DecodedBatch) -> DecodedBatch:
        """Return a batch without the events that a rewind or a seek leaves out, and queue a seek's gap."""
        batch = current.batch
        graph = self._graph
        rewind = graph.replay.rewind
        if not (rewind or graph.replay.backfill or graph.commands.skip_rules or graph.head.marks.recomputed):
            return decoded
        events = [event for item in decoded.items for event in item.events]
        if rewind is None:
            omitted, count = skipped_numbers(graph.commands.skip_rules, batch, events)
            graph.counters[SKIPPED_BY_TIME] += count
            if count and graph.spec.reads_progress:
                times_ns = [event.time for event in events if event.seq in omitted]
                current.items = [self._skipped_item(batch, times_ns)]
            graph.head.marks.add_inputs(events)
        else:
            omitted = self._not_passed(rewind, batch)
            if len(graph.dead):
                omitted.update(self._staying_letters(current, events))
        return decoded._replace(items=without_events(decoded.items, omitted)) if omitted else decoded

    def _staying_letters(self, current: CurrentBatch, events: list[Event[Any]]) -> Iterator[int]:
        """Yield the numbers of the events that stay dead letters in a rewind."""
        graph = self._graph
        rewound = graph.replay.rewound
        by_id = {event.id: event for event in events}
        for letter in graph.dead.find(list(by_id)):
            event = by_id[letter.id]
            if rewound is None or not rewound.has(key_text(event), event.time):
                # Its result would not be published.
                yield event.seq
            elif graph.dead.is_current(letter):
                # It has failed in an earlier pass, and may have crashed the process.
                gap = WorkItem([], action=partial(graph.push_gap, event))
                current.items = [*(current.items or ()), gap]
                yield event.seq

    def _not_passed(self, rewind: Rewind, batch: Batch) -> set[int]:
        return uncovered(rewind.passed, batch)

    def _redriven_item(self, letter: DeadLetterRecord, item: WorkItem) -> WorkItem:
        return item

    def _item_between_batches(self) -> WorkItem | None:
        return None

    def start(self, scope: Scope) -> None:
        """Start the background work, which ends with the scope."""
        return

    async def _poll_until_live(self) -> None:
        """Poll until there is a live work item, and begin their turn.

        A poll that need not wait is not interrupted.
        """
        loop = asyncio.get_running_loop()

        def interrupt() -> None:
            self.live.on_arrival = int
            if not timeout.expired():
                timeout.reschedule(loop.time())

        try:
            async with asyncio.timeout(0 if self.live.items else None) as timeout:
                self.live.on_arrival = interrupt
                await self._poll()
        except TimeoutError:
            return
        finally:
            self.live.on_arrival = int
            self.live.begin_turn()

    def _begin(self, current: CurrentBatch, decoded: DecodedBatch) -> None:
        """Account for a batch, and queue its work items."""
        batch = current.batch
        graph = self._graph
        route = self._routes.given(batch.route)
        items = self._selected(current, decoded).items
        items = current_items(graph.spec, route, items, self._superseded_ns(batch))
        if graph.spec.kind == "pipeline":
            self.revisions.end_backlog(batch.stored_ns)
            items = [own for item in items for own in self.revisions.items(route, item)]
        events = 0
        usable = 0
        for item in items:
            events += len(item.events)
            usable += 0 if item.unusable else len(item.events)
        if not decoded.is_refused:
            unusable = events - usable if events > usable and self._counts_unusable(route) else 0
            self._account(self._accounts[route], batch, usable, unusable)
        elif self._counts_unusable(route):
            graph.counters["refused"] += batch.count
        if decoded.error:
            events = batch.count - batch.seen
            if not graph.dead.add_undecodable(batch, decoded.error, is_shared=self._is_shared(route)):
                self._count_invalid(batch, events, was_delivered=False)
        for item in items:
            graph.dead.remove_those_of(item.events)
        size_bytes = len(batch.meta) + len(batch.payload or b"")
        current.size_bytes = 1 + size_bytes * events // max(1, batch.count - batch.seen)
        if decoded.error and graph.spec.reads_progress:
            report = Report().gap(Gap("dead_letter", None, graph.input_time(batch))).encode()
            self._push_all([RouteReport(batch.route, batch.producer, report)])
        current.items = [*(current.items or ()), *items]
        if not current.items:
            self._finish(current)

    def count_skipped(self, count: int) -> None:
        """Count invalid events of the last work item that get no dead letter."""
        self._count_invalid(self._batches[0].batch if self._batches else None, count, was_delivered=True)

    def _count_invalid(self, batch: Batch | None, count: int, *, was_delivered: bool) -> None:
        self._graph.counters["invalid"] += count
        if batch is not None and self._counts_unusable(batch.route):
            account = self._accounts[self._routes.given(batch.route)].of(batch)
            if was_delivered:
                account.withdraw_delivered(count)
            account.drop("schema", count)

    def done(self, count: int) -> None:
        """Record that `count` units of the last work item are done."""
        if (redriven := self._redriven) is not None:
            if self._graph.task.late_events() > redriven.late_before and not self._graph.repairs.covers_all:
                self._graph.task.add_dead_letter(redriven.event, redriven.description, TOO_LATE)
            self._graph.dead.remove([redriven.letter])
            if not self._graph.dead.find([redriven.event.id]):
                self._graph.end_redrive(redriven.event)
        elif self._is_gap_item:
            self._graph.rebuild.pushed()
        elif self._is_unread_item:
            self._unread.pushed()
        elif self._is_live:
            self.live.done(count)
        elif self._batches:
            (self._advance_merged if self._merged else self._advance)(count)
        else:
            self._done_between_batches()
            self.live.begin_turn()

    def _done_between_batches(self) -> None:
        return

    def _advance_merged(self, count: int) -> None:
        taken = Counter[CurrentBatch]()
        for current in self._merged:
            if not count:
                break
            taken[current] += 1
            count -= bool(current.plain_events)
        for current, size in taken.items():
            assert current.items
            if size < (item := current.items[0]).size:
                current.items[0] = replace(item, events=item.events[size:])
            else:
                self._finish(current)

    def _advance(self, count: int) -> None:
        while count:
            current = self._batches[0]
            items = current.items
            assert items
            if self._joined and items[0].action is not None:
                # The step has delivered this report before its next event.
                self._finish(current)
                continue
            if count < (size := items[0].size):
                items[0] = replace(items[0], events=items[0].events[count:])
                return
            count -= size
            del items[0]
            if not items:
                self._finish(current)

    def _finish(self, current: CurrentBatch) -> None:
        self._batches.remove(current)
        self._unread.record(current.batch)
        self.done_bytes += current.size_bytes

    def _account(self, accounts: Accounts, batch: Batch, usable: int, unusable: int) -> None:
        """Count the events of a batch, and what is missing before it."""
        account = accounts.of(batch)
        if batch.findings.missed:
            account.drop(batch.findings.loss_reason, batch.findings.missed)
        if unreadable := self.reader.unreadable - self._unreadable:
            account.drop("epoch_unknown", unreadable)
            self._unreadable += unreadable
        if usable and (
            batch.findings.is_out_of_order or (batch.is_refilled and self._graph.spec.ordered_inputs)
        ):
            self._graph.counters["reordered"] += usable
        if batch.findings.recovered or batch.findings.resent:
            self._graph.counters["recovered"] += batch.findings.recovered + batch.findings.resent
            accounts.recover(batch)
        # An unusable event leaves `delivered` when it gets its dead letter, or is skipped.
        account.offered += usable + unusable
        account.delivered += usable + unusable
        accounts.rate.record(self._clock.mono_ns(), usable, None)

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""
        for accounts in self._accounts.values():
            accounts.ended(tag, incarnation, clean=clean)

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting of each input."""
        now_ns = self._clock.mono_ns()
        lag = self.reader.lag()
        name = self._graph.spec.name.text
        return [
            row
            for route, accounts in self._accounts.items()
            for row in accounts.rows(reader, now_ns, lag, name, self.reader.unseen(route))
        ]

    @property
    def has_moved(self) -> bool:
        """Whether its offset has changed without a work item."""
        return False

    @property
    def needs_checkpoint(self) -> bool:
        """Whether such a change should be saved now."""
        return False

    def parts(self, saved: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return its parts of the checkpoint that follows one with these parts."""
        return {}

    def committed(self, offset: ReaderOffset | None) -> None:
        """Record that a checkpoint with a `found_offset` is stored."""
        return

    async def aclose(self) -> None:
        """Stop reading. Idempotent."""
        self._unread.close()
        await self._tables.aclose()
        await self.reader.close()
