"""Calls `check_invariants` of the objects that simulated processes have passed to `register_invariants`.

The objects of a process are checked when a node in it has started, before and after that node stops, when the
process is killed, and at the end of the test. A check takes no turn and no simulated time, and keeps no
object alive, so it does not change the run.
"""

import contextlib
import itertools
import traceback
from collections.abc import Generator
from functools import partial
from typing import Any
from unittest.mock import patch
from weakref import WeakValueDictionary

from meshfold_core.ports.invariants import HasInvariants, invariant_checkers
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_testing.machine.scheduler import Process, current
from meshfold_testing.timeline import Timeline, TimelineEntry

__all__ = ("InvariantChecker",)


class InvariantChecker:
    """The registered objects of one simulation, by process and in the order of their creation."""

    def __init__(self, timeline: Timeline) -> None:
        #: The first violation. Later ones may be its consequences, so checking ends with it.
        self.violation: TimelineEntry | None = None
        self._timeline = timeline
        self._instances: dict[Process, WeakValueDictionary[int, HasInvariants]] = {}
        self._numbers = itertools.count()

    @contextlib.contextmanager
    def installed(self) -> Generator[None]:
        """Collect new objects during the block, and check them when a node starts or stops."""
        start = NodeLifecycle.start
        stop = NodeLifecycle.stop

        async def checked_start(*arguments: Any, **options: Any) -> None:
            await start(*arguments, **options)
            self._check(current.process)

        async def checked_stop(*arguments: Any, **options: Any) -> None:
            self._check(current.process)
            await stop(*arguments, **options)
            self._check(current.process)

        invariant_checkers.append(self._register)
        try:
            with patch.multiple(NodeLifecycle, start=checked_start, stop=checked_stop):
                yield
        finally:
            invariant_checkers.remove(self._register)

    def check_all(self) -> None:
        """Check the objects of all processes that are alive."""
        for process in self._instances:
            self._check(process)

    def _register(self, instance: HasInvariants) -> None:
        process = current.process
        if process is None or not process.is_alive:
            return
        if process not in self._instances:
            self._instances[process] = WeakValueDictionary()
            process.at_exit[self] = partial(self._on_exit, process)
        self._instances[process][next(self._numbers)] = instance

    def _on_exit(self, process: Process) -> None:
        self._check(process)
        del self._instances[process]

    def _check(self, process: Process | None) -> None:
        if process is None or process not in self._instances or process.scheduler.is_ending or self.violation:
            return
        for instance in list(self._instances[process].values()):
            try:
                instance.check_invariants()
            except Exception as error:  # noqa: BLE001 - it fails the test, and must not reach the node
                text = f"an invariant of {type(instance).__name__} is violated: {error}"
                self.violation = self._timeline.add(process.machine.name, f"{text}\n{traceback.format_exc()}")
                return
