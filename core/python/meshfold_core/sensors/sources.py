"""Sources of samples: one that polls a device, and one that a device driver calls."""

from collections.abc import Callable
from typing import Unpack

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.kernel.kernel import Kernel
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry, SleepingClock, plain_retry
from meshfold_core.model.route import Route
from meshfold_core.sensors.health import SensorHealthWatchdog

__all__ = ("LocalSensorSource", "ReactiveSensorSource")


class LocalSensorSource[T]:
    """Reads a device and publishes the sample, once for each `poll`.

    :param read: reads the device. If it raises, it is retried
    :param retry: the retry policy for failed reads. The default is `Retry(2)`
    :param health: a watchdog that is informed of every sample
    :param clock: sleeps between attempts. The default is the system clock
    """

    def __init__(
        self,
        graph: Kernel,
        route: Route[T],
        read: Callable[[], T],
        *,
        retry: Retry | None = None,
        health: SensorHealthWatchdog | None = None,
        clock: SleepingClock | None = None,
    ) -> None:
        require_plain("a sensor", read)
        self._source = ReactiveSensorSource(graph, route, health=health)
        self._read = read
        self._retry = plain_retry(retry or Retry(2))
        self._clock = clock
        self._failures = 0

    @property
    def failures(self) -> int:
        """The number of failed reads, including those that succeeded on a later attempt."""
        return self._failures

    def poll(self, **envelope: Unpack[Envelope]) -> Event[T]:
        """Read and publish one sample.

        :param envelope: as for `Graph.publish`
        :raises Exception: the error of the last attempt; nothing was published
        :raises EncodeError: if the sample does not match the route; nothing was published
        """
        return self._source.emit(self._retry.call(self._attempt, self._clock), **envelope)

    def _attempt(self) -> T:
        try:
            return self._read()
        except Exception:
            self._failures += 1
            raise


class ReactiveSensorSource[T]:
    """Publishes samples that a device driver passes to `emit`, from any thread."""

    def __init__(self, graph: Kernel, route: Route[T], *, health: SensorHealthWatchdog | None = None) -> None:
        self._graph = graph
        self._route = route
        self._health = health

    def emit(self, value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish one sample.

        :param envelope: as for `Graph.publish`
        :raises EncodeError: if the sample does not match the route; nothing was published
        """
        event = self._graph.publish(self._route, value, **envelope)
        if self._health is not None:
            self._health.beat()
        return event
