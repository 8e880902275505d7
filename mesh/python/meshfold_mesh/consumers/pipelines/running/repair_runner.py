"""`RepairRunner`: runs the repairs of a task beside its live graph, within a share of its time."""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_mesh.base.producer_keys import producer_key
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.gap_records import Uncorrected
from meshfold_mesh.consumers.pipelines.corrections.difference import Change
from meshfold_mesh.consumers.pipelines.corrections.erasure import add_erasures
from meshfold_mesh.consumers.pipelines.corrections.repair import RepairOutcome, RepairPlan, repair
from meshfold_mesh.consumers.pipelines.corrections.repairs import RETRIES_NS
from meshfold_mesh.consumers.pipelines.running.checkpoint_store import CheckpointStore
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import ALL_KEYS, LAST_NS, Range, joined_key, key_text
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.durable import ReaderOffset
from meshfold_native import Gap

__all__ = ("RepairRunner",)

_log = get_logger("meshfold.mesh")

#: Repairs get at most this share of the time, and those of a rewind the second.
SHARE: Final = 0.2
REWIND_SHARE: Final = 0.5
#: The longest pause in seconds while no new event waits. A repair may have spent its own time waiting.
IDLE_PAUSE_S: Final = 10.0
#: Seconds between two checks of the ranges that are open, and before a repair that has failed is repeated.
CHECK_S: Final = 1.0
RETRY_S: Final = 5.0


