"""The clock of a task's graph.

Its steady time does not advance while no node runs the task, or while the task waits to retry.
"""

from meshfold_core.ports.clock import Clock

__all__ = ("TaskClock",)


class TaskClock:
    """Moves only between the steps of a task, unless it `flows`."""

    def __init__(self, source: Clock, steady_ns: int) -> None:
        self._source = source
        self._offset_ns = steady_ns - source.now()[1]
        self._paused_until_ns: int | None = None
        # The steady time of a graph begins at the wall time that it reads first.
        self._now = steady_ns, steady_ns
        #: whether each reading moves it, because actors date events and set timers between the steps
        self.flows = False

    def now(self) -> tuple[int, int]:
        """See `Clock.now`."""
        if self.flows:
            self.step()
        return self._now

    def step(self) -> int:
        """Advance to the current time, and return the steady time in nanoseconds."""
        wall_ns, mono_ns = self._source.now()
        self._now = wall_ns, max(self._now[1], mono_ns + self._offset_ns)
        return self._now[1]

    def pause(self, seconds: float) -> None:
        """Pause the steady time, so that no window closes while an event is being retried."""
        pause_ns = round(seconds * 1e9)
        self._paused_until_ns = self._source.now()[1] + pause_ns
        self._offset_ns -= pause_ns

    @property
    def paused_s(self) -> float:
        """The rest of the pause; 0 if there is none."""
        until_ns = self._paused_until_ns
        return 0.0 if until_ns is None else max(0, until_ns - self._source.now()[1]) / 1e9
