"""The clocks, timers and blocking waits of a graph on a simulated machine.

An exception in one of the graph's user functions is reported as a failure of the test.
"""

from collections.abc import Callable

from meshfold_testing.machine.scheduler import Process, Runner, Timer, current
from meshfold_testing.machine.threads import Waiters

__all__ = ("host_of_new_graph",)


class SimulatedGraphHost(Runner):
    """Implements `meshfold.core.ports.GraphHost`. Its turns are those of the graph's alarm thread."""

    def __init__(self, process: Process) -> None:
        super().__init__(process)
        self._advance: Callable[[], object] = bool
        self._waiters = Waiters()
        self._alarm: Timer | None = None
        self._due_ns: int | None = None

    def now(self) -> tuple[int, int]:
        """Return the clocks of the graph's machine, regardless of the calling process."""
        return self.process.machine.wall_ns(), self.process.scheduler.now_ns

    def begin(self, advance: Callable[[], None]) -> None:
        """Set the function to call when the alarm fires."""
        self._advance = advance

    def set_alarm(self, after_ns: int | None, /) -> None:
        """Set the alarm to fire after `after_ns`, or clear it with None."""
        scheduler = self.process.scheduler
        due_ns = None if after_ns is None else scheduler.now_ns + after_ns
        if due_ns != self._due_ns:
            if self._alarm is not None:
                self._alarm.cancel()
            self._due_ns = due_ns
            self._alarm = None if due_ns is None else scheduler.call_at(due_ns, self._ring)

    def _ring(self) -> None:
        self._due_ns = None
        self.process.scheduler.make_ready(self)

    def take_turn(self) -> None:
        """Run the operators that are due."""
        try:
            self._advance()
        except BaseException as error:  # noqa: BLE001 - it fails the test
            self.process.fail(f"the alarm of a graph has died: {error!r}")

    def wait(self, seconds: float, /) -> None:
        """Block this thread until `notify`, or the time is over."""
        self._waiters.wait(seconds)

    def notify(self) -> None:
        """Wake the waiting threads."""
        self._waiters.wake_all()

    def failed(self, name: str, error: str, /) -> None:
        """Report an error of a user's function."""
        self.process.fail(f"{name} has raised {error}")


def host_of_new_graph() -> SimulatedGraphHost | None:
    """Return a host on the machine of the calling code."""
    return None if current.process is None else SimulatedGraphHost(current.process)
