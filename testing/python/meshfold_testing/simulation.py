"""The lifecycle of one simulation.

A `Simulation` owns the machines of one test. It patches the operating system calls while it runs, detects a
hanging test, and shuts down every simulated process at the end.
"""

import asyncio
import contextlib
import gc
import inspect
import logging
import os
import random
import shutil
import tempfile
import traceback
from collections.abc import Awaitable, Callable, Generator
from pathlib import Path
from typing import Any, Final

from meshfold_core.errors import WiringError
from meshfold_core.ports.graph_host import new_graph_host
from meshfold_testing.invariants import InvariantChecker
from meshfold_testing.machine.event_loop import EventLoop
from meshfold_testing.machine.graph_host import host_of_new_graph
from meshfold_testing.machine.network import Network
from meshfold_testing.machine.scheduler import Machine, Process, Scheduler, World, current, nanoseconds
from meshfold_testing.machine.system import simulated_system
from meshfold_testing.machine.threads import start_program
from meshfold_testing.timeline import MeshFailed, Timeline

__all__ = ("Simulation",)


#: Simulated seconds after which a test that waits without a timeout is considered to hang.
HANGS_S: Final = 300
#: At the end, tasks are cancelled and the time jumps, for at most this many rounds.
#: Threads are then stopped in the same way.
END_ROUNDS: Final = 60
END_JUMP_S: Final = 5
END_MOMENT_S: Final = 0.005
#: The settings of the real machine must not reach simulated nodes.
_SETTINGS: Final = ("MESHFOLD_", "NATS_", "OTEL_")


