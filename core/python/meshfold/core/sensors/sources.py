"""Sources of samples: one that polls a device, and one that a device driver calls."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar, Unpack

from meshfold.core.concurrency.async_functions import require_plain
from meshfold.core.kernel.kernel import Kernel
from meshfold.core.model.envelope import Envelope
from meshfold.core.model.event import Event
from meshfold.core.model.failure_policy import Retry
from meshfold.core.model.route import Route
from meshfold.core.sensors.health import SensorHealthWatchdog
from meshfold.core.sensors.retry_loop import RetryLoop, Sleeper

__all__ = ("LocalSensorSource", "ReactiveSensorSource")

T = TypeVar("T")


class LocalSensorSource(Generic[T]):
    """Reads a device and publishes the sample, once for each `poll`.

    :param read: reads the device. If it raises, it is retried
    :param retry: how often a failed read is repeated. None: `Retry(2)`
    :param health: a watchdog that is informed of every sample
    :param clock: sleeps between attempts. None: the system clock
    """

    def __init__(
        self,
        graph: Kernel,
        route: Route[T],
        read: Callable[[], T],
        *,
        retry: Retry | None = None,
        health: SensorHealthWatchdog | None = None,
        clock: Sleeper | None = None,
    ) -> None:
        require_plain("a sensor", read)
        self._source = ReactiveSensorSource(graph, route, health=health)
        self._read = read
        self._retry = RetryLoop(retry or Retry(2), clock)

    @property
    def failures(self) -> int:
        """The number of failed reads, including those that succeeded on a later attempt."""
        return self._retry.failures

    def poll(self, **envelope: Unpack[Envelope]) -> Event[T]:
        """Read and publish one sample.

        :param envelope: as for `Graph.publish`
        :raises Exception: the error of the last attempt; nothing was published
        :raises EncodeError: if the sample does not fit the route; nothing was published
        """
        return self._source.emit(self._retry.call(self._read), **envelope)


class ReactiveSensorSource(Generic[T]):
    """Publishes samples that a device driver passes to `emit`, from any thread."""

    def __init__(self, graph: Kernel, route: Route[T], *, health: SensorHealthWatchdog | None = None) -> None:
        self._graph = graph
        self._route = route
        self._health = health

    def emit(self, value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish one sample.

        :param envelope: as for `Graph.publish`
        :raises EncodeError: if the sample does not fit the route; nothing was published
        """
        event = self._graph.publish(self._route, value, **envelope)
        if self._health is not None:
            self._health.beat()
        return event
