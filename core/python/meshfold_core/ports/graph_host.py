"""The protocol for what a graph needs of the machine it runs on."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Protocol

from meshfold_core.ports.clock import Clock

__all__ = ("GraphHost", "new_graph_host")


class GraphHost(Clock, Protocol):
    """Gives one graph its time, and does its waiting, in place of the operating system.

    It runs one thread at a time.

    The engine calls the system directly, so replacing `time` and `threading` does not reach it.
    A graph with a clock of its own keeps that clock, and sets no alarm.
    """

    def begin(self, advance: Callable[[], None]) -> None:
        """Note what to call when the alarm rings. Called once, when the graph exists."""
        ...

    def set_alarm(self, after_ns: int | None, /) -> None:
        """Ring after so many ns, in place of the earlier alarm. None: do not ring."""
        ...

    def wait(self, seconds: float, /) -> None:
        """Block this thread until `notify`, for at most so many seconds."""
        ...

    def notify(self) -> None:
        """Let all threads that `wait` go on. It must not block, or use the graph."""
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
