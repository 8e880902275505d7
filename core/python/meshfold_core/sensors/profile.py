"""Device profiles, which measure whether a device stays within the limits of its class.

Sizes, rate, order, timestamps and retention are measured on the route of the running device, which declares
nothing itself.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Self

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route

__all__ = ("EmbeddedDeviceProfile", "Finding")

#: Maximum number of events in one inspection.
INSPECT_EVENTS_MAX = 4096


@dataclass(frozen=True)
class Finding:
    """The result of one check: the measured value, the limit, and what to do if the check failed."""

    check: str
    ok: bool
    measured: str
    limit: str
    fix: str = ""

    def __str__(self) -> str:
        return f"{'ok  ' if self.ok else 'FAIL'} {self.check}: {self.measured} (limit {self.limit})" + (
            f"; {self.fix}" if self.fix and not self.ok else ""
        )


@dataclass(frozen=True)
class EmbeddedDeviceProfile:
    """The limits of a class of devices. Create one with `scalar_sensor` or `bulk_sensor`.

    :param inline_bytes_max: the largest payload inside an event, in bytes
    :param rate_hz_max: events per second, by device time
    :param retained_bytes_max: payload bytes that the route retains in memory
    :param bulk: whether the device produces large payloads.
        They belong on the bulk layer and are opened on demand
    """

    name: str
    inline_bytes_max: int
    rate_hz_max: float
    retained_bytes_max: int
    bulk: bool = False

    @classmethod
    def scalar_sensor(cls, name: str = "scalar sensor", *, rate_hz_max: float = 100.0) -> Self:
        """Return the profile of a sensor with single values: up to 64 bytes each, 1 KiB retained."""
        return cls(name, inline_bytes_max=64, rate_hz_max=rate_hz_max, retained_bytes_max=1024)

    @classmethod
    def bulk_sensor(cls, name: str = "bulk sensor", *, rate_hz_max: float = 20.0) -> Self:
        """Return the profile of a camera or scanner.

        Its events describe a payload, which readers open on demand.
        """
        return cls(name, inline_bytes_max=256, rate_hz_max=rate_hz_max, retained_bytes_max=4096, bulk=True)

    def inspect(self, graph: Graph, route: Route[Any], run: Callable[[], object]) -> tuple[Finding, ...]:
        """Run the device and check what it publishes.

        :param run: makes the device work for the time to be measured. It must publish at least two events
        :raises WiringError: if there are fewer than two events
        """
        require_plain("a profile", run)
        with graph.stream(
            route, replay_latest=False, capacity=INSPECT_EVENTS_MAX, overflow="drop_oldest"
        ) as stream:
            run()
            events = list(stream.blocking(timeout=0))
        if len(events) < 2:
            raise WiringError(
                f"{len(events)} events on {route.text} are too few to check a device",
                fix="let the device run longer",
                item=route.text,
            )
        return (*self._of_events(events), *self._of_route(graph, route, events))

    def _of_events(self, events: Sequence[Event[Any]]) -> Iterator[Finding]:
        largest = max(_inline_bytes(event) for event in events)
        yield Finding(
            "inline payload",
            largest <= self.inline_bytes_max,
            f"{largest} bytes",
            f"{self.inline_bytes_max} bytes",
            "publish a reference and open the payload on demand" if self.bulk else "send less, or pack it",
        )
        seconds = (events[-1].time - events[0].time) / 1e9
        rate = (len(events) - 1) / seconds if seconds > 0 else float("inf")
        yield Finding(
            "rate",
            rate <= self.rate_hz_max,
            f"{rate:.1f} Hz by device time",
            f"{self.rate_hz_max:.1f} Hz",
            "sample less often, or stamp events with the device's time"
            if seconds <= 0
            else "sample less often",
        )
        backwards = sum(1 for earlier, later in pairwise(events) if later.time < earlier.time)
        yield Finding(
            "device time", backwards == 0, f"{backwards} steps back", "0", "stamp by a monotonic clock"
        )
        producers = {(event.producer, event.incarnation) for event in events}
        holes = (
            sum(1 for earlier, later in pairwise(events) if later.seq != earlier.seq + 1)
            if len(producers) == 1
            else 0
        )
        yield Finding(
            "one producer",
            len(producers) == 1,
            f"{len(producers)} producers",
            "1",
            "give each device its route",
        )
        yield Finding(
            "sequence", holes == 0, f"{holes} gaps", "0", "publish in one place, drop before publishing"
        )

    def _of_route(self, graph: Graph, route: Route[Any], events: Sequence[Event[Any]]) -> Iterator[Finding]:
        layer = route.address.split(".")[1]
        expected = "bulk" if self.bulk else "not bulk"
        yield Finding(
            "layer", (layer == "bulk") == self.bulk, layer, expected, "declare the route on that layer"
        )
        kept = sum(_inline_bytes(event) for event in events if graph.lineage(event.id) is not None)
        yield Finding(
            "retention",
            kept <= self.retained_bytes_max,
            f"{kept} bytes kept",
            f"{self.retained_bytes_max} bytes",
            "graph.flow.retain(route, history=...)",
        )


def _inline_bytes(event: Event[Any]) -> int:
    payload = event.payload
    return 0 if payload is None else len(payload)
