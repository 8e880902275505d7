"""Simulated machines and processes, and the scheduler that runs them and keeps the time.

A `Machine` holds the state that survives a restart, and a `Process` the state that does not. They are defined
here because processes and the scheduler call each other.

- A runner is a thread or an event loop of a simulated process. In one turn, it runs until it has to wait.
- The driver is the real thread that assigns the turns. It runs the turns of event loops itself, which avoids
  thread switches.
- A sleeper is a runner that has blocked, for example in `time.sleep`. It keeps its real thread. If that
  thread was the driver, a new driver starts.

Invariants:

- Only one real thread runs at a time. The others are blocked on their own locks.
- Time advances by a tiny step for each turn, and otherwise only when no runner is ready.
- The seed alone determines which ready runner goes next.
- A paused or dead process gets no turns.
"""

import _thread
import asyncio
import contextvars
import gc
import heapq
import itertools
import math
import random
import signal
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import IO, Any, Final, Protocol, TextIO

from meshfold_testing.machine.page_cache import PageCache

__all__ = (
    "Machine",
    "Process",
    "Runner",
    "Scheduler",
    "SimulationEnded",
    "Sleeper",
    "Timer",
    "World",
    "current",
    "nanoseconds",
    "outside",
)

TURN_NS: Final = 1_000
#: After this many turns without an idle moment, each takes about as long as a real one.
#: So a loop that spins also gets to its end. The ready runners share that time, as if they ran in parallel.
BUSY_TURNS: Final = 2_000
BUSY_TURN_NS: Final = 50_000
#: The monotonic clock at the start. No real one is 0.
START_NS: Final = 1_000 * 10**9
#: Finalizers can wake threads, so the garbage collector runs only after fixed numbers of turns.
COLLECT_TURNS: Final = 20_000
#: The date on which every simulation begins.
START: Final = datetime(2030, 1, 1, tzinfo=UTC)
_WALL_AHEAD_NS: Final = int(START.timestamp()) * 10**9 - START_NS


def nanoseconds(seconds: float) -> int:
    """Convert seconds. The result is rounded up, so that a timer is never early."""
    return math.ceil(min(seconds, 1e10) * 1e9)


class SimulationEnded(BaseException):
    """Raised in the threads that still wait when the simulation ends."""


class Runner(ABC):
    """Something that takes turns."""

    def __init__(self, process: Process) -> None:
        self.process = process
        #: whether it waits for a turn
        self.is_ready = False

    @abstractmethod
    def take_turn(self) -> None:
        """Run until there is nothing more to do at once. The driver calls it."""


class _Current(threading.local):
    """What the calling thread runs. A thread outside the simulation runs nothing."""

    process: Process | None = None
    runner: Runner | None = None


current: Final = _Current()


def outside(call: Callable[[], object]) -> None:
    """Call a function as if from outside the simulation, because it has to wait for a real thread."""
    process = current.process
    current.process = None
    try:
        call()
    finally:
        current.process = process


class Timer:
    """A call that is due at some time."""

    __slots__ = ("call",)

    def __init__(self, call: Callable[[], object]) -> None:
        self.call: Callable[[], object] | None = call

    def cancel(self) -> None:
        """Do not call it."""
        self.call = None


class Sleeper(Runner):
    """One wait of the calling thread. Hand out `wake`, then call `sleep`."""

    def __init__(self, process: Process) -> None:
        super().__init__(process)
        self.was_woken = False
        #: whose turn the waiting thread was running
        self.blocks = current.runner
        self._is_over = False
        self._is_ended = False
        self._gate = _closed_gate()

    def wake(self) -> None:
        """End the wait. The thread resumes in a later turn."""
        if not self._is_over:
            self.was_woken = True
            self.time_out()

    def time_out(self) -> None:
        """End the wait as if its time were over."""
        if not self._is_over:
            self._is_over = True
            self.process.scheduler.make_ready(self)

    def end(self) -> None:
        """Make the wait raise `SimulationEnded`, unless it is over."""
        self._is_ended = not self._is_over
        self.time_out()

    def sleep(self, seconds: float | None = None) -> bool:
        """Let the others run until `wake`, for at most `seconds`. Return whether it was woken.

        :raises Ended: if the simulation ends meanwhile
        """
        scheduler = self.process.scheduler
        timer = None if seconds is None else scheduler.call_later(nanoseconds(seconds), self.time_out)
        scheduler.sleepers[self] = None
        scheduler.leave()
        self.wait_for_turn()
        if timer is not None:
            timer.cancel()
        if self._is_ended or (scheduler.ends_sleepers and not self.was_woken):
            raise SimulationEnded
        return self.was_woken

    def wait_for_turn(self) -> None:
        """Block the real thread until this runner has its turn."""
        self._gate.acquire()
        self.process.scheduler.sleepers.pop(self, None)

    def take_turn(self) -> None:
        """Let the thread run, and wait until it has blocked again or has ended."""
        self._gate.release()
        self.process.scheduler.wait_for_return()


