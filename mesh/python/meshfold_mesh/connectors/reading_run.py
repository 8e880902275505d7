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
    """Add to the lists before `keys` is used."""

    readings: list[Reading] = field(default_factory=list[Reading])
    #: their checked times, in ns
    times: list[int | None] = field(default_factory=list[int | None])
    #: their `SourceRepeats.digest`
    offsets: list[bytes] = field(default_factory=list[bytes])
    #: the keys whose snapshots were left out, because they have not changed
    confirmed: list[str | None] = field(default_factory=list[str | None])
    #: see `last_current`, for the first `_indexed` readings
    _current: dict[str | None, int] = field(default_factory=dict[str | None, int])
    _indexed: int = 0

    def last_current(self, key: str | None) -> int | None:
        """Return the index of the last reading of a key so far that is not history."""
        for index in range(self._indexed, len(self.readings)):
            if self.readings[index].kind != "history":
                self._current[self.readings[index].key] = index
        self._indexed = len(self.readings)
        return self._current.get(key)

    def without_history(self) -> ReadingRun:
        """Return the current readings with their times."""
        kept = [index for index, reading in enumerate(self.readings) if reading.kind != "history"]
        return ReadingRun([self.readings[index] for index in kept], [self.times[index] for index in kept])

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
