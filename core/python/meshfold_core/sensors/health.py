"""Sensor health, which reports on a route whether a sensor is still sending samples."""

import threading
from typing import Literal

from meshfold_core.durations import Duration, positive_ns
from meshfold_core.kernel.kernel import Kernel
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.route import Route
from meshfold_core.ports.clock import Clock

__all__ = ("SensorHealthWatchdog",)

Health = Literal["waiting", "ok", "stale"]


class SensorHealthWatchdog:
    """Publishes the state of a sensor on a text route whenever it changes. Thread-safe.

    The state is `waiting` before the first sample, `ok`, or `stale`. Call `check` regularly to
    detect a silent sensor, for instance with `ManagedRunLoop(watchdog.check, ...)`. `beat` sets the
    state to `ok` at once.

    :param stale_after: the time without a sample, by the monotonic clock, after which the sensor is stale
    :raises WiringError: if `stale_after` is not above 0
    """

    def __init__(
        self, graph: Kernel, route: Route[str], *, stale_after: Duration, clock: Clock | None = None
    ) -> None:
        self._graph = graph
        self._route = route
        self._limit_ns = positive_ns(stale_after, "stale_after")
        self._clock = clock or SystemClock()
        self._lock = threading.Lock()
        self._began_ns = self._clock.now()[1]
        self._last_ns: int | None = None
        self._state: Health = "waiting"
        graph.publish(route, self._state)

    @property
    def state(self) -> Health:
        """The state that was published last."""
        return self._state

    def beat(self) -> None:
        """Record that a sample has arrived."""
        with self._lock:
            self._last_ns = self._clock.now()[1]
            self._become("ok")

    def check(self) -> Health:
        """Update the state by the time, and return it. A sensor without any sample becomes stale, too."""
        with self._lock:
            since_ns = self._clock.now()[1] - (self._began_ns if self._last_ns is None else self._last_ns)
            if since_ns >= self._limit_ns:
                self._become("stale")
            return self._state

    def _become(self, state: Health) -> None:
        if state != self._state:
            self._state = state
            self._graph.publish(self._route, state)
