"""`ReadingRun`: consecutive good readings of a source, which are published in columns."""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.ports.connectors import Reading

__all__ = ("ReadingRun",)


@dataclass
class ReadingRun:
    """Add to the lists before anything else is used."""

    readings: list[Reading] = field(default_factory=list[Reading])
    #: their checked times, in ns
    times: list[int | None] = field(default_factory=list[int | None])
    #: their `SourceRepeats.digest`
    offsets: list[bytes] = field(default_factory=list[bytes])

    @cached_property
    def keys(self) -> list[str | None]:
        """Their keys."""
        return [reading.key for reading in self.readings]

    @property
    def is_uniform(self) -> bool:
        """Whether `publish` can take them: none has a trace, and all or none have a key, and a time."""
        count = len(self.readings)
        return (
            count > 0
            and self.keys.count(None) in (0, count)
            and self.times.count(None) in (0, count)
            and not any([reading.traceparent for reading in self.readings])  # noqa: C419 - it is faster
        )

    def publish(self, graph: Graph, route: Route[Any]) -> None:
        """Publish as many as the route has room for. It raises the errors of `Graph.publish_many`."""
        run = self.part(0, graph.flow.room(route))
        if run.readings:
            graph.publish_many(
                route,
                [reading.value for reading in run.readings],
                times=None if run.times[0] is None else run.times,
                keys=None if run.keys[0] is None else cast("list[str]", run.keys),
            )

    def part(self, start: int, end: int) -> ReadingRun:
        """Return the readings between two indexes."""
        if not start and end >= len(self.readings):
            return self
        return ReadingRun(self.readings[start:end], self.times[start:end], self.offsets[start:end])
