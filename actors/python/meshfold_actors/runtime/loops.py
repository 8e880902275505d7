"""The worker that runs an actor in an asyncio loop.

The loop has its own thread, so an actor that blocks it does not delay any other.
"""

import asyncio
import contextlib
import inspect
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from meshfold_actors.report import reason_of
from meshfold_actors.runtime.step import error_type_of
from meshfold_actors.runtime.threads import GRACE_S
from meshfold_actors.runtime.worker import Worker, WorkerThread

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member
    from meshfold_actors.runtime.step import LocalStep
    from meshfold_actors.tick import Tick

__all__ = ("LoopWorker",)


class LoopWorker(Worker):
    """Runs up to `parallel` ticks concurrently, each as a task. A tick that exceeds its deadline is
    cancelled.
    """

    def __init__(self, step: LocalStep, member: Member) -> None:
        super().__init__(step, member)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._runner: WorkerThread | None = None
        self._bell = asyncio.Event()
        self._tasks: dict[asyncio.Task[None], Tick[Any]] = {}
        self._abandoned = False

    def start(self) -> None:
        began: Future[None] = Future()
        self._runner = self._thread(lambda: asyncio.run(self._main(began)))
        began.result()

    def wake(self) -> None:
        self._step.changed()
        self._rouse()

    def _rouse(self) -> None:
        self._soon(self._bell.set)

    def join(self, end: float) -> None:
        if self._runner is None:
            return
        self._runner.join(max(end - time.monotonic(), 0))
        self._abandoned = True
        for task, tick in self._tasks.copy().items():
            self._step.reject(tick, "return")
            self._report_abandoned(tick)
            self._soon(task.cancel)
        self._runner.join(GRACE_S)

    def _soon(self, call: Callable[[], object]) -> None:
        # The loop may have ended.
        with contextlib.suppress(RuntimeError):
            if self._loop is not None:
                self._loop.call_soon_threadsafe(call)

    async def _main(self, began: Future[None]) -> None:
        self._loop = asyncio.get_running_loop()
        try:
            await self._astart_actor()
        except BaseException as error:  # noqa: BLE001 - `start` raises it
            began.set_exception(error)
            return
        began.set_result(None)
        while self._tasks or not self._step.stopping:
            await self._bell.wait()
            self._bell.clear()
            room = self._member.spec.parallel - len(self._tasks) if self._opened else 0
            for tick in self._step.lease(room):
                task = asyncio.create_task(self._run(tick))
                self._tasks[task] = tick
                task.add_done_callback(self._ended)
        await self._astop_actor()

    def _ended(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        self._bell.set()
        if not task.cancelled() and (error := task.exception()) is not None:
            self._step.report_failure(None, reason_of(error))

    async def _run(self, tick: Tick[Any]) -> None:
        error: BaseException | None = None
        limit = asyncio.timeout(self._member.spec.deadline)
        span = self._step.span(tick)
        try:
            with span or contextlib.nullcontext():
                async with limit:
                    if not self._alive:
                        await self._astart_actor()
                    self._step.report_tick(tick)
                    await _finish(getattr(self._step.actor, tick.method)(tick))
                if span is not None:
                    span.error = error_type_of(tick)
        except BaseException as raised:  # noqa: BLE001 - the policy decides
            error = raised
        ending = tick.end(error)
        end = limit.when()
        if self._abandoned:
            return
        overdue = limit.expired() or (end is not None and asyncio.get_running_loop().time() > end)
        if (
            self._supervisor.fail(tick, self._overdue())
            if overdue
            else self._supervisor.settle(tick, ending, error)
        ):
            await self._astop_actor()

    async def _astart_actor(self) -> None:
        tick = self._renew()
        try:
            await _finish(self._step.actor.start(tick))
            self._began(tick, tick.end(None))
        except BaseException:
            await self._astop_actor()
            raise

    async def _astop_actor(self) -> None:
        alive = self._alive
        self._alive = False
        try:
            if alive:
                await _finish(self._step.actor.stop())
        except Exception as error:  # noqa: BLE001 - the actor stops in any case
            self._step.report_failure(None, reason_of(error))


async def _finish(result: object) -> None:
    """Wait for the result of a method, if it is a coroutine."""
    if inspect.isawaitable(result):
        await result
