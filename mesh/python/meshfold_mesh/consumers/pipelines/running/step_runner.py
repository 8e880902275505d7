"""`StepRunner`: gives a task its events in the steps that `StepPlanner` plans."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_mesh.consumers.fair_scheduler import FairScheduler
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import TaskInputs
from meshfold_mesh.consumers.pipelines.steps.step_planner import SLOW_S, TRIES_MAX, StepPlanner
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.call_threads import CallThreads
from meshfold_mesh.delivery.waits import record_waits
from meshfold_mesh.telemetry import Recorder

__all__ = ("StepRunner",)


#: Seconds after which a function that has not returned is reported as a problem.
HANGS_S: Final = 30.0
#: The shortest sleep, in seconds.
SLEEP_S_MIN: Final = 0.001


class StepRunner:
    """Runs the steps of one run.

    :param last_error: why the last probe has failed, if this node knows
    """

    def __init__(
        self,
        scope: Scope,
        scheduler: FairScheduler,
        graph: TaskGraph,
        inputs: TaskInputs,
        last_error: str,
        recorder: Recorder,
    ) -> None:
        #: held while a step runs
        self.between_steps = asyncio.Lock()
        #: set it when the task may have work that needs no input
        self.has_news = asyncio.Event()
        #: Whether the runner accepts no more events, because the task has to be recreated.
        self.has_stopped = False
        #: whether the last step was announced
        self.is_probing = False
        #: the events of all its steps
        self.taken = 0
        #: the duration of its slowest step
        self.longest_s = 0.0
        #: the first event of the step with functions that is being announced or is running
        self._current: Event[Any] | None = None
        self._is_in_step = False
        self._scope = scope
        self._scheduler = scheduler
        self._graph = graph
        self._inputs = inputs
        self._last_error = last_error
        self._recorder = recorder
        #: the id of the last event whose waits were recorded, which a retry must not repeat
        self._waited = ""
        self._planner = StepPlanner(graph.head.probe)

    @property
    def was_slow(self) -> bool:
        """Whether a step may have cost the run its lease: it has taken long, or has not ended."""
        return self._is_in_step or self.longest_s > SLOW_S

    def running(self) -> list[str]:
        """Describe the application code that is running."""
        name = self._graph.spec.name.text
        if self._current is not None:
            return [f"a function of {name} with the event {self._current.id}"]
        if self.between_steps.locked():
            return [f"a step of {name}"]
        return [f"the actor {actor} of {name}" for actor in self._graph.task.running_actors()]

    def stop(self) -> None:
        """Take no more events."""
        self.has_stopped = True

    def caught_up(self) -> None:
        """Record that no event waits."""
        self._planner.caught_up()
        self._graph.task.caught_up()
        # A partition does not learn of the input that the broker filters out, so it may never read anything.
        partitioner = self._graph.spec.partitioner
        may_have_input = self._graph.head.stored_ns or (partitioner is not None and partitioner.filtered)
        if may_have_input and (progress := self._graph.task.progress) is not None:
            progress.caught_up()
        self._graph.head.probe = None
        self.is_probing = False

    async def work_on(self, item: WorkItem, commit: Callable[[], Awaitable[None]], events_max: int) -> bool:
        """Process a work item, or its first part.

        Return whether the step was announced in a commit. It raises the errors of `commit`.
        """
        if self._graph.results.repeats is not None:
            await self._graph.results.repeats.prepare(item.events)
        if self.has_stopped:
            return False
        if paused_s := self._graph.paused_s:
            # A command may change the next work item in the meantime, so the caller has to fetch it again.
            await asyncio.sleep(max(paused_s, SLEEP_S_MIN))
        elif item.action is not None:
            await self._in_loop(partial(self._act, item.action))
        elif item.unusable:
            events = item.events[: self._graph.dead.room_for(item.events)]
            await self._in_loop(partial(self._dead_letter, replace(item, events=events)))
        elif self._graph.task.calls_functions:
            self._current = item.events[0]
            try:
                return await self._step(item.events[:events_max], commit)
            finally:
                self._current = None
        else:
            await self._in_loop(partial(self._take_in_loop, item.events[:events_max]))
        return False

    async def run_actors(self, changed: Callable[[], object]) -> None:
        """Let the task do what needs no input, until cancelled.

        :param changed: called when the task has changed
        """
        task = self._graph.task
        loop = self._scope.loop
        is_slow = False
        while True:
            await self.has_news.wait()
            self.has_news.clear()
            if not self.has_stopped and task.has_work() and not self._graph.outputs.is_full:
                begun_s = loop.time()
                await (self._work_in_thread() if is_slow else self._in_loop(self._work))
                is_slow = loop.time() - begun_s > SLOW_S
                self.has_news.set()
                changed()
            elif task.has_workers:
                changed()
            await asyncio.sleep(0)

    def _work(self) -> None:
        self._graph.advance()
        self._graph.set_input_time(0)
        self._graph.task.work()

    async def _work_in_thread(self) -> None:
        async with self.between_steps:
            if not self.has_stopped:
                await self._in_thread(self._work)

    async def _in_thread[T](self, step: Callable[[], T]) -> T:
        """Run a step in a thread that does not keep the process alive if a function never returns."""
        with contextlib.closing(CallThreads(self._graph.spec.name.text, lambda _: step())) as threads:
            return cast("T", await threads.call(None))

    async def _in_loop(self, step: Callable[[], object]) -> None:
        async with self.between_steps:
            if not self.has_stopped:
                await self._scheduler.run(step)

    def _act(self, action: Callable[[], None]) -> None:
        self._graph.advance()
        self._graph.set_input_time(self._inputs.stored_ns)
        if self._graph.task.act(action):
            self._inputs.done(1)

    def _dead_letter(self, item: WorkItem) -> None:
        graph = self._graph
        for event in item.events:
            graph.push_gap(event)
            if item.is_invalid and not graph.dead.admits_invalid(event, item.description):
                self._inputs.count_skipped(1)
            elif item.is_shared:
                graph.dead.add(
                    event, item.description, item.unusable, is_shared=True, is_invalid=item.is_invalid
                )
            else:
                graph.task.add_dead_letter(event, item.description, item.unusable, is_invalid=item.is_invalid)
        self._inputs.done(item.size)

    async def _step(self, waiting: list[Event[Any]], commit: Callable[[], Awaitable[None]]) -> bool:
        graph = self._graph
        step = self._planner.next(graph.dead.room_for(waiting))
        events = waiting[: step.events]
        self.is_probing = step.probe is not None
        graph.head.probe = step.probe
        if step.is_dead_letter:
            reason = (
                self._last_error or f"the process crashed {TRIES_MAX} times while handling only this event"
            )
            await self._in_loop(
                partial(self._dead_letter, WorkItem(events, reason, events[0].route.schema.description))
            )
            self._planner = StepPlanner(None)
            return True
        if step.probe is not None:
            await commit()
        if step.in_thread:
            # Reports are delivered only in the event loop.
            reports = self._inputs.joined_reports()
            await self._take_in_thread(events[: reports[0][0]] if reports else events)
        else:
            await self._in_loop(partial(self._take_in_loop, events))
        return step.probe is not None

    def _take_in_loop(self, events: list[Event[Any]]) -> None:
        self._graph.advance()
        self._done(*self._take(events))

    async def _take_in_thread(self, events: list[Event[Any]]) -> None:
        name = self._graph.spec.name.text
        async with self.between_steps, Subtasks() as subtasks:
            if self.has_stopped:
                return
            self._graph.advance()
            taking = subtasks.start(self._in_thread(partial(self._take, events)))
            try:
                await asyncio.wait([taking], timeout=HANGS_S)
                if not taking.done():
                    text = (
                        f"a function of {name} has not returned from the event {events[0].id} for"
                        f" {HANGS_S:g} s"
                    )
                    self._scope.report(f"{name} hangs", text)
                self._done(*await taking)
            finally:
                self._scope.clear(f"{name} hangs")

    def _take(self, events: list[Event[Any]]) -> tuple[int, float, int]:
        """Process events, and return the number of events, the seconds and the output bytes."""
        graph = self._graph
        begun_s = self._scope.loop.time()
        output_bytes = graph.outputs.size_bytes
        self._is_in_step = True
        graph.set_input_time(self._inputs.stored_ns)
        stored_ns = self._inputs.stored_times()
        begun_ns = SystemClock.wall_ns()
        count = graph.task.take(events[0].route, events, stored_ns, self._inputs.joined_reports())
        if self._recorder.is_on and (count or graph.paused_s):
            self._record_waits(events[: max(1, count)], begun_ns)
        if stored_ns:
            graph.set_input_time(stored_ns[max(0, count - 1)])
        return count, self._scope.loop.time() - begun_s, graph.outputs.size_bytes - output_bytes

    def _record_waits(self, events: list[Event[Any]], until_ns: int) -> None:
        for event, batch in zip(events, self._inputs.stored_batches(), strict=False):
            if event.sampled and event.id != self._waited:
                self._waited = event.id
                record_waits(self._recorder, self._graph.spec.name.consumer, event, batch, until_ns)

    def _done(self, count: int, seconds: float, output_bytes: int) -> None:
        self._graph.head.probe = None
        self._last_error = ""
        self.taken += count
        self.longest_s = max(self.longest_s, seconds)
        self._is_in_step = False
        if count:
            self._inputs.done(count)
        self._planner.done(count, seconds, output_bytes, self._graph.outputs.room_bytes)
