"""The main program of a worker process.

The process has no graph. It receives ticks over a pipe and returns their results, using shared memory for
large ones.

The parent sends a list of packed ticks, or None to stop. The child responds to each tick with
`("ended", ...)`, and skips the rest of the list after a failure. During a tick it may send the requests
`send`, `credit`, `now` and `stopping` to the parent. Before a tick ends, it sends the `problems` that the
actor has reported or cleared.
"""

import contextlib
import multiprocessing
import os
import pickle
import signal
import sys
import threading
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Literal

from meshfold_actors.report import reason_of
from meshfold_actors.runtime.safe_path import end_safe_path
from meshfold_actors.runtime.step import ActorStep
from meshfold_actors.state import Memory
from meshfold_actors.tick import TickOutcome
from meshfold_core.model.problems import PROBLEMS_MAX, OpenProblem, Problems

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

    from meshfold_actors.runtime.shared_memory import Packed, SharedMemory
    from meshfold_actors.tick import Tick
    from meshfold_core.model.event import Event
    from meshfold_native import TickBase

__all__ = ("serve",)

#: Changes of problems that may wait for the parent, by the severity of the next one.
#: No other change crowds out an error.
_CHANGES_MAX = {"warning": PROBLEMS_MAX, None: 2 * PROBLEMS_MAX, "error": 3 * PROBLEMS_MAX}


class _ChildProblems(Problems):
    """Records each change for the parent.

    Any thread may report a problem, but only the thread that runs ticks may use the pipe.
    """

    def __init__(self, owner: str) -> None:
        # The parent logs them.
        super().__init__(owner, log=False)
        #: by subject; None if it was cleared
        self._changes: dict[str, OpenProblem | None] = {}

    def report(
        self, subject: str, text: str, *, fix: str = "", severity: Literal["error", "warning"] = "error"
    ) -> None:
        super().report(subject, text, fix=fix, severity=severity)
        self._set_problem(subject, OpenProblem(subject, text, fix, severity))

    def clear(self, subject: str, *, stopped: bool = False) -> None:
        super().clear(subject, stopped=stopped)
        self._set_problem(subject, None)

    def _set_problem(self, subject: str, problem: OpenProblem | None) -> None:
        room = _CHANGES_MAX[problem.severity if problem else None]
        if subject in self._changes or len(self._changes) <= room:
            self._changes[subject] = problem

    def send(self, pipe: Connection) -> None:
        """Send the changes since the last call, if there are any."""
        if self._changes:
            pipe.send(("problems", {subject: self._changes.pop(subject) for subject in list(self._changes)}))


class _ChildStep(ActorStep):
    stored = True
    pipe: Connection
    ticks: SharedMemory
    results: SharedMemory
    changed_problems: _ChildProblems

    def _ask(self, *question: Any) -> Any:
        self.pipe.send(question)
        return self.pipe.recv()

    def now(self) -> int:
        return int(self._ask("now"))

    def is_stopping(self) -> bool:
        return bool(self._ask("stopping"))

    def fetch_payload(self, event: Event[Any]) -> bytes:
        answer: bytes | Exception = self._ask("fetch", event.id)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def credit(self, tick: TickBase, output: int, timeout: float) -> int:
        return int(self._ask("credit", output))

    def send(self, tick: Tick[Any], result: tuple[int, bytes, str | None], timeout: float | None) -> None:
        if not self._ask("send", result, timeout):
            raise self.no_credit(result[0])

    def answer(self, packed: Packed) -> bool:
        """Run a tick and send its results. Return whether it succeeded."""
        tick = self.unpack(self.ticks.read(packed))
        error = None
        try:
            if tick.method == "start":
                self.actor.start(tick)
            else:
                copy_context().run(getattr(self.actor, tick.method), tick)
        except Exception as raised:  # noqa: BLE001 - the parent applies the policy
            error = raised
        ending = tick.end(error) or TickOutcome()
        results = memory = None
        if ending.failure is None:
            memory = self.pack_results(tick, self.results.room)
            results = self.results.last
        self.memory = memory or self.memory
        self.changed_problems.send(self.pipe)
        fields = ending.failure, ending.late, ending.timer, ending.is_rejected, ending.is_unfetched
        self.pipe.send(("ended", *fields, results, memory and memory.save(self.name)))
        return ending.failure is None


def serve(
    pipe: Connection,
    shared: tuple[SharedMemory, SharedMemory],
    name: str,
    pickled: bytes,
    memory: bytes,
    concurrent: bool,
) -> None:
    """Run the ticks of an actor until the parent says stop, or ends."""
    end_safe_path()
    # A signal to the whole group is for the parent, which may want to drain first.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    _watch_parent()
    with pipe, contextlib.suppress(EOFError, OSError):
        try:
            actor = pickle.loads(pickled)
            step = _ChildStep(None, name, actor, actor.ports())
            step.pipe = pipe
            step.ticks, step.results = shared
            step.problems = step.changed_problems = _ChildProblems(name)
            step.concurrent = concurrent
            step.memory = Memory(getattr(actor, "State", type(None))(), {}).loaded(memory, name)
        except Exception as error:  # noqa: BLE001 - the parent raises it
            pipe.recv()
            pipe.send(("ended", reason_of(error), None, None, None, None))
            return
        while (batch := pipe.recv()) is not None:
            step.results.reuse()
            ticks, span = batch
            restore = span and span.activate()
            all(step.answer(packed) for packed in ticks)
            if restore:
                restore()
        try:
            actor.stop()
        except Exception as error:  # noqa: BLE001 - the parent reports it
            pipe.send(("stop", reason_of(error)))


def _watch_parent() -> None:
    """End this process when its parent has ended."""
    parent = multiprocessing.parent_process()
    if parent is None:
        return

    def wait() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()
    if sys.platform == "linux":
        import fcntl

        # The thread cannot run while native code holds the GIL.
        # SIGIO comes when the pipe closes, and needs no lock.
        fcntl.fcntl(parent.sentinel, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(parent.sentinel, fcntl.F_SETFL, fcntl.fcntl(parent.sentinel, fcntl.F_GETFL) | os.O_ASYNC)
