"""`Shutdown`: the first phase of a node's stop, in which its application code finishes.

Once the shutdown has begun, no component starts application code for new work, and the rest of the node keeps
working. All components wait for their running code until the same deadline, and log what they cut off.
"""

import asyncio
import contextlib
import math
import threading
from collections.abc import Callable, Generator, Sequence
from typing import Any, Final

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.logs import get_logger
from meshfold_mesh.base.polling import poll_until

__all__ = ("CLOSING_S", "SHUTDOWN_TIMEOUT_S", "Caller", "Running", "Shutdown", "current_caller", "listed")

#: The default of the setting `shutdown_timeout`.
SHUTDOWN_TIMEOUT_S: Final = 30.0
#: Seconds that a process supervisor should allow for the second phase: checkpoints, flushing and leaving.
CLOSING_S: Final = 30.0
#: Maximum number of calls or routes that one log message names.
NAMED_MAX: Final = 8

#: Returns a description of each call of application code that is in progress.
Running = Callable[[], Sequence[str]]
Caller = asyncio.Task[Any] | threading.Thread

_log = get_logger("meshfold.node")


def current_caller() -> Caller:
    """Return the running task, or else the current thread."""
    with contextlib.suppress(RuntimeError):
        if (task := asyncio.current_task()) is not None:
            return task
    return threading.current_thread()


class Shutdown:
    """The deadline of one node's shutdown. Except for `track`, use it in the node's event loop."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s: Final = timeout_s
        self.has_begun = False
        #: the task or thread that runs the node's `with` block, and therefore waits for the shutdown
        self.owner: Caller | None = None
        self._deadline_s = math.inf
        self._begun = asyncio.Event()
        self._deadline_changed = asyncio.Event()
        self._tracked: dict[Running, None] = {}
        self._included: Shutdown | None = None

    def track(self, running: Running) -> Callable[[], None]:
        """Keep the node working while a component runs application code. Return a function that ends this."""
        self._tracked[running] = None
        return lambda: self._tracked.pop(running, None)

    @contextlib.contextmanager
    def including(self, other: Shutdown) -> Generator[None]:
        """During the block, extend this shutdown to another node, whose code uses this one."""
        untrack = self.track(other.running)
        self._included = other
        if self.has_begun:
            self.begin()
        try:
            yield
        finally:
            self._included = None
            untrack()

    def running(self) -> list[str]:
        """Describe the running code of all tracked components."""
        return [call for running in list(self._tracked) for call in running()]

    def begin(self, timeout_s: float = math.inf) -> None:
        """Accept no new work from now on. Later calls can only shorten the time that is left."""
        now_s = asyncio.get_running_loop().time()
        self._deadline_s = min(self._deadline_s, now_s + min(timeout_s, self.timeout_s))
        self.has_begun = True
        self._begun.set()
        self._deadline_changed.set()
        self._deadline_changed.clear()
        if self._included is not None:
            self._included.begin(self._deadline_s - now_s)

    async def wait_until_begun(self) -> None:
        """Wait for `begin`."""
        await self._begun.wait()

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline has passed."""
        return asyncio.get_running_loop().time() >= self._deadline_s

    async def wait_until_overdue(self) -> None:
        """Wait for `begin`, and then until the deadline."""
        await self._begun.wait()
        now = asyncio.get_running_loop().time
        while not self.is_overdue and await wait_for_event(self._deadline_changed, self._deadline_s - now()):
            pass

    async def wait_until_idle(self) -> None:
        """After `begin`, wait until no tracked code runs, or until the deadline."""
        if calls := self.running():
            _log.info("the node is stopping, and waits up to %g s for %s", self.timeout_s, listed(calls))
        await poll_until(lambda: self.is_overdue or not self.running())

    async def finish(self, running: Running, timeout_s: float | None = None) -> None:
        """Wait for the code of one component that is closing, with or without its node.

        What still runs after the timeout or at the node's deadline is logged. The caller then cuts it off.

        :param timeout_s: replaces the setting, for a wait that is not part of closing
        """
        now = asyncio.get_running_loop().time
        end_s = now() + (self.timeout_s if timeout_s is None else timeout_s)
        await poll_until(lambda: self.is_overdue or now() >= end_s or not running())
        if calls := running():
            advice = f"; to allow more than {self.timeout_s:g} s, raise the setting shutdown_timeout"
            _log.warning(
                "code that has not finished is cut off: %s%s",
                listed(calls),
                advice if timeout_s is None else "",
            )


def listed(names: Sequence[str]) -> str:
    """Join the first names for a log message, and count the others."""
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