class RepairRunner:
    """The repairs of one run.

    :param between_steps: the lock under which the task may be changed
    :param wake: has the runner of the task ask for `due_s`
    :param has_backlog: see `InputRevisions.has_backlog`
    :param is_caught_up: returns whether the task has read all its input
    """

    def __init__(
        self,
        context: RunContext,
        state: TaskGraph,
        checkpoints: Checkpoints,
        between_steps: asyncio.Lock,
        wake: Callable[[], object],
        has_backlog: Callable[[], bool],
        is_caught_up: Callable[[], bool],
    ) -> None:
        self._context = context
        self._state = state
        self._repairs = state.repairs
        self._checkpoints = checkpoints
        self._between_steps = between_steps
        self._wake = wake
        self._has_backlog = has_backlog
        self._is_caught_up = is_caught_up
        self._now = context.scope.loop.time
        #: the repair that the last capture has begun, and those whose checkpoint is stored
        self._begun: tuple[RepairPlan, CheckpointStore] | None = None
        self._ready = asyncio.Queue[tuple[RepairPlan, CheckpointStore]]()
        #: by the clock of the event loop: no repair begins before that, and no check of the open ranges
        self._free_s = 0.0
        self._check_s = 0.0
        #: the same as `_free_s`, while the task has caught up
        self._idle_free_s = 0.0
        #: whether the graph has had input since that check
        self.has_news = True
        self._error = ""
        #: whether the voters have said if a period was closed while the task did not run
        self.knows_closed_time = False

    @property
    def _is_local(self) -> bool:
        spec = self._state.spec
        return all(route.local for route in (*spec.inputs, *spec.reported_outputs))

    @property
    def _is_replaying(self) -> bool:
        return self._state.replay.is_active or self._has_backlog()

    @property
    def is_prompt(self) -> bool:
        """Whether a repair could begin now, and would find the store."""
        is_online = self._is_local or (self.knows_closed_time and self._context.log.policy_sync.hears_voters)
        return is_online and not (self._is_replaying or self._error)

    def check(self) -> float | None:
        """Find what is due, between steps. Return the seconds after which to call it again, if at all."""
        repairs = self._repairs
        self._state.start_repairs()
        repairs.collect()
        if not (self.has_news and repairs.invalid and repairs.has_open_ranges):
            return None
        if (wait_s := self._check_s - self._now()) > 0:
            return wait_s
        self.has_news = False
        self._check_s = self._now() + CHECK_S
        repairs.close_windows()
        return None

    @property
    def due_s(self) -> float:
        """The seconds after which a checkpoint is needed, or infinity."""
        if not self._repairs.invalid or self._is_replaying or not (self.knows_closed_time or self._is_local):
            return math.inf
        due_s = self._repairs.due_s
        free_s = min(self._free_s, self._idle_free_s) if self._is_caught_up() else self._free_s
        return due_s if self._repairs.invalid.taken else max(due_s, free_s - self._now())

    def begin(self, offset: ReaderOffset | None) -> None:
        """Begin a repair if one is due, as of the checkpoint that is being captured."""
        state = self._state
        if offset is None or self.due_s > 0 or self._repairs.invalid.taken:
            return
        if not state.task.is_idle() or state.task.is_paused():
            # Some results of the input so far are still to come.
            self._free_s = self._idle_free_s = self._now() + CHECK_S / 10
        elif (plan := self._repairs.begin(state.commands.gaps.doubtful())) is not None:
            store = CheckpointStore(self._context, state, offset, plan.results.until_ns)
            self._begun = plan, store
            if plan.rewound is not None:
                self._begun = (
                    plan._replace(doubtful=[*plan.doubtful, *self._lacking_rows()]),
                    store.for_rewind(),
                )

    def _lacking_rows(self) -> list[Range]:
        """Return the results that may lack a row of a table. The store does not show an accepted loss."""
        tables = self._state.spec.table_inputs
        since_ns = self._state.commands.gaps.lost_since_ns(
            lambda text: any(table.addr.covers(Address.parse(text)) for table in tables)
        )
        return [] if since_ns is None else [Range(ALL_KEYS, since_ns, LAST_NS)]

    def released(self) -> None:
        """Record that the outputs of that checkpoint are on their way."""
        if self._begun is not None:
            self._ready.put_nowait(self._begun)
            self._begun = None

    async def run(self) -> None:
        """Run each repair that has begun. This never returns."""
        while True:
            await self._run(*await self._ready.get())
            self._wake()

    async def _run(self, plan: RepairPlan, store: CheckpointStore) -> None:
        try:
            await self._checkpoints.wait_until_stored()
            began_s = self._now()
            outcome = await repair(plan, store)
            if plan.is_erasure:
                await add_erasures(plan, store, outcome)
        except MeshfoldError as error:
            self._failed(error)
        else:
            self._error = ""
            share = SHARE if plan.rewound is None else REWIND_SHARE
            self._free_s = self._now() + (self._now() - began_s) * (1 / share - 1)
            self._idle_free_s = self._now() + IDLE_PAUSE_S
            async with self._between_steps:
                if self._repairs.invalid.taken:
                    self._end(plan, outcome)
                    if outcome.is_complete and len(self._state.spec.outputs) == 1:
                        self._fill(store, plan)

    def _failed(self, error: MeshfoldError) -> None:
        if error.what != self._error:
            _log.warning("%s cannot correct its results yet: %s", self._state.spec.name.text, error.what)
        self._error = error.what
        self._repairs.give_up(int(RETRY_S * 10**9))

    def _end(self, plan: RepairPlan, outcome: RepairOutcome) -> None:
        state = self._state
        is_closed = self._repairs.past.closed_ns > max(plan.closed_ns, plan.results.since_ns)
        if is_closed and plan.rewound is None:
            # Its period was closed meanwhile.
            self._repairs.give_up(0)
            return
        if not self._repairs.restore(plan, outcome):
            return
        is_last = not outcome.may_return or self._repairs.invalid.taken[0].attempts > len(RETRIES_NS)
        for event, reason in outcome.failures:
            state.task.add_dead_letter(event, event.route.schema.description, reason)
            state.push_gap(event)
        if plan.reach.outcome == "recomputed":
            wrong: dict[Uncorrected, list[Change]] = {
                "closed": outcome.closed,
                "redeployed": outcome.kept,
                "kept": outcome.unknown * is_last,
            }
            for cause, changes in wrong.items():
                state.recorder.add_uncorrected(cause, plan.output, changes)
        state.recorder.report(plan.output, outcome.gaps)
        self._repairs.end(plan, outcome)

    def _fill(self, store: CheckpointStore, plan: RepairPlan) -> None:
        """End the gaps of the events whose rows have arrived since."""
        state = self._state

        def is_checked(first: Range) -> bool:
            since_ns = plan.reach.affected(first).since_ns
            # A record names only a device. One that has events without a key is taken to have no others.
            return any(
                own.keys.has(joined_key(first.keys.device, None)) and own.since_ns <= since_ns
                for own in plan.ranges
            )

        state.commands.gaps.end_dropped(min(store.read_until_ns, plan.results.until_ns), is_checked)
        for event in store.dropped:
            key = key_text(event)
            gap = Gap("dropped", event.time, event.time, scope="key", key=key)
            has_gap = state.commands.gaps.has(producer_key(event.route.tag, event.producer), gap.id)
            if has_gap and any(own.keys.has(key) for own in plan.ranges):
                state.push_gap(event, cause="dropped", is_filled=True)

    def gauges(self) -> dict[str, int]:
        """Return its values for `status` and the metrics."""
        if not self._repairs.has_started:
            return {}
        now_ns = self._context.me.clock.physical.now()[0]
        pending = sum(own.state != "open" for own in self._repairs.invalid)
        waited_s = max(0, now_ns - (self._repairs.waiting_since_ns() or now_ns)) // 10**9
        return {"repairs_pending": pending, "repair_wait_seconds": waited_s}
