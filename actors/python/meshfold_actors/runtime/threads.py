"""The worker that runs an actor in threads.

A thread cannot be interrupted, so one that exceeds its deadline is abandoned. A thread leases one tick at a
time. The ticks of a batch could not go to a free worker if one of them is slow, and nobody would settle their
results meanwhile.
"""

import threading
import time
from concurrent.futures import Future
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from meshfold_actors.runtime.worker import Worker

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member
    from meshfold_actors.runtime.step import LocalStep
    from meshfold_actors.tick import Tick
    from meshfold_native import Leases

__all__ = ("GRACE_S", "ThreadWorker", "WorkerSlot")

#: An actor stops when this many of its abandoned threads still run.
_ABANDONED_MAX: Final = 32
#: How long a worker without a tick may take to end, in seconds, even if the network has no time left.
GRACE_S: Final = 5.0


class WorkerSlot:
    """One thread of an actor."""

    thread: threading.Thread

    def __init__(self, leases: Leases) -> None:
        self.bell: SimpleQueue[None] = SimpleQueue()
        self.leases = leases


class ThreadWorker(Worker):
    """Runs ticks in `workers` threads.

    With one worker, `start`, all ticks and `stop` have the same thread.
    """

    def __init__(self, step: LocalStep, member: Member) -> None:
        super().__init__(step, member)
        self._slots: list[WorkerSlot] = []
        self._abandoned: list[threading.Thread] = []
        self._lock = threading.Lock()
        self._serving = 0
        self._joined = threading.Event()

    def start(self) -> None:
        began: Future[None] = Future()
        self._serving = 1
        self._add_slot(self._begin, began)
        began.result()
        for _ in range(1, self._member.spec.workers):
            self._add_slot(self._serve)
            self._serving += 1
        if self._member.spec.deadline is not None:
            self._thread(self._watch, self._member.spec.deadline)

    def wake(self) -> None:
        self._step.changed()
        self._rouse()

    def _rouse(self) -> None:
        for slot in self._slots:
            if slot.bell.empty():
                slot.bell.put(None)

    def join(self, end: float) -> None:
        with self._lock:
            self._joined.set()
        deadline = self._member.spec.deadline
        end = end if deadline is None else min(end, time.monotonic() + deadline)
        for slot in self._slots:
            slot.thread.join(max(end - time.monotonic(), 0))
            if (tick := slot.leases.abandon(0)) is not None:
                self._step.reject(tick, "return")
                self._report_abandoned(tick)
            else:
                slot.thread.join(GRACE_S)
        if self._alive:
            # It may wait for what the abandoned thread holds.
            self._thread(self._stop_actor).join(GRACE_S)

    def _add_slot(self, work: Any, *args: Any) -> None:
        slot = WorkerSlot(self._leases())
        self._slots = [*self._slots, slot]
        slot.thread = self._thread(work, slot, *args)

    def _begin(self, slot: WorkerSlot, began: Future[None]) -> None:
        try:
            self._start_actor()
        except BaseException as error:  # noqa: BLE001 - `start` raises it
            began.set_exception(error)
        else:
            began.set_result(None)
            self._serve(slot)

    def _serve(self, slot: WorkerSlot) -> None:
        leases = slot.leases
        while not self._step.stopping:
            if not self._opened or not self._settle(leases, self._run_ticks(leases)):
                slot.bell.get()
            elif leases.abandoned:
                return
        with self._lock:
            self._serving -= 1
            last = not self._serving
        if last:
            self._stop_actor()

    def _watch(self, deadline: float) -> None:
        """Replace each thread whose tick exceeds the deadline."""
        pause = deadline
        while not self._joined.wait(pause):
            pause = deadline
            with self._lock:
                for slot in () if self._joined.is_set() else self._slots:
                    if (tick := slot.leases.abandon(deadline)) is None:
                        pause = min(pause, deadline - slot.leases.age)
                        continue
                    self._abandoned = [*filter(threading.Thread.is_alive, self._abandoned), slot.thread]
                    self._slots = [other for other in self._slots if other is not slot]
                    self._add_slot(self._take_over, tick)

    def _take_over(self, slot: WorkerSlot, tick: Tick[Any]) -> None:
        self._report_abandoned(tick)
        if self._supervisor.fail(tick, self._overdue(), fatal=len(self._abandoned) >= _ABANDONED_MAX):
            self._stop_actor()
        self._serve(slot)
