"""Ephemeral routes: private, not replayable, and removed with all their state after a fixed time."""

from typing import TYPE_CHECKING, Unpack

from meshfold_core.concurrency.closing import Closing
from meshfold_core.errors import WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema
from meshfold_native import end_route, live_until, lives, now_ns, published, route_of

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.envelope import Envelope

__all__ = ("Ephemeral", "make_ephemeral")


class Ephemeral[T](Closing):
    """An ephemeral route, together with its owner's access to it. Created by `Flow.ephemeral`.

    Its events are tainted DET_NONREPLAYABLE, or DET_SEEDED_ENTROPY if they record a seed. The graph does not
    retain them, so `graph.latest` returns None and a new observer receives only new events. Only the `latest`
    property of this object returns the last event. When the lifetime expires, everything attached to the
    route is detached. The engine enforces the lifetime and the taints for every publisher.
    """

    def __init__(self, graph: Kernel, r: Route[T], seed: int | None) -> None:
        self.route = r
        self.seed = seed
        self._graph = graph
        self._last: Event[T] | None = None

    @property
    def open(self) -> bool:
        """Whether the lifetime has not ended."""
        return lives(self._graph, self.route)

    def publish(self, value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish a value. With a seed, the event's `correlation` is the seed unless another one is given.

        :raises WiringError: after the end of the lifetime
        :raises EncodeError: if the value does not match the schema
        """
        if not self.open:
            raise WiringError(
                f"the lifetime of {self.route.text} has ended",
                fix="create a new ephemeral route",
                item=self.route.text,
            )
        if self.seed is not None:
            envelope.setdefault("correlation", f"seed:{self.seed}")
        self._last = self._graph.publish(self.route, value, **envelope)
        return self._last

    @property
    def latest(self) -> Event[T] | None:
        """The last event. None before the first event and after the end of the lifetime."""
        return self._last if self.open else None

    def promote(self, to: Route[T]) -> Event[T]:
        """Publish the last value on a normal route.

        The new event has the last event as its parent and inherits its taints.

        :raises WiringError: if there is no value, or `to` is ephemeral, too
        :raises SchemaMismatch: if `to` has another schema
        """
        last = self.latest
        if last is None:
            raise WiringError(
                f"{self.route.text} has no value to promote", fix="publish one first", item=self.route.text
            )
        if to.addr.layer == "ephemeral":
            raise WiringError(f"{to.text} is ephemeral, too", fix="promote to a normal route", item=to.text)
        return self._graph.publish(to, last.value, parents=[last])

    def close(self) -> None:
        """End the lifetime now: detach everything and drop the last event. Idempotent."""
        self._last = None
        end_route(self._graph, self.route)


def make_ephemeral[T](
    graph: Kernel, owner: str, family: str, stream: str, schema: Schema[T], ttl_s: float, seed: int | None
) -> Ephemeral[T]:
    """Create an ephemeral route; see `Flow.ephemeral`."""
    if not 0 < ttl_s <= 31_536_000:
        raise WiringError(
            f"an ephemeral route cannot live {ttl_s} s",
            fix="use more than 0 and at most a year",
            item="ttl",
        )
    made = route(owner, family, stream, schema=schema, layer="ephemeral")
    if route_of(graph, made.tag) is not None and published(graph, made):
        raise WiringError(f"{made.text} was used before", fix="use another stream name", item=made.text)
    live_until(graph, made, now_ns(graph) + int(ttl_s * 1e9), seed is not None)
    return Ephemeral(graph, made, seed)
