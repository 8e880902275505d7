"""The interface through which a graph uses its host's clock and scheduler."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Protocol

from meshfold_core.ports.clock import Clock

__all__ = ("GraphHost", "new_graph_host")


class GraphHost(Clock, Protocol):
    """Replaces the operating system as the source of time and blocking for one graph.

    A host runs one thread at a time. It is needed because the engine makes system calls directly, so patching
    `time` and `threading` has no effect on it. A graph with its own clock keeps that clock and sets no alarm.
    """

    def begin(self, advance: Callable[[], None]) -> None:
        """Register the alarm callback. Called once, after the graph is created."""
        ...

    def set_alarm(self, after_ns: int | None, /) -> None:
        """Set the alarm to fire after `after_ns`, replacing any earlier alarm. None cancels it."""
        ...

    def wait(self, seconds: float, /) -> None:
        """Block this thread until `notify` is called, for at most `seconds`."""
        ...

    def notify(self) -> None:
        """Wake all threads that are in `wait`. This must not block or use the graph."""
        ...

    def failed(self, name: str, error: str, /) -> None:
        """Record that the observer or operator with this name has raised an error."""
        ...


def _operating_system() -> None:
    """A graph on a real machine has no host."""


#: Makes the host of each new graph.
new_graph_host: ContextVar[Callable[[], GraphHost | None]] = ContextVar(
    "new_graph_host", default=_operating_system
)
