"""An asyncio event loop that runs on simulated time and uses the simulated network.

The scheduler decides when each loop runs. Real sockets, TLS and subprocesses are not supported and raise
`OSError`.
"""

import asyncio
import contextlib
import contextvars
import errno
import socket
import sys
import traceback
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, Self

import nats

from meshfold_testing.machine.own_packages import OWN_FOLDERS
from meshfold_testing.machine.scheduler import Process, Runner, Sleeper, Timer, current, nanoseconds

__all__ = ("EventLoop",)

#: Threads for `asyncio.to_thread`. The default depends on the machine.
THREADS: Final = 16
#: The folders of the code that Meshfold runs in its own tasks.
_LIBRARIES: Final = (*OWN_FOLDERS, *nats.__path__, *asyncio.__path__)
_NOT_SIMULATED: Final = (
    "a simulated event loop has only plain TCP; for TLS, real sockets or processes use a LocalMesh"
)


class _Task(asyncio.Task[Any]):
    """A task whose place in a set does not depend on its address in memory."""

    _number: int

    def __new__(cls, *arguments: Any, **options: Any) -> Self:
        loop = options["loop"]
        task = super().__new__(cls)
        task._number = next(loop.process.world.task_numbers)
        loop.tasks[task._number] = task
        return task

    def __hash__(self) -> int:
        return self._number


class _TimerHandle(asyncio.TimerHandle):
    """A simulation spends much of its time on timers, so this omits asyncio's debug mode."""

    __slots__ = ("timer",)

    timer: Timer

    def __init__(
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        loop: EventLoop,
        context: contextvars.Context | None,
    ) -> None:
        self._when = when
        self._callback: Callable[..., object] | None = callback
        self._args = args
        self._loop = loop
        self._context = contextvars.copy_context() if context is None else context
        self._cancelled = False
        self._scheduled = False
        self._repr = None
        self._source_traceback = None

    def cancel(self) -> None:
        if self.timer.call is not None:
            self.timer.call = None
            self._loop.timers -= 1
        self._cancelled = True
        self._callback = None
        self._args = ()


def _new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    return _Task(work, loop=loop, **options)