class Simulation:
    """Runs the coroutines of a test in a simulated process, and all other processes with them.

    Close it afterwards.
    """

    def __init__(self, seed: int) -> None:
        #: holds the folders of all machines
        self.folder = Path(tempfile.mkdtemp(prefix="meshfold-")).resolve()
        self.scheduler = Scheduler(seed)
        self.scheduler.context.run(new_graph_host.set, host_of_new_graph)
        self.network = Network(self.scheduler, seed)
        self.timeline = Timeline(self.network, self.folder)
        self.invariants = InvariantChecker(self.timeline)
        self.world = World(seed, self.scheduler, self.network, self._on_failure)
        self._random_state = random.Random(f"{seed} module").getstate()
        self._loop = EventLoop(Process(self.add_machine("test")))
        self._has_begun = False

    def add_machine(self, name: str) -> Machine:
        """Connect a new machine to the network."""
        machine = self.network.machines[name] = Machine(self.world, name)
        return machine

    def check_inside(self) -> None:
        """Check that the calling code runs in this simulation.

        :raises WiringError: if it does not
        """
        if current.process is None or current.process.world is not self.world:
            raise WiringError(
                "this mesh is used outside its simulation",
                fix="use it in an `async def` test or fixture, or in the function that you pass"
                " to `simulate`",
                item="mesh",
            )

    def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run the simulation until `await work()` has ended. Return its result, or raise its exception.

        :raises TimeoutError: if it has waited for five simulated minutes, and has set no timeout
        :raises MeshFailed: if an object has violated its invariants
        """
        if current.process is not None:
            raise WiringError("a simulation cannot run inside another one", item="mesh")

        async def main() -> T:
            try:
                return await work()
            finally:
                self.invariants.check_all()

        with self._entered():
            if not self._has_begun:
                self._has_begun = True
                start_program(self._loop.process, self._loop.run_forever)
            task = self.scheduler.context.run(self._loop.create_task, main())
            watch = _HangDetector(self._loop)
            try:
                self.scheduler.run_until(lambda: task.done() or watch.hangs)
            finally:
                watch.stop()
        if not task.done():
            raise TimeoutError(f"the test has waited for {HANGS_S} simulated seconds, at:\n{_waits_at(task)}")
        result = task.result()
        if violation := self.invariants.violation:
            raise MeshFailed(
                f"{violation.who}: {violation.text}\nThis is a bug in Meshfold. Please report it."
            )
        return result

    @contextlib.contextmanager
    def _entered(self) -> Generator[None]:
        """Change what all threads of the real process share, and change it back."""
        with contextlib.ExitStack() as undo:
            undo.enter_context(simulated_system())
            undo.enter_context(self.invariants.installed())
            undo.enter_context(_environment(MESHFOLD_CONTEXTS=str(self.folder / "contexts")))
            if gc.isenabled():
                undo.callback(gc.enable)
            gc.disable()
            undo.callback(self._leave_random, random.getstate())
            random.setstate(self._random_state)
            handler = _LogHandler(self.timeline, self._on_failure)
            logging.getLogger().addHandler(handler)
            undo.callback(logging.getLogger().removeHandler, handler)
            yield

    def _leave_random(self, outer_state: Any) -> None:
        self._random_state = random.getstate()
        random.setstate(outer_state)

    def _on_failure(self, who: str, text: str) -> None:
        if not self.scheduler.is_ending:
            self.timeline.add_failure(who, text)

    async def report_dead_tasks(self) -> None:
        """Add a failure for each task that raised an exception which was never retrieved."""
        # The task's owner may be about to retrieve it.
        await asyncio.sleep(END_MOMENT_S)
        for loop in self._loops():
            loop.report_dead_tasks()

    def close(self) -> None:
        """End all processes, and remove their folders. Idempotent.

        Tasks are cancelled, so their `finally` blocks run now.
        That includes the tasks of processes that were killed.
        """
        if self.scheduler.is_ending:
            return
        self.scheduler.is_ending = True
        logging_was = logging.getLogger().manager.disable
        logging.disable()
        try:
            with self._entered():
                self._end_processes()
        finally:
            logging.disable(logging_was)
            shutil.rmtree(self.folder, ignore_errors=True)

    def _cancel_tasks(self) -> None:
        scheduler = self.scheduler
        for _ in range(END_ROUNDS):
            tasks = [task for loop in self._loops() if loop.is_running() for task in loop.unfinished_tasks()]
            if not tasks:
                break
            for task in tasks:
                # One that has not begun may be a cleanup, which would then never run.
                # It is cancelled in the next round.
                if not _is_yet_to_begin(task):
                    task.cancel()
            # A function that blocks its event loop would keep all tasks there from ending.
            for sleeper in list(scheduler.sleepers):
                if isinstance(sleeper.blocks, EventLoop):
                    sleeper.end()
            self._run_a_moment()
            scheduler.now_ns += nanoseconds(END_JUMP_S)

    def _end_processes(self) -> None:
        scheduler = self.scheduler
        processes = self.world.processes
        # Without sockets, nothing waits for a response.
        for process in processes:
            process.disconnect()
        self._cancel_tasks()
        scheduler.ends_sleepers = True
        for _ in range(END_ROUNDS):
            if not scheduler.sleepers:
                break
            for sleeper in list(scheduler.sleepers):
                sleeper.time_out()
            self._run_a_moment()
        for loop in self._loops():
            loop.abandon()
        for process in processes:
            process.kill()
        # As the system does for a process that ends.
        # A cleanup may have been cancelled before it came to its lock.
        for file in self.world.locked_files.values():
            file.close()

    def _loops(self) -> list[EventLoop]:
        runners = (runner for process in self.world.processes for runner in process.loops)
        return [runner for runner in runners if isinstance(runner, EventLoop)]

    def _run_a_moment(self) -> None:
        scheduler = self.scheduler
        for process in self.world.processes:
            process.run_again()
        # All processes share the moment.
        end_ns = scheduler.now_ns + nanoseconds(END_MOMENT_S) * (1 + len(self.world.processes) // 10)
        scheduler.run_until(lambda: scheduler.now_ns >= end_ns)


class _HangDetector:
    """Notices that the test's event loop has had no turn for a long time, and has no timer."""

    def __init__(self, loop: EventLoop) -> None:
        self.hangs = False
        self._loop = loop
        self._turns = -1
        self._look()

    def _look(self) -> None:
        loop = self._loop
        scheduler = loop.process.scheduler
        self.hangs = loop.turns == self._turns and not loop.timers
        self._turns = loop.turns
        self._timer = scheduler.call_later(nanoseconds(HANGS_S), self._look)
        if self.hangs:
            scheduler.make_ready(loop)

    def stop(self) -> None:
        self._timer.cancel()


def _waits_at(task: asyncio.Task[Any]) -> str:
    frames = []
    waiting: Any = task.get_coro()
    while frame := getattr(waiting, "cr_frame", None):
        frames.append((frame, frame.f_lineno))
        waiting = waiting.cr_await
    return "".join(traceback.StackSummary.extract(frames[1:]).format())


class _LogHandler(logging.Handler):
    """Puts the warnings of simulated code into the timeline.

    Meshfold logs an error when one of its tasks has died.
    """

    def __init__(self, timeline: Timeline, on_failure: Callable[[str, str], None]) -> None:
        super().__init__(logging.WARNING)
        self._timeline = timeline
        self._on_failure = on_failure

    def emit(self, record: logging.LogRecord) -> None:
        if current.process is not None:
            is_failure = record.levelno >= logging.ERROR and record.name.partition(".")[0] == "meshfold"
            add = self._on_failure if is_failure else self._timeline.add_warning
            add(current.process.machine.name, self.format(record))


@contextlib.contextmanager
def _environment(**variables: str) -> Generator[None]:
    removed = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith(_SETTINGS)}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(removed)


def _is_yet_to_begin(task: asyncio.Task[Any]) -> bool:
    coroutine = task.get_coro()
    return inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
