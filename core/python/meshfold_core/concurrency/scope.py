"""Structured concurrency, similar to trio's nurseries.

Concepts:

- A **scope** belongs to one component of a program. It owns tasks, cleanups and child scopes, in the order in
  which they were added.
- An **expected error** is a `MeshfoldError` or an `OSError`. Its cause is external and may be transient.
- A **problem** is a one-line description of what is currently wrong. A scope reports it to a `ProblemSink`.
- A **failure** is an unhandled error. It goes to the **supervisor**, which is the nearest scope with
  `on_failure`.

Operations:

- `spawn` runs a task, and `call_soon` and related methods run a callback. Any error in them is a failure.
- `attempt` runs a step once, `retrying` until it succeeds, `every` periodically, and `when` each time an
  event is set. An expected error is a problem until the next success. Any other error is a failure.
- `isolate` runs a task that handles input from another process. None of its errors is a failure.
- `defer` adds a cleanup, `child` adds a scope, and `close` stops everything.

Invariants:

- No error is lost: it is raised to a caller, reported as a problem, or logged. A failure is always logged.
- Teardown runs in reverse order of registration. Consecutive tasks are cancelled together.
- Each cleanup runs exactly once, even if another one raises or the caller of `close` is cancelled.
- A closed scope has no tasks, runs no callbacks, and has no open problems.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Final, Protocol, Self

from meshfold_core.concurrency.exception_log import ExceptionLog, Redact
from meshfold_core.concurrency.problem_log import REJECTED, LoggingSink
from meshfold_core.concurrency.tasks import Backoff, cancel_and_wait, wait_despite_cancellation
from meshfold_core.concurrency.tick import Tick
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.text import encodable

__all__ = ("OnFailure", "ProblemSink", "Scope", "error_text")


EXPECTED: Final = (MeshfoldError, OSError)
#: The default backoff between attempts.
BACKOFF: Final = Backoff(0.25, 1.0)

#: A function or a coroutine function without arguments.
Callback = Callable[[], object]
#: Takes the name of the task or callback that has failed, and its error.
OnFailure = Callable[[str, BaseException], None]
Errors = tuple[type[Exception], ...]

_log = get_logger("meshfold")


class ProblemSink(Protocol):
    """Keeps the problems of a program, one for each subject."""

    def report(self, subject: str, text: str, /) -> None:
        """Set the problem of a subject."""
        ...

    def clear(self, subject: str, /, *, stopped: bool = False) -> None:
        """Clear the problem of a subject. With `stopped`, it was not resolved, but its scope has closed."""
        ...


@dataclass(frozen=True, slots=True, eq=False)
class _Cleanup:
    step: Callback


def error_text(error: BaseException) -> str:
    """Describe an error in one human-readable line.

    Characters that UTF-8 cannot encode, as found in some file names, are escaped.
    """
    if isinstance(error, MeshfoldError):
        text = str(error)
    elif isinstance(error, OSError) and error.strerror:
        text = f"{error.strerror}: {error.filename}" if error.filename else f"{error.strerror}"
    else:
        text = f"{type(error).__name__}: {error}".removesuffix(": ")
    return encodable(text)


class Scope:
    """Owns the tasks, callbacks and cleanups of one component.

    Create it inside its event loop, and either close it or use `async with`. Only `child`, `defer` and the
    `*_threadsafe` methods may be called from other threads.

    :param problems: gets the problems of this scope and its children. Without it they are only logged
    :param exceptions: gets what this scope and its children pass to `record_exception`
    :param on_failure: makes this scope the supervisor of itself and its children.
        Without a supervisor, `close` raises the failure
    """

    def __init__(
        self,
        name: str,
        problems: ProblemSink | None = None,
        *,
        exceptions: ExceptionLog | None = None,
        on_failure: OnFailure | None = None,
        parent: Scope | None = None,
    ) -> None:
        self.name = name
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop() if parent is None else parent.loop
        self._path: str = name if parent is None else f"{parent._path}/{name}"
        self._parent = parent
        self.tick: Tick = Tick(self.loop) if parent is None else parent.tick
        self._problems: ProblemSink = LoggingSink(name) if problems is None else problems
        self._exceptions = exceptions
        self._on_failure = on_failure
        #: an ordered set
        self._held: dict[asyncio.Task[Any] | _Cleanup | Scope, None] = {}
        #: the subject of each open problem, by its name
        self._reported: dict[str, str] = {}
        #: the classes of the errors of isolated tasks that were logged
        self._logged: set[type[BaseException]] = set()
        #: what `close` raises
        self._error: BaseException | None = None
        self._unwinding: asyncio.Task[None] | None = None
        #: whether everything has ended
        self.closed = False

    @property
    def closing(self) -> bool:
        """Whether this scope has begun to close, or is closed."""
        return self._unwinding is not None or self.closed

    def tasks(self) -> Iterator[asyncio.Task[Any]]:
        """Yield the tasks of this scope and its children. Each has the name `SCOPE/CHILD: TASK`."""
        for entry in list(self._held):
            if isinstance(entry, Scope):
                yield from entry.tasks()
            elif isinstance(entry, asyncio.Task):
                yield entry

    def child(self, name: str, *, on_failure: OnFailure | None = None) -> Scope:
        """Return a scope that closes with this one, unless it is closed earlier.

        The child of a closed scope is closed.
        """
        child = Scope(name, self._problems, exceptions=self._exceptions, on_failure=on_failure, parent=self)
        if self.closed:
            child.closed = True
        else:
            self._held[child] = None
        return child

    def defer(self, cleanup: Callback) -> None:
        """Register a sync or async cleanup. Cleanups run at close, in reverse order of registration.

        :raises WiringError: if the scope is closed
        """
        if self.closed:
            raise WiringError(f"{self._path} is closed", item=self.name)
        self._held[_Cleanup(cleanup)] = None

    # Tasks

    def spawn[T](self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a task. Any error that it raises is a failure.

        The task may be cancelled. A closed scope cancels it before it starts.
        """
        return self._start(name, work, self._spawned_ended)

    def spawn_threadsafe(self, name: str, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Like `spawn`, but callable from any thread. The task starts soon afterwards."""
        self.call_soon_threadsafe(lambda: self.spawn(name, work()))

    def isolate[T](self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a task that handles input from another process, so that no input can crash this one.

        An expected error is only logged. Any other error is a problem until a task with the same name
        succeeds. Its traceback is logged once for each exception class, so that the sender cannot flood the
        log.
        """
        return self._start(name, work, self._isolated_ended)

    def _start[T](
        self, name: str, work: Coroutine[Any, Any, T], ended: Callable[[str, asyncio.Task[object]], None]
    ) -> asyncio.Task[T]:
        task = self.loop.create_task(work, name=f"{self._path}: {name}")
        self._held[task] = None
        task.add_done_callback(lambda task: ended(name, task))
        if self.closed:
            task.cancel()
        return task

    def _spawned_ended(self, name: str, task: asyncio.Task[object]) -> None:
        self._held.pop(task, None)
        if not task.cancelled():
            if (error := task.exception()) is not None:
                self.fail(name, error)
        elif not task.cancelling() and not self._is_ending():
            self.fail(name, RuntimeError("it has waited for something that was cancelled"))

    def _isolated_ended(self, name: str, task: asyncio.Task[object]) -> None:
        self._held.pop(task, None)
        if task.cancelled():
            return
        error = task.exception()
        if error is None:
            self.clear(name)
        elif isinstance(error, EXPECTED):
            _log.info("%s: %s: %s", self._path, name, error)
        else:
            self.report(name, f"{name} has failed: {error_text(error)}")
            self.record_exception(name, error)
            if type(error) not in self._logged:
                self._logged.add(type(error))
                _log.error("%s: %s has failed", self._path, name, exc_info=error)

    # Repeated work

    async def attempt(
        self, name: str, step: Callback, *, problem: str = "", quiet: Errors = ()
    ) -> MeshfoldError | OSError | None:
        """Run a step once, and return its expected error, if any.

        An expected error is reported as the problem `name` until the next success. Other errors are raised.

        :param problem: the prefix of the problem's text. The default is `name`
        :param quiet: expected errors that are too short-lived to report, such as those during an election
        """
        try:
            await _do(step)
        except EXPECTED as error:
            if not isinstance(error, quiet):
                self.report(name, f"{problem or name}: {error_text(error)}")
            return error
        self.clear(name)
        return None

    def retrying(
        self, name: str, step: Callback, backoff: Backoff = BACKOFF, *, problem: str = ""
    ) -> asyncio.Task[object]:
        """Spawn a task that retries an `attempt` until it succeeds."""
        return self.spawn(name, self._retry(name, step, backoff, problem, quiet=()))

    async def _retry(self, name: str, step: Callback, backoff: Backoff, problem: str, quiet: Errors) -> None:
        for pause_s in backoff.delays():
            if await self.attempt(name, step, problem=problem, quiet=quiet) is None:
                return
            await asyncio.sleep(pause_s)

    def every(
        self,
        name: str,
        seconds: float | Callable[[], float],
        step: Callback,
        *,
        at_once: bool = True,
        problem: str = "",
        quiet: Errors = (),
    ) -> asyncio.Task[object]:
        """Spawn a task that runs an `attempt` periodically, at the times of `tick`.

        :param seconds: the period, or a function that returns the next one
        :param at_once: if False, sleep before the first attempt
        """

        async def repeat() -> None:
            if at_once:
                await self.attempt(name, step, problem=problem, quiet=quiet)
            while True:
                await self.tick.sleep(seconds() if callable(seconds) else seconds)
                await self.attempt(name, step, problem=problem, quiet=quiet)

        return self.spawn(name, repeat())

    def when(
        self,
        name: str,
        event: asyncio.Event,
        step: Callback,
        *,
        backoff: Backoff | None = BACKOFF,
        problem: str = "",
        quiet: Errors = (),
    ) -> asyncio.Task[object]:
        """Spawn a task that, whenever `event` is set, clears it and retries an `attempt` until it succeeds.

        :param backoff: None disables retries
        """

        async def repeat() -> None:
            while True:
                await event.wait()
                event.clear()
                if backoff is None:
                    await self.attempt(name, step, problem=problem, quiet=quiet)
                else:
                    await self._retry(name, step, backoff, problem, quiet)

        return self.spawn(name, repeat())

    # Callbacks

    def call_soon(self, callback: Callback) -> asyncio.Handle:
        """Like `loop.call_soon`, except that an error is a failure and a closed scope skips the callback."""
        return self.loop.call_soon(self._call, callback)

    def call_later(self, seconds: float, callback: Callback) -> asyncio.TimerHandle:
        """Like `call_soon`, after a delay."""
        return self.loop.call_later(seconds, self._call, callback)

    def call_at(self, when_s: float, callback: Callback) -> asyncio.TimerHandle:
        """Like `call_soon`, at a given loop time."""
        return self.loop.call_at(when_s, self._call, callback)

    def call_soon_threadsafe(self, callback: Callback) -> None:
        """Like `call_soon`, from any thread. It does nothing if the event loop is closed."""
        try:
            self.loop.call_soon_threadsafe(self._call, callback)
        except RuntimeError:
            if not self.loop.is_closed():
                raise

    def _call(self, callback: Callback) -> None:
        if not self.closed:
            try:
                callback()
            except Exception as error:  # noqa: BLE001 - the supervisor gets it
                self.fail(_name_of(callback), error)

    # Problems and failures

    def report(self, name: str, text: str, *, is_rejection: bool = False) -> None:
        """Set a problem. It lasts until `clear`, or until this scope is closed.

        :param is_rejection: something that the program has declared cannot run, so its node is not ready
        """
        if self.closed:
            return
        subject = f"{self._path}: {name}{REJECTED if is_rejection else ''}"
        if self._reported.get(name, subject) != subject:
            self._problems.clear(self._reported[name], stopped=True)
        self._problems.report(subject, text)
        self._reported[name] = subject

    def clear(self, name: str) -> None:
        """Clear the problem with this name, if there is one."""
        if name in self._reported:
            self._problems.clear(self._reported.pop(name))

    def record_exception(self, source: str, error: BaseException, redact: Redact = str) -> None:
        """Record the traceback of a non-fatal exception. See `ExceptionLog.record`."""
        if self._exceptions is not None:
            self._exceptions.record(source, error, self.loop.time(), redact)

    def fail(self, name: str, error: BaseException) -> None:
        """Log a failure and notify the supervisor.

        While the scope is closing, an expected error is only logged.
        """
        if isinstance(error, EXPECTED) and self._is_ending():
            _log.info("%s: %s: %s", self._path, name, error)
            return
        # The message of a Meshfold error is self-explanatory, so it needs no traceback.
        traceback = None if isinstance(error, MeshfoldError) else error
        _log.error("%s: %s has failed: %s", self._path, name, error_text(error), exc_info=traceback)
        scope = self
        while scope._on_failure is None and scope._parent is not None:
            scope = scope._parent
        if scope._on_failure is not None:
            scope._on_failure(name, error)
        elif scope._error is None:
            scope._error = error

    def _is_ending(self) -> bool:
        return self.closing or (self._parent is not None and self._parent._is_ending())

    # Shutdown

    def close_soon(self) -> None:
        """Begin to close, without waiting. Errors are logged, and a later `close` raises the first."""
        if not self.closing:
            self._unwinding = self.loop.create_task(self._unwind(), name=f"{self._path}: closing")

    async def close(self) -> None:
        """Stop all tasks and run all cleanups, in reverse order. Idempotent.

        A caller that is cancelled still waits for completion. If it is cancelled a second time, the scope
        continues closing in the background.

        :raises Exception: the first cleanup error or unsupervised failure, raised only once. All of them are
            logged
        """
        self.close_soon()
        if self._unwinding is not None:
            await wait_despite_cancellation(self._unwinding)
        error = self._error
        self._error = None
        if error is not None:
            raise error

    async def _unwind(self) -> None:
        while self._held:
            try:
                await self._end_newest()
            except asyncio.CancelledError:
                # Only the end of the event loop cancels this task.
                # It interrupts one step, and the others still run.
                _log.warning("%s: a cleanup was cancelled", self._path)
            except Exception as error:  # noqa: BLE001 - `close` raises it
                self._error = self._error or error
        for subject in sorted(self._reported.values()):
            self._problems.clear(subject, stopped=True)
        self._reported.clear()
        self.closed = True
        if self._parent is not None:
            self._parent._held.pop(self, None)

    async def _end_newest(self) -> None:
        entry, _ = self._held.popitem()
        if isinstance(entry, Scope):
            await entry.close()
        elif isinstance(entry, _Cleanup):
            try:
                await _do(entry.step)
            except Exception:
                _log.exception("%s: the cleanup %s has failed", self._path, _name_of(entry.step))
                raise
        else:
            await cancel_and_wait([entry, *self._pop_tasks()])

    def _pop_tasks(self) -> Iterator[asyncio.Task[Any]]:
        """Remove the tasks that were added last."""
        while self._held:
            entry, _ = self._held.popitem()
            if not isinstance(entry, asyncio.Task):
                self._held[entry] = None
                return
            yield entry

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()


async def _do(step: Callback) -> None:
    result = step()
    if result is not None and inspect.isawaitable(result):
        await result


def _name_of(step: Callback) -> str:
    function = getattr(step, "func", step)
    return str(getattr(function, "__qualname__", function))
