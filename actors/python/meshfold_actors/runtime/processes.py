"""The worker that runs an actor in separate processes.

State, inputs and lineage stay in the parent, so a worker process can be killed at any time.
"""

import atexit
import contextlib
import copy
import dataclasses
import math
import multiprocessing
import pickle
import select
import time
from concurrent.futures import Future
from multiprocessing import reduction
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshfold_actors.report import reason_of
from meshfold_actors.runtime.child import serve
from meshfold_actors.runtime.safe_path import safe_path
from meshfold_actors.runtime.shared_memory import Packed, SharedMemory
from meshfold_actors.runtime.threads import GRACE_S, ThreadWorker, WorkerSlot
from meshfold_actors.tick import TickOutcome
from meshfold_core.errors import MeshfoldError, WiringError, WouldBlock
from meshfold_core.kernel.active_span import TraceContext

if TYPE_CHECKING:
    from meshfold_actors.actor import Actor
    from meshfold_actors.design.member import Member
    from meshfold_actors.runtime.step import LocalStep
    from meshfold_actors.tick import Tick
    from meshfold_core.model.problems import OpenProblem

__all__ = ("ProcessWorker",)

#: The target duration of a batch of ticks, in seconds. A batch has at most `_BATCH_MAX` ticks.
_BATCH_S: Final = 0.002
_BATCH_MAX: Final = 64
#: How long a process may take to start, in seconds.
_START_S: Final = 120.0


class _Inherited(NamedTuple):
    """A file descriptor. A process that gets this as an argument has its own `SharedMemory` for it."""

    descriptor: int

    def __reduce__(self) -> tuple[Any, ...]:
        return _detached, (reduction.DupFd(self.descriptor),)


def _detached(inherited: Any) -> SharedMemory:
    return SharedMemory(inherited.detach())


