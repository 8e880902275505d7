"""`DifferenceLists`: compares the results of a task with their input, by repairs that publish nothing.

A list is made beside the live graph, from the newest results backwards, and its client fetches it in pages.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach
from meshfold_mesh.consumers.pipelines.corrections.difference import Change, has_same_value, is_partial
from meshfold_mesh.consumers.pipelines.corrections.repair import RepairOutcome, RepairPlan, repair
from meshfold_mesh.consumers.pipelines.corrections.repairs import EVENTS_PER_REPAIR
from meshfold_mesh.consumers.pipelines.operators_task import OperatorsTask
from meshfold_mesh.consumers.pipelines.rebuild.rewind import rewound_range
from meshfold_mesh.consumers.pipelines.running.checkpoint_store import CheckpointStore
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import ALL_KEYS, FinalTimes, Range
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.protocol.closed_periods import DIFFERENCES_MAX, Difference, DifferencePage, ListDifferences
from meshfold_native import final_times

__all__ = ("DifferenceLists",)

#: The lists that a task keeps. A further one ends the oldest.
LISTS_MAX: Final = 2
#: The limits for a list, for a page, and for the values of one difference, which are about as large in JSON.
LIST_BYTES: Final = 16 * 1024 * 1024
PAGE_BYTES: Final = 96 * 1024
VALUES_BYTES: Final = 16 * 1024
ROW_BYTES: Final = 320
#: Seconds that a response waits for its list.
WAIT_S: Final = 5.0
#: The result time that the first repair covers, and by how much the next one may be longer.
FIRST_SPAN_NS: Final = 3600 * 10**9
GROWTH_MAX: Final = 4
#: The same after one that has found nothing before the first result, from where it is decades to 1970.
EMPTY_GROWTH: Final = 1024


class _Snapshot(NamedTuple):
    store: CheckpointStore
    #: for each output that can be recomputed
    outputs: dict[Route[Any], tuple[Reach, FinalTimes]]


class _List(NamedTuple):
    #: each with its size
    rows: list[tuple[Difference, int]]
    summary: DifferencePage


class DifferenceLists:
    """The lists of one run.

    :param commit: takes a checkpoint, which calls `capture`
    """

    def __init__(
        self,
        context: RunContext,
        state: TaskGraph,
        checkpoints: Checkpoints,
        commit: Callable[[], Awaitable[None]],
    ) -> None:
        self._context = context
        self._state = state
        self._checkpoints = checkpoints
        self._commit = commit
        self._lists: dict[str, asyncio.Task[_List | MeshfoldError]] = {}
        self._waiting: list[asyncio.Future[_Snapshot]] = []

    def close(self) -> None:
        """End the lists."""
        for job in self._lists.values():
            job.cancel()

    @property
    def is_due(self) -> bool:
        """Whether a list waits for a checkpoint, and that would have all results of the input so far."""
        task = self._state.task
        return bool(self._waiting) and task.is_idle() and not task.is_paused()

    def capture(self, offset: ReaderOffset) -> None:
        """Let the lists that are waiting begin, as of the checkpoint that is being captured."""
        state = self._state
        task = state.task
        if not (self.is_due and isinstance(task, OperatorsTask)):
            return
        inputs = (*task.wiring.inputs, *task.wiring.live_inputs)
        snapshot = _Snapshot(CheckpointStore(self._context, state, offset, 0), {})
        for route in task.wiring.reported_outputs:
            reach = Reach(state.graph, inputs, route, has_side_effects=task.has_side_effects)
            if reach.outcome == "recomputed":
                snapshot.outputs[route] = reach, FinalTimes(*final_times(state.graph, route, ALL_KEYS))
        while self._waiting:
            if not (waiter := self._waiting.pop()).cancelled():
                waiter.set_result(snapshot)

    async def page(self, asked: ListDifferences) -> DifferencePage:
        """See `TaskRunner.differences`."""
        if self._state.replay.is_active:
            fix = "wait until `meshfold consumer ls` shows no lag"
            raise WiringError(f"{asked.name} is replaying its input", fix=fix, item=asked.name)
        if asked.request not in self._lists and not asked.offset:
            if len(self._lists) >= LISTS_MAX:
                self._lists.pop(next(iter(self._lists))).cancel()
            self._lists[asked.request] = self._context.scope.isolate("listing differences", self._make(asked))
        if (job := self._lists.get(asked.request)) is not None:
            await asyncio.wait([job], timeout=WAIT_S)
        if job is None or job.cancelled():
            what = f"{asked.name} has restarted, or has begun other lists of differences"
            raise WiringError(what, fix="repeat the command", item=asked.name)
        if not job.done():
            return DifferencePage()
        if isinstance(made := job.result(), MeshfoldError):
            raise made
        rows: list[Difference] = []
        room_bytes = PAGE_BYTES
        for row, size_bytes in made.rows[asked.offset :]:
            if room_bytes <= 0:
                return DifferencePage(rows)
            rows.append(row)
            room_bytes -= size_bytes
        self._lists.pop(asked.request, None)
        return replace(made.summary, differences=rows)

    async def _make(self, asked: ListDifferences) -> _List | MeshfoldError:
        try:
            return await self._compare(asked)
        except MeshfoldError as error:
            return error

    async def _snapshot(self) -> _Snapshot:
        self._waiting.append(captured := asyncio.Future[_Snapshot]())
        await self._commit()
        # If the task was busy, its runner takes a checkpoint when the list `is_due`.
        snapshot = await captured
        # The outputs of a checkpoint are released before the next one is taken.
        await self._commit()
        await self._checkpoints.wait_until_stored()
        return snapshot

    async def _compare(self, asked: ListDifferences) -> _List:
        state = self._state
        assert isinstance(state.task, OperatorsTask)
        wiring = state.task.wiring
        state.start_repairs()
        past = state.repairs.past
        closed_ns = max(0, state.repairs.closed_ns)
        first_ns = max(asked.since_ns, past.start_ns)
        end_ns = closed_ns if asked.until_ns is None else min(closed_ns, asked.until_ns)
        keys = ALL_KEYS
        newest_ns = max(state.head.marks.newest.values(), default=0)
        if asked.rewind is not None:
            keys, first_ns, last_ns = rewound_range(asked.since_ns, asked.rewind)
            end_ns = min(last_ns, max(newest_ns, self._context.me.clock.physical.now()[0])) + 1
        made = _List([], DifferencePage(is_last=True, closed_ns=closed_ns))
        if end_ns <= first_ns or not wiring.inputs:
            return made
        store, outputs = await self._snapshot()
        others = [route.text for route in wiring.outputs if route not in outputs]
        summary = replace(made.summary, unchecked_routes=others)
        span_ns = FIRST_SPAN_NS
        room_bytes = LIST_BYTES
        while first_ns < end_ns:
            since_ns = max(first_ns, end_ns - span_ns)
            if asked.rewind is not None and since_ns <= newest_ns < end_ns - 1:
                # The time after the last result says nothing about how dense they are.
                since_ns = newest_ns + 1
                span_ns = FIRST_SPAN_NS // GROWTH_MAX
            if since_ns < (oldest_ns := past.oldest_ns()) < end_ns:
                # Nothing from before the first result can have expired.
                since_ns = oldest_ns
            results = Range(keys, since_ns, end_ns - 1)
            changes: list[Change] = []
            events = lookback_ns = 0
            for route, (reach, final) in outputs.items():
                plan = RepairPlan(wiring, route, reach, [results], results, results.until_ns, final)
                plan = plan if asked.rewind is None else plan._replace(rewound=past)
                outcome = await repair(plan, store.for_comparison(results.until_ns, is_listing=True))
                changes += _differences(outcome, past.producer)
                summary = replace(summary, unchecked=summary.unchecked + len(outcome.unknown))
                events += outcome.events
                lookback_ns = max(lookback_ns, outcome.lookback_ns)
            for change in sorted(changes, key=lambda own: -own.event.time):
                if room_bytes <= 0 or len(made.rows) == DIFFERENCES_MAX:
                    return made._replace(summary=replace(summary, cut_ns=change.event.time))
                made.rows.append(_row(change, past.kept_ns))
                room_bytes -= made.rows[-1][1]
            growth = min(GROWTH_MAX, EVENTS_PER_REPAIR / max(1, events))
            if not events and end_ns <= oldest_ns:
                growth = EMPTY_GROWTH
            span_ns = max(10**9, lookback_ns, int(span_ns * growth))
            end_ns = since_ns
        return made._replace(summary=summary)


def _differences(outcome: RepairOutcome, producer: bytes) -> Iterator[Change]:
    """Yield the changes to the values of final results.

    Another producer's result without a recomputed one may belong to another partition or consumer.
    """
    for change in outcome.changes:
        stored = change.stored
        if stored is None or stored.withdrawn:
            yield Change("addition", change.event)
        elif not stored.provisional and (
            stored.producer == producer
            if change.kind == "withdrawal"
            else not has_same_value(stored, change.event)
        ):
            yield change


def _row(change: Change, kept_ns: int) -> tuple[Difference, int]:
    event = change.event
    recomputed = None if change.kind == "withdrawal" else event
    size_bytes = sum(own.payload_size for own in (change.stored, recomputed) if own is not None)
    fits = size_bytes <= VALUES_BYTES

    def plain(own: Event[Any] | None) -> object:
        return own.route.schema.plain(own.value) if own is not None and fits else None

    row = Difference(
        event.route.text,
        event.device,
        event.key,
        event.time,
        event.window_start,
        event.window_end,
        is_stored=change.stored is not None,
        is_recomputed=recomputed is not None,
        stored=plain(change.stored),
        recomputed=plain(recomputed),
        omitted="" if fits else "size",
        is_partial=recomputed is not None and is_partial(recomputed),
        is_of_earlier_version=event.time < kept_ns,
    )
    return row, ROW_BYTES + len(f"{row.route}{row.device}{row.key}") + size_bytes * fits