class EventLoop(asyncio.BaseEventLoop, Runner):
    """An event loop of a simulated process. It has no real sockets, pipes or subprocesses."""

    #: the thread that has called `run_forever`
    _owner: Sleeper | None = None
    #: set by the base class
    _closed: bool

    def __init__(self, process: Process) -> None:
        asyncio.BaseEventLoop.__init__(self)
        Runner.__init__(self, process)
        process.loops[self] = None
        #: all that still exist, also those that have ended
        self.tasks = weakref.WeakValueDictionary[int, asyncio.Task[Any]]()
        #: how many turns it has had, and how many of its timers are set
        self.turns = 0
        self.timers = 0
        self._scheduler = process.scheduler
        self._handles: deque[asyncio.Handle] = deque()
        self._is_stopping = False
        self._is_in_turn = False
        self._interruption: BaseException | None = None
        self._has_executor = False
        self.set_debug(False)
        self.set_task_factory(_new_task)

    # Turns

    def run_forever(self) -> None:
        """Block the calling thread while the scheduler runs this loop, until `stop`."""
        if self.is_closed() or self.is_running():
            raise RuntimeError("Event loop is closed" if self.is_closed() else "Event loop is running")
        owner = self._owner = Sleeper(self.process)
        self._scheduler.make_ready(self)
        try:
            owner.sleep()
        finally:
            self._owner = None
        interruption = self._interruption
        self._interruption = None
        if interruption is not None:
            raise interruption

    def take_turn(self) -> None:
        """Run the callbacks that are ready."""
        owner = self._owner
        if owner is None or owner.was_woken or self._is_in_turn:
            return
        self.turns += 1
        self._is_in_turn = True
        self._run_handles()
        self._is_in_turn = False
        if self._is_stopping:
            self._is_stopping = False
            owner.wake()
        elif self._handles:
            self._scheduler.make_ready(self)

    def _run_handles(self) -> None:
        base: Any = self
        handles = self._handles
        sys.set_asyncgen_hooks(base._asyncgen_firstiter_hook, base._asyncgen_finalizer_hook)
        asyncio.events._set_running_loop(self)  # pyright: ignore[reportPrivateUsage]
        try:
            for _ in range(len(handles)):
                handle: Any = handles.popleft()
                if not handle._cancelled:
                    handle._run()
        except (SystemExit, KeyboardInterrupt) as interruption:
            self._interruption = interruption
            self._is_stopping = True
        finally:
            asyncio.events._set_running_loop(None)  # pyright: ignore[reportPrivateUsage]

    def stop(self) -> None:
        """Return from `run_forever` after this turn, or the next."""
        self._is_stopping = True
        self._scheduler.make_ready(self)

    def is_running(self) -> bool:
        """Return whether a thread is in `run_forever`."""
        return self._owner is not None

    def close(self) -> None:
        """Close it, and drop its callbacks."""
        super().close()
        self._handles = deque()
        self.process.loops.pop(self, None)

    def abandon(self) -> None:
        """Close it at the end of the simulation, also if it has tasks that would not end."""
        for task in self.unfinished_tasks():
            work: Any = task.get_coro()
            with contextlib.suppress(BaseException):
                work.close()
        self._owner = None
        self.close()

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Report an error of a callback, or of a task that was never awaited."""
        # After the simulation, the garbage collector may still find such a task.
        if current.process is not None and current.process.world is self.process.world:
            error = context.get("exception")
            details = [] if error is None else traceback.format_exception(error)
            self.process.fail("".join([context["message"], "\n", *details]))

    def unfinished_tasks(self) -> list[asyncio.Task[Any]]:
        """Return what `asyncio.all_tasks` does, without looking at the tasks of all other loops."""
        return [task for task in list(self.tasks.values()) if not task.done()]

    def report_dead_tasks(self) -> None:
        """Report the tasks whose exception was never retrieved.

        asyncio would report them only when they are garbage collected.
        """
        for task in list(self.tasks.values()):
            if getattr(task, "_log_traceback", False) and not self._may_be_awaited(task):
                message = f"the task {task.get_coro().__qualname__} has died"  # type: ignore[union-attr]
                self.default_exception_handler({"message": message, "exception": task.exception()})

    def _may_be_awaited(self, task: asyncio.Task[Any]) -> bool:
        """Whether a kill or a pause may have come between the end of a task and its owner.

        Meshfold owns all of its tasks.
        """
        if self.process.is_running:
            return False
        code = getattr(task.get_coro(), "cr_code", None)
        is_awaited = any(task in (getattr(handle, "_args", None) or ()) for handle in self._handles)
        return is_awaited or code is None or code.co_filename.startswith(_LIBRARIES)

    # Time and callbacks

    def time(self) -> float:
        """Return the monotonic clock, in seconds."""
        return self._scheduler.now_ns / 1e9

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Call a function in the next turn. Any simulated thread may use it."""
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = asyncio.Handle(callback, args, self, context)
        self._handles.append(handle)
        if not self.is_ready:
            self._scheduler.make_ready(self)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Call a function at a time of this loop."""
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = _TimerHandle(when, callback, args, self, context)
        handle.timer = self._scheduler.call_at(nanoseconds(when), partial(self._on_due, handle))
        self.timers += 1
        return handle

    def _on_due(self, handle: _TimerHandle) -> None:
        self.timers -= 1
        self._handles.append(handle)
        self._scheduler.make_ready(self)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Call a function in a simulated thread."""
        if executor is None and not self._has_executor:
            self.set_default_executor(ThreadPoolExecutor(THREADS, "asyncio"))
        return super().run_in_executor(executor, func, *args)

    def set_default_executor(self, executor: Any) -> None:
        """Use this executor for `asyncio.to_thread`."""
        super().set_default_executor(executor)
        self._has_executor = True

    # Signals and the network

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        """Call a function when the simulated process gets a signal."""

        def deliver() -> None:
            if not self.is_closed():
                self.call_soon(callback, *args)

        self.process.signal_handlers[sig] = deliver

    def remove_signal_handler(self, sig: int) -> bool:
        """Undo `add_signal_handler`."""
        return self.process.signal_handlers.pop(sig, None) is not None

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Return the only address of a simulated machine, which is its name."""
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))]

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str = "", port: int = 0, **options: Any
    ) -> tuple[asyncio.Transport, Any]:
        """Connect to a server on a simulated machine."""
        _refuse_real_sockets(options)
        return await self.process.world.network.connect(self, protocol_factory, host, port)

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str = "", port: int = 0, **options: Any
    ) -> asyncio.AbstractServer:
        """Listen at a port of this simulated machine."""
        _refuse_real_sockets(options)
        return self.process.world.network.listen(self, protocol_factory, port)

    def _refuse(self, *arguments: Any, **options: Any) -> Any:
        raise OSError(errno.EOPNOTSUPP, _NOT_SIMULATED)

    add_reader: Any = _refuse
    add_writer: Any = _refuse
    sock_connect = create_datagram_endpoint = create_unix_connection = _refuse
    create_unix_server = subprocess_exec = subprocess_shell = connect_read_pipe = connect_write_pipe = _refuse


def _refuse_real_sockets(options: dict[str, Any]) -> None:
    if options.get("ssl") or options.get("sock"):
        raise OSError(errno.EOPNOTSUPP, _NOT_SIMULATED)
