"""Finds the sinks of a gateway file whose messages can return to them, through a source of that file.

Each output of an actor is assumed to depend on all its inputs.
"""

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Any

from meshfold_connectors.gateway.document import GatewayDocument
from meshfold_connectors.topics import Publication, TopicFilter
from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route
from meshfold_mesh.connectors.side_routes import quality_route, refused_route

__all__ = ("LoopCheck",)


class LoopCheck:
    """The flow of events in a file. Its vertices have the names of their tables, such as `sinks.back`.

    :param connectors: the valid sources and sinks, by name
    """

    def __init__(
        self, document: GatewayDocument, routes: Mapping[str, Route[Any]], connectors: Mapping[str, object]
    ) -> None:
        self._names = {route.address: name for name, route in routes.items()}
        self._fleets = {name: route for name, route in routes.items() if route.placeholders}
        self._next = defaultdict[str, list[str]](list)
        for link in document.network.connections:
            ends = (document.network.exposed.get(end, end) for end in (link.source, link.sink))
            start, end = (
                f"routes.{end}" if end in routes else f"actors.{end.partition('.')[0]}" for end in ends
            )
            self._next[start] += self._readers(routes[link.sink]) if link.sink in routes else [end]
        filters: dict[str, Sequence[TopicFilter]] = {}
        for name, source in document.sources.items():
            if name in connectors:
                filters[f"sources.{name}"] = getattr(connectors[name], "topic_filters", ())
                into = routes[source.into]
                for route in (into, quality_route(into), refused_route(into)):
                    self._next[f"sources.{name}"] += self._readers(route)
        self._publications: dict[str, Publication] = {}
        for name, sink in document.sinks.items():
            publication = getattr(connectors.get(name), "publication", None)
            if isinstance(publication, Publication) and not sink.allow_loop:
                self._publications[name] = publication
                self._next[f"routes.{sink.of}"].append(f"sinks.{name}")
                self._next[f"sinks.{name}"] = [
                    source
                    for source, own in filters.items()
                    if any(each.receives(publication) for each in own)
                ]

    def _readers(self, written: Route[Any]) -> list[str]:
        """Return the routes that get the events of one, including those with placeholders."""
        fleets = (name for name, fleet in self._fleets.items() if fleet.addr.covers(written.addr))
        return [f"routes.{name}" for name in (self._names.get(written.address), *fleets) if name is not None]

    def require_no_loop(self, sink: str) -> None:
        """Raise `WiringError` if the messages of a sink can return to it."""
        if path := self._cycle(f"sinks.{sink}"):
            raise WiringError(
                f"what it writes to {self._publications[sink].template:.100} can return to it, so one message"
                f" could loop for ever: {' -> '.join(path):.500}",
                fix="write to a topic that the source does not read, or narrow the source. If a filter ends"
                " the loop, or it is intended, set allow_loop = true for the sink",
                item=sink,
            )

    def _cycle(self, start: str) -> list[str]:
        """Return the shortest path from a vertex back to itself, or an empty list."""
        previous: dict[str, str] = {}
        waiting = deque([start])
        while waiting and start not in previous:
            vertex = waiting.popleft()
            for following in self._next[vertex]:
                if following not in previous:
                    previous[following] = vertex
                    waiting.append(following)
        if start not in previous:
            return []
        path = [start, previous[start]]
        while path[-1] != start:
            path.append(previous[path[-1]])
        return path[::-1]
