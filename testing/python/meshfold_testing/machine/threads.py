"""Cooperatively scheduled threads, locks and queues.

Simulated threads are real threads, but only one runs at a time, and it runs until it blocks. `threading`
builds its events, conditions and semaphores from locks, so those are simulated too. Outside the simulation,
all of these classes behave like the real ones.
"""

import _thread
import queue
import threading
import traceback
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from meshfold_testing.machine.scheduler import Process, SimulationEnded, Sleeper, current, outside

__all__ = ("Lock", "SimpleQueue", "Waiters", "join_thread", "start_program", "start_thread", "submit_to_pool")


_REAL: Final[dict[str, Any]] = {
    "start": threading.Thread.start,
    "join": threading.Thread.join,
    "submit": ThreadPoolExecutor.submit,
    "queue": queue.SimpleQueue,
}


class Waiters:
    """The threads that wait for one thing, in the order in which they came."""

    def __init__(self) -> None:
        self._sleepers: dict[Sleeper, None] = {}

    def wait(self, seconds: float | None = None) -> bool:
        """Block the calling thread, which must be a simulated one. Return whether it was woken in time."""
        assert current.process is not None
        sleeper = Sleeper(current.process)
        self._sleepers[sleeper] = None
        try:
            return sleeper.sleep(seconds)
        finally:
            del self._sleepers[sleeper]

    def wait_until(self, condition: Callable[[], object], seconds: float | None) -> bool:
        """Wait until a condition is true, which is checked after each `wake_all`.

        Return False if the time is over first.
        """
        assert current.process is not None
        scheduler = current.process.scheduler
        begun_ns = scheduler.now_ns
        while not condition():
            left_s = None if seconds is None else seconds - (scheduler.now_ns - begun_ns) / 1e9
            if left_s is not None and left_s <= 0:
                return False
            self.wait(left_s)
        return True

    def wake_all(self) -> None:
        """Wake all waiting threads."""
        for sleeper in self._sleepers:
            sleeper.wake()