class Scheduler:
    """Runs the turns and timers of all processes of one simulation."""

    def __init__(self, seed: int) -> None:
        #: the monotonic clock of all machines
        self.now_ns = START_NS
        self.turns = 0
        #: an ordered set of the waits that are not over
        self.sleepers: dict[Sleeper, None] = {}
        #: whether the test is over. Then `time.sleep` raises `SimulationEnded`
        self.is_ending = False
        #: whether a wait that is not woken raises `SimulationEnded`
        self.ends_sleepers = False
        #: the variables with which each thread begins
        self.context = contextvars.copy_context()
        self._random = random.Random(f"{seed} turns")
        self._ready: list[Runner] = []
        self._timers: list[tuple[int, int, Timer]] = []
        self._numbers = itertools.count()
        self._busy_turns = 0
        self._driver = 0
        self._returned = _closed_gate()
        self._finished = _closed_gate()
        self._is_done: Callable[[], bool] = bool
        self._error: BaseException | None = None

    @property
    def is_idle(self) -> bool:
        """Whether no runner waits for a turn."""
        return not self._ready

    def make_ready(self, runner: Runner) -> None:
        """Give a runner a turn soon. Idempotent until it has had it."""
        if not runner.is_ready:
            runner.is_ready = True
            self._ready.append(runner)

    def call_at(self, due_ns: int, call: Callable[[], object]) -> Timer:
        """Call a function between two turns, when the time has come.

        It belongs to no process, and must not block.
        """
        timer = Timer(call)
        heapq.heappush(self._timers, (due_ns, next(self._numbers), timer))
        return timer

    def call_later(self, after_ns: int, call: Callable[[], object]) -> Timer:
        """As `call_at`, after some time."""
        return self.call_at(self.now_ns + after_ns, call)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Give out turns until a condition holds, or nothing is left to do.

        Call it from outside the simulation.

        The calling thread only waits, so a signal such as Ctrl-C is raised here and never in simulated code.
        """
        self._is_done = is_done
        self._start_driver()
        try:
            self._finished.acquire()
        except BaseException:
            self._is_done = lambda: True
            # If a turn never ends, its thread is left behind.
            self._finished.acquire(timeout=1.0)
            raise
        if self._error is not None:
            raise self._error

    def leave(self) -> None:
        """Let the others run, because the calling thread blocks or ends."""
        if _thread.get_ident() == self._driver:
            self._start_driver()
        else:
            self._returned.release()

    def wait_for_return(self) -> None:
        """Block the driver until the thread that has the turn calls `leave`."""
        self._returned.acquire()

    def _start_driver(self) -> None:
        self._driver = 0
        drive = partial(self.context.copy().run, self._drive)
        outside(lambda: threading.Thread(target=drive, name="simulation", daemon=True).start())

    def _drive(self) -> None:
        ident = self._driver = _thread.get_ident()
        try:
            while not self._is_done() and (runner := self._next_runner()) is not None:
                current.process = runner.process
                current.runner = runner
                runner.take_turn()
                current.process = current.runner = None
                if self._driver != ident:
                    # The turn has blocked, and another thread has become the driver.
                    self._returned.release()
                    return
        except BaseException as error:  # noqa: BLE001 - `run_until` raises it
            self._error = error
        self._driver = 0
        self._finished.release()

    def _next_runner(self) -> Runner | None:
        """Move the time, call the timers that are due, and choose who runs."""
        ready = self._ready
        self._busy_turns = self._busy_turns + 1 if ready else 0
        self.now_ns += TURN_NS if self._busy_turns < BUSY_TURNS else max(TURN_NS, BUSY_TURN_NS // len(ready))
        self.turns += 1
        if self.turns % COLLECT_TURNS == 0:
            gc.collect(1)
        while True:
            self._call_due_timers()
            if not ready:
                return None
            runner = ready.pop(self._random.randrange(len(ready)) if len(ready) > 1 else 0)
            if runner.process.is_running:
                runner.is_ready = False
                return runner
            runner.process.held.append(runner)

    def _call_due_timers(self) -> None:
        """Call the timers that are due. While no runner is ready, advance the time to the next timer."""
        timers = self._timers
        while timers and (not self._ready or timers[0][0] <= self.now_ns):
            due_ns, _, timer = heapq.heappop(timers)
            call = timer.call
            if call is not None:
                timer.call = None
                self.now_ns = max(self.now_ns, due_ns)
                call()


def _closed_gate() -> _thread.LockType:
    gate = _thread.allocate_lock()
    gate.acquire()
    return gate


class SocketNetwork(Protocol):
    """What an event loop needs from the simulated network. `Network` implements it."""

    def listen(self, loop: Any, new_protocol: Callable[[], Any], port: int) -> asyncio.AbstractServer:
        """See `Network.listen`."""
        ...

    async def connect(
        self, loop: Any, new_protocol: Callable[[], Any], host: str, port: int
    ) -> tuple[asyncio.Transport, Any]:
        """See `Network.connect`."""
        ...


@dataclass(eq=False)
class World:
    """What all machines of one simulation share."""

    seed: int
    scheduler: Scheduler
    network: SocketNetwork
    #: called with the name of a machine and the message of an unhandled error
    on_failure: Callable[[str, str], None]
    #: all that were ever started
    processes: list[Process] = field(default_factory=list["Process"])
    #: the hashes of tasks. asyncio keeps the tasks of all loops in one set, which is slow if hashes are equal
    task_numbers: Iterator[int] = field(default_factory=itertools.count)
    #: who has last locked the file with this descriptor
    file_locks: dict[int, Process] = field(default_factory=dict[int, "Process"])
    #: the file that was last locked with this descriptor
    locked_files: dict[int, IO[Any]] = field(default_factory=dict[int, IO[Any]])
    page_cache: PageCache = field(default_factory=PageCache)


@dataclass(eq=False)
class Machine:
    """A computer with a wall clock, a disk and a network link.

    Faults are lists, because several can overlap.
    """

    world: World
    name: str
    #: how many processes have started here
    starts: int = 0
    #: how far the wall clock is ahead, in ns
    clock_errors: list[int] = field(default_factory=list[int])
    #: `in` or `out`: the directions in which the link is disconnected
    blocked_directions: list[str] = field(default_factory=list[str])
    #: ns that are added in each direction
    delays: list[int] = field(default_factory=list[int])
    #: bytes per second in each direction; the lowest counts
    bandwidths: list[float] = field(default_factory=list[float])
    #: for `in` and `out`: until when earlier bytes occupy the link
    busy_until_ns: dict[str, int] = field(default_factory=dict[str, int])
    #: the bytes that it has sent, and that were sent to it
    network_bytes: int = 0
    #: the disk is full while there is one
    disk_full_faults: list[object] = field(default_factory=list[object])

    def wall_ns(self) -> int:
        """Return the time of the wall clock, in ns since 1970 UTC."""
        wall_ns = self.world.scheduler.now_ns + _WALL_AHEAD_NS
        return wall_ns + sum(self.clock_errors) if self.clock_errors else wall_ns


class Process:
    """A program on a machine: threads and event loops that are paused and killed together."""

    def __init__(self, machine: Machine) -> None:
        machine.starts += 1
        machine.world.processes.append(self)
        self.machine = machine
        self.world = machine.world
        self.scheduler = machine.world.scheduler
        #: its source of random bytes
        self.random = random.Random(f"{self.world.seed} {machine.name} {machine.starts}")
        #: whether it gets turns
        self.is_running = True
        self.is_alive = True
        #: the runners that became ready while it got no turns
        self.held: list[Runner] = []
        #: its event loops that are not closed
        self.loops: dict[Runner, None] = {}
        self.signal_handlers: dict[int, Callable[[], object]] = {}
        #: its connections and servers, and what closes each
        self.sockets: dict[object, Callable[[], object]] = {}
        #: what else the system does when it ends, such as releasing a lock, by the thing that it is done to
        self.at_exit: dict[object, Callable[[], object]] = {}
        #: its `stdout` and `stderr`, unless they are those of the real process
        self.streams: dict[str, TextIO] = {}
        #: its copies of the pools of threads that it did not create
        self.thread_pools: dict[object, object] = {}
        self._pauses = 0

    def fail(self, text: str) -> None:
        """Report an error that nothing in this process has handled."""
        self.world.on_failure(self.machine.name, text)

    def pause(self) -> None:
        """Stop it as SIGSTOP does, until `resume` is called as often."""
        self._pauses += 1
        self.is_running = False

    def resume(self) -> None:
        """Undo one `pause`."""
        self._pauses -= 1
        if self.is_alive and not self._pauses:
            self.run_again()

    def run_again(self) -> None:
        """Give it turns, whatever has stopped it."""
        self.is_running = True
        for runner in self.held:
            runner.is_ready = False
            self.scheduler.make_ready(runner)
        self.held = []

    def terminate(self) -> None:
        """Send SIGTERM. It kills a process that has no handler for it."""
        self.signal_handlers.get(signal.SIGTERM, self.kill)()

    def disconnect(self) -> None:
        """Close its sockets."""
        while self.sockets:
            self.sockets.pop(next(iter(self.sockets)))()

    def kill(self) -> None:
        """End it as SIGKILL does: none of its code runs again. Idempotent."""
        self.is_alive = False
        self.is_running = False
        self.disconnect()
        while self.at_exit:
            self.at_exit.pop(next(iter(self.at_exit)))()