class _Child:
    """One worker process and its pipe."""

    def __init__(self, step: LocalStep, pickled: bytes) -> None:
        # A fork would copy locks that other threads hold.
        context = multiprocessing.get_context("spawn")
        self._step = step
        #: the state that the process has
        self.memory = step.memory
        self._pipe, theirs = context.Pipe()
        self._readable = select.poll()
        self._readable.register(self._pipe, select.POLLIN)
        #: a message that `has_result` has read
        self._ahead: tuple[Any, ...] | None = None
        self._ticks = SharedMemory()
        self._results = SharedMemory()
        with theirs, contextlib.ExitStack() as unless_started:
            unless_started.callback(self._ticks.close)
            unless_started.callback(self._results.close)
            shared = _Inherited(self._ticks.descriptor), _Inherited(self._results.descriptor)
            given = (theirs, shared, step.name, pickled, self.memory.save(step.name), step.concurrent)
            self._process = context.Process(target=serve, args=given, name=f"meshfold actor {step.name}")
            with safe_path():
                self._process.start()
            unless_started.pop_all()

    def give(self, ticks: list[Tick[Any]], span: TraceContext | None = None) -> None:
        """Send ticks, and the span in which they run. If the process has ended, `wait` says so."""
        self._ticks.reuse()
        packed: list[Packed] = []
        for tick in ticks:
            self._step.pack(tick, self._ticks.room)
            packed.append(self._ticks.last)
        with contextlib.suppress(OSError):
            self._pipe.send((packed, span))

    def has_result(self) -> bool:
        """Return whether the next tick has ended, so that `wait` returns immediately."""
        if self._ahead is None and self._readable.poll(0):
            with contextlib.suppress(EOFError, OSError):
                self._ahead = self._pipe.recv()
        return self._ahead is not None and self._ahead[0] == "ended"

    def wait(self, tick: Tick[Any], seconds: float | None) -> TickOutcome:
        """Serve the requests of the process until a tick has ended, and give the tick its results.

        :raises TimeoutError: after `seconds`
        :raises ChildProcessError: if the process has ended
        """
        end = math.inf if seconds is None else time.monotonic() + seconds
        try:
            while (
                self._ahead
                or seconds is None
                or ((left := end - time.monotonic()) > 0 and self._pipe.poll(left))
            ):
                kind, *rest = self._ahead or self._pipe.recv()
                self._ahead = None
                if kind == "ended":
                    return self._take(tick, TickOutcome(*rest[:5]), *rest[5:])
                if kind == "problems":
                    self._change_problems(*rest)
                else:
                    self._pipe.send(self._answer(tick, kind, rest, end))
        except EOFError, OSError:
            self._process.join(GRACE_S)
            raise ChildProcessError(f"its process ended with the status {self._process.exitcode}") from None
        raise TimeoutError(f"the tick exceeded its deadline of {seconds} s")

    def _change_problems(self, changes: dict[str, OpenProblem | None]) -> None:
        for subject, problem in changes.items():
            if problem is None:
                self._step.problems.clear(subject)
            else:
                self._step.problems.report(subject, problem.text, fix=problem.fix, severity=problem.severity)

    def _take(
        self, tick: Tick[Any], ending: TickOutcome, results: Packed, saved: bytes | None
    ) -> TickOutcome:
        if ending.failure is None:
            memory = (
                None if saved is None or self._step.concurrent else self.memory.loaded(saved, self._step.name)
            )
            self.memory = memory or self.memory
            self._step.unpack_results(tick, self._results.read(results), memory)
        return ending

    def _answer(self, tick: Tick[Any], kind: str, rest: list[Any], end: float) -> object:
        if kind == "credit":
            return self._step.credit(tick, rest[0], 0) or 0
        if kind == "fetch":
            return self._fetch(tick, rest[0])
        if kind != "send":
            return self._step.now() if kind == "now" else self._step.stopping
        try:
            self._step.send(
                tick, rest[0], min(math.inf if rest[1] is None else rest[1], end - time.monotonic())
            )
        except WouldBlock:
            return False
        return True

    def _fetch(self, tick: Tick[Any], event_id: str) -> bytes | Exception:
        """Return the lazy payload of an input, or an error that can be sent to the process."""
        events = {event.id: event for event in map(tick.event, tick.ports)}
        if event_id not in events:
            name = self._step.name
            return WiringError(f"{name} can fetch only the inputs of its current tick", item=name)
        try:
            return self._step.fetch_payload(events[event_id])
        except Exception as error:  # noqa: BLE001 - the tick raises it
            return error if isinstance(error, MeshfoldError) else RuntimeError(reason_of(error))

    def is_usable(self) -> bool:
        """Whether the process runs, and has the state of the actor. A checkpoint may have replaced that."""
        return self._process.is_alive() and self.memory is self._step.memory

    def kill(self) -> None:
        """Kill the process."""
        self._process.kill()

    def close(self) -> None:
        """Let the actor stop, and end the process."""
        with self._pipe, contextlib.suppress(EOFError, OSError, pickle.UnpicklingError):
            self._pipe.send(None)
            if self._pipe.poll(GRACE_S) and (last := self._pipe.recv())[0] == "stop":
                self._step.report_failure(None, last[1])
        self._process.join(1.0)
        self.kill()
        self._process.join()
        self._ticks.close()
        self._results.close()