class Lock:
    """`threading.Lock`."""

    __slots__ = ("__weakref__", "_lock", "_waiters")

    def __new__(cls) -> Any:
        """Return a real lock outside the simulation."""
        return _thread.allocate_lock() if current.process is None else super().__new__(cls)

    def __init__(self) -> None:
        self._lock = _thread.allocate_lock()
        self._waiters: Waiters | None = None

    @classmethod
    def around(cls, real: _thread.LockType) -> Lock:
        """Return a stand-in for a lock that was created before the simulation."""
        lock = object.__new__(cls)
        lock._lock = real
        lock._waiters = None
        return lock

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock. Others run while this thread waits for it."""
        if self._lock.acquire(False):
            return True
        if not blocking or current.process is None:
            return self._lock.acquire(blocking, timeout)
        self._waiters = self._waiters or Waiters()
        return self._waiters.wait_until(lambda: self._lock.acquire(False), None if timeout < 0 else timeout)

    __enter__ = acquire

    def release(self) -> None:
        """Release the lock."""
        self._lock.release()
        if self._waiters is not None:
            self._waiters.wake_all()

    def locked(self) -> bool:
        """Return whether the lock is held."""
        return self._lock.locked()

    def _at_fork_reinit(self) -> None:
        self._lock = _thread.allocate_lock()

    def __exit__(self, *exc_info: object) -> None:
        self.release()


class SimpleQueue[T]:
    """`queue.SimpleQueue`."""

    def __new__(cls) -> Any:
        """Return a real queue outside the simulation."""
        return _REAL["queue"]() if current.process is None else super().__new__(cls)

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._waiters = Waiters()

    def put(self, item: T, block: bool = True, timeout: float | None = None) -> None:
        """Add an item. It never waits."""
        self._items.append(item)
        self._waiters.wake_all()

    put_nowait = put

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        """Take the oldest item, or raise `queue.Empty`."""
        if not self._items and not (block and self._waiters.wait_until(self.qsize, timeout)):
            raise queue.Empty
        return self._items.popleft()

    def get_nowait(self) -> T:
        """As `get`, without waiting."""
        return self.get(block=False)

    def qsize(self) -> int:
        """Return the number of items."""
        return len(self._items)

    def empty(self) -> bool:
        """Return whether there is no item."""
        return not self._items


class _SimulatedThread:
    """A simulated thread between its start and its end."""

    def __init__(self, process: Process, thread: threading.Thread) -> None:
        self.has_ended = False
        self.joiners = Waiters()
        self._process = process
        self._thread = thread
        self._work = thread.run
        self._first_turn = Sleeper(process)

    def begin(self) -> None:
        scheduler = self._process.scheduler
        vars(self._thread).update(run=self._run, simulated_life=self)
        # If it never ends, it must not keep Python from ending.
        self._thread.daemon = True
        outside(lambda: _REAL["start"](self._thread))
        scheduler.sleepers[self._first_turn] = None
        self._first_turn.wake()

    def _run(self) -> None:
        self._first_turn.wait_for_turn()
        scheduler = self._process.scheduler
        current.process = self._process
        try:
            scheduler.context.copy().run(self._work)
        except SimulationEnded, SystemExit:
            pass
        except BaseException:  # noqa: BLE001 - it fails the test
            self._process.fail(f"the thread {self._thread.name} has died:\n{traceback.format_exc()}")
        finally:
            del vars(self._thread)["run"]
            self.has_ended = True
            self.joiners.wake_all()
            current.process = None
            scheduler.leave()


def start_thread(thread: threading.Thread) -> None:
    """`Thread.start`. The thread belongs to the process that starts it."""
    if current.process is None or thread.ident is not None:
        _REAL["start"](thread)
    else:
        _SimulatedThread(current.process, thread).begin()


def join_thread(thread: threading.Thread, timeout: float | None = None) -> None:
    """`Thread.join`."""
    life: _SimulatedThread | None = vars(thread).get("simulated_life")
    if life is None or current.process is None or thread is threading.current_thread():
        _REAL["join"](thread, timeout)
    elif life.joiners.wait_until(lambda: life.has_ended, timeout):
        outside(lambda: _REAL["join"](thread))


class _OrderedThreads(list[threading.Thread]):
    """Replaces the set of a pool's threads, so that it joins them in a reproducible order."""

    def add(self, thread: threading.Thread) -> None:
        self.append(thread)


def submit_to_pool[T](pool: Any, work: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
    """`ThreadPoolExecutor.submit`.

    A process uses a copy of a pool whose threads are real, or have ended with another process.
    """
    process = current.process
    if process is not None and not pool._shutdown and not _takes_turns(pool, process):
        if pool not in process.thread_pools:
            process.thread_pools[pool] = _copy_of(pool)
        pool = process.thread_pools[pool]
    if process is not None and not pool._threads:
        pool._threads = _OrderedThreads()
    future: Future[T] = _REAL["submit"](pool, work, *arguments, **options)
    return future


def _copy_of(pool: Any) -> ThreadPoolExecutor:
    context = pool._create_worker_context()
    return ThreadPoolExecutor(
        pool._max_workers, pool._thread_name_prefix, context.initializer, context.initargs
    )


def _takes_turns(pool: Any, caller: Process) -> bool:
    if not isinstance(pool._work_queue, SimpleQueue):
        return False
    first_caller: Process = vars(pool).setdefault("simulated_process", caller)
    return first_caller.is_alive


def start_program(process: Process, main: Callable[[], object]) -> None:
    """Start the main thread of a process. The process ends when the function returns."""

    def run() -> None:
        try:
            main()
        finally:
            process.kill()

    _SimulatedThread(process, threading.Thread(target=run, name=f"{process.machine.name} main")).begin()
