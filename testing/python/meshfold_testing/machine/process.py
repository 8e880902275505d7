"""`Machine` and `Process`: what lasts over a restart, and what does not."""

from __future__ import annotations

import itertools
import random
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import IO, TYPE_CHECKING, Any, Final, TextIO

from meshfold_testing.machine.scheduler import START_NS, Runner, Scheduler

if TYPE_CHECKING:
    from meshfold_testing.machine.network import Network

__all__ = ("Machine", "Process", "World")

#: The date on which every simulation begins.
START: Final = datetime(2030, 1, 1, tzinfo=UTC)
_WALL_AHEAD_NS: Final = int(START.timestamp()) * 10**9 - START_NS


@dataclass(eq=False)
class World:
    """What all machines of one simulation share."""

    seed: int
    scheduler: Scheduler
    network: Network
    #: takes the name of a machine, and the text of an error that nothing there has handled
    on_failure: Callable[[str, str], None]
    #: all that were ever started
    processes: list[Process] = field(default_factory=list["Process"])
    #: the hashes of tasks. asyncio keeps the tasks of all loops in one set, which is slow if hashes are equal
    task_numbers: Iterator[int] = field(default_factory=itertools.count)
    #: who has last locked the file with this descriptor
    file_locks: dict[int, Process] = field(default_factory=dict[int, "Process"])
    #: the file that was last locked with this descriptor
    locked_files: dict[int, IO[Any]] = field(default_factory=dict[int, IO[Any]])


@dataclass(eq=False)
class Machine:
    """A computer with a wall clock, a disk and a line to the network.

    Faults are lists, because several can overlap.
    """

    world: World
    name: str
    #: how many processes have started here
    starts: int = 0
    #: how far the wall clock is ahead, in ns
    clock_errors: list[int] = field(default_factory=list[int])
    #: `in` or `out`: where the line carries nothing
    blocked_directions: list[str] = field(default_factory=list[str])
    #: ns that are added in each direction
    delays: list[int] = field(default_factory=list[int])
    #: bytes per second in each direction; the lowest counts
    bandwidths: list[float] = field(default_factory=list[float])
    #: for `in` and `out`: until when earlier bytes fill the line
    busy_until_ns: dict[str, int] = field(default_factory=dict[str, int])
    #: the disk is full while there is one
    disk_full_faults: list[object] = field(default_factory=list[object])

    def wall_ns(self) -> int:
        """Return the time of the wall clock, in ns since 1970 UTC."""
        return self.world.scheduler.now_ns + _WALL_AHEAD_NS + sum(self.clock_errors)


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
        #: its copies of the pools of threads that it has not made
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
