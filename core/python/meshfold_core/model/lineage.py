"""Event lineage: where an event came from."""

from dataclasses import dataclass
from typing import Any, NamedTuple

from meshfold_core.model.event import Event

__all__ = ("Lineage", "ParentRange", "lineage_of")


class ParentRange(NamedTuple):
    """Evenly spaced events of one route and incarnation, from number `first` to `last` inclusive."""

    producer: bytes
    incarnation: bytes
    route_tag: bytes
    first: int
    last: int
    #: the difference between neighbours: 1,000 for the readings of one tag if 1,000 tags are polled in turn
    step: int = 1

    @property
    def numbers(self) -> range:
        """The sequence numbers of the events."""
        return range(self.first, self.last + 1, self.step)


@dataclass(frozen=True, slots=True)
class Lineage:
    """The lineage of an event, as returned by `Graph.lineage`: its parents, trace, operator and taints."""

    event: str
    route: str
    parents: tuple[ParentRange, ...]
    trace: bytes
    causality: str
    correlation: str | None
    taints: tuple[str, ...]
    time: int
    operator: str | None


def lineage_of(event: Event[Any]) -> Lineage:
    """Return the lineage of an event."""
    return Lineage(
        event=event.id,
        route=event.route.text,
        parents=tuple(ParentRange(*row) for row in event.parent_ranges),
        trace=event.trace,
        causality=event.causality,
        correlation=event.correlation,
        taints=tuple(event.taints),
        time=event.time,
        operator=event.operator,
    )