class ProcessWorker(ThreadWorker):
    """Runs ticks in `workers` processes.

    Each has its own instance of the actor, and a thread here that talks to it.
    """

    def __init__(self, step: LocalStep, member: Member) -> None:
        super().__init__(step, member)
        self._pickled = _pickled(step.actor, step.name)
        self._children: dict[WorkerSlot, _Child] = {}
        #: the threads whose processes have ticks
        self._busy: set[WorkerSlot] = set()

    def start(self) -> None:
        began: list[Future[None]] = [Future() for _ in range(self._member.spec.workers)]
        for process in began:
            self._add_slot(self._begin, process)
        for process in began:
            process.result()
        atexit.register(self._leave)

    def _leave(self) -> None:
        """Stop the processes if the program exits without closing its network, or it would hang."""
        self.halt()
        self.join(time.monotonic())

    def join(self, end: float) -> None:
        atexit.unregister(self._leave)
        for slot in self._slots:
            slot.thread.join(max(end - time.monotonic(), 0))
        self._joined.set()
        for slot, child in self._children.copy().items():
            if slot in self._busy:
                child.kill()
        for slot in self._slots:
            slot.thread.join(2 * GRACE_S)

    def _begin(self, slot: WorkerSlot, began: Future[None]) -> None:
        try:
            self._child(slot)
        except Exception as error:  # noqa: BLE001 - `start` raises it
            began.set_exception(error)
        else:
            began.set_result(None)
            self._serve(slot)
        finally:
            self._dismiss(slot)

    def _child(self, slot: WorkerSlot) -> _Child:
        """Return the process of a thread. If it has none, start one."""
        if slot in self._children and not self._children[slot].is_usable():
            self._dismiss(slot)
        if slot not in self._children:
            child = self._children[slot] = _Child(self._step, self._pickled)
            tick = self._step.first_tick()
            child.give([tick])
            try:
                ending = child.wait(tick, _START_S)
            except OSError as error:
                ending = TickOutcome(f"{error} (does the main module check `__name__ == '__main__'`?)")
            self._began(tick, ending)
        return self._children[slot]

    def _dismiss(self, slot: WorkerSlot) -> None:
        if (child := self._children.pop(slot, None)) is not None:
            child.close()

    def _serve(self, slot: WorkerSlot) -> None:
        size = 1
        while not self._step.stopping:
            began = time.monotonic()
            ticks = self._step.lease(size if self._opened else 0)
            if count := len(ticks):
                self._run(slot, ticks)
                size = min(int(count * _BATCH_S / (time.monotonic() - began + 1e-9)) + 1, _BATCH_MAX)
            else:
                slot.bell.get()

    def _run(self, slot: WorkerSlot, rest: list[Tick[Any]]) -> None:
        """Run the ticks of a thread, up to the first that fails. The others go back to the inbox."""
        failure = None
        lost = False
        self._busy.add(slot)
        try:
            child = self._child(slot)
            for tick in rest:
                self._step.report_tick(tick)
            while rest and failure is None:
                failure = self._run_next(child, rest)
        except Exception as error:  # noqa: BLE001 - whatever went wrong, the process is replaced
            failure = TickOutcome(reason_of(error))
            lost = True
            if slot in self._children:
                self._children[slot].kill()
        self._busy.remove(slot)
        if lost and self._joined.is_set():
            self._report_abandoned(rest[0])
        elif failure is not None:
            lost |= self._supervisor.settle(rest.pop(0), failure)
        for tick in rest:
            self._step.reject(tick, "return")
        if lost:
            self._dismiss(slot)

    def _run_next(self, child: _Child, rest: list[Tick[Any]]) -> TickOutcome | None:
        """Run one sampled tick in its span, or the ticks up to the next sampled one. See `_settle_ended`."""
        step = self._step
        if (span := step.span(rest[0])) is not None:
            with span as context:
                child.give(rest[:1], context)
                ending = child.wait(rest[0], self._member.spec.deadline)
                # A reason begins with the class of its exception.
                span.error = ending.failure and ending.failure.partition(":")[0]
            return self._settle_first(rest, ending)
        later = len(rest) - next((at for at, tick in enumerate(rest) if step.span(tick)), len(rest))
        child.give(rest[: len(rest) - later])
        failure = None
        while len(rest) > later and failure is None:
            failure = self._settle_ended(child, rest)
        return failure

    def _settle_ended(self, child: _Child, rest: list[Tick[Any]]) -> TickOutcome | None:
        """Wait for the first tick, and settle it together with those behind it that have ended, too.

        Settled ticks are removed from `rest`. If the next one has failed, return its ending.
        """
        count = 0
        done = TickOutcome()
        try:
            while (ending := child.wait(rest[count], self._member.spec.deadline)) == done:
                count += 1
                if count == len(rest) or not child.has_result():
                    return None
        finally:
            self._step.commit_all(rest[:count])
            self._step.changed()
            del rest[:count]
        return self._settle_first(rest, ending)

    def _settle_first(self, rest: list[Tick[Any]], ending: TickOutcome) -> TickOutcome | None:
        if ending.failure is None:
            self._supervisor.settle(rest[0], ending)
            del rest[0]
            return None
        return ending


def _pickled(actor: Actor, name: str) -> bytes:
    bare = copy.copy(actor)
    bare.wiring = dataclasses.replace(actor.wiring, shared={})
    try:
        return pickle.dumps(bare)
    except Exception as error:
        raise WiringError(
            f"{name} cannot be sent to a process: {error}",
            fix="define it at the top level of a module, and open files and connections in start",
            item=name,
        ) from error
