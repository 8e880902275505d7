"""`Dependencies`: which operators and routes of a graph lead to which others."""

from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from meshfold_core.flow.connections import Connection
from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.operators.graph_state import named_operators
from meshfold_core.operators.operator import installed_actors
from meshfold_native import notes

__all__ = ("Dependencies", "Upstream")


class Upstream(NamedTuple):
    """The operators and routes from which events can reach some routes, including those routes."""

    operators: set[str]
    routes: set[Route[Any]]


class Dependencies:
    """The wiring of a graph. Operators have the names under which their state is saved."""

    def __init__(self, graph: Graph) -> None:
        self.operators = named_operators(graph)
        names = {info.id: name for name, info in self.operators.items()}
        self.actors = {names[actor.number]: actor for actor in installed_actors(graph)}
        #: the operators that write each route
        self.writers: dict[Route[Any], list[str]] = {}
        #: the routes that are connected to each route
        self.sources: dict[Route[Any], list[Route[Any]]] = {}
        for name, info in self.operators.items():
            for written in (info.sink, *(side.route for side in info.sides)):
                if written is not None:
                    self.writers.setdefault(written, []).append(name)
        for note in notes(graph).values():
            if isinstance(note, Connection):
                self.sources.setdefault(note.sink, []).append(note.source)
        self._ports = {port for actor in self.actors.values() for port in actor.port_routes}

    def has_unknown_writer(self, route: Route[Any]) -> bool:
        """Return whether events can get to a route only from outside, or from an observer."""
        return not (route in self.writers or route in self.sources or route in self._ports)

    def has_source_actor(self) -> bool:
        """Return whether there is an actor that no event from outside can reach, such as a timer."""
        return any(not any(map(self.has_unknown_writer, self.before([name]).routes)) for name in self.actors)

    def merged_routes(self) -> set[Route[Any]]:
        """Return the routes whose events may meet in one input of a stage."""
        unions = [
            name
            for name, info in self.operators.items()
            if any(s.traits.values == "merged" for s in info.stages)
        ]
        shared = [
            route
            for route in (*self.writers, *self.sources)
            if len(self.writers.get(route, ())) + len(self.sources.get(route, ())) > 1
        ]
        return self.before(unions).routes | self.upstream(shared).routes

    def upstream(self, routes: Iterable[Route[Any]], *, until: Collection[str] = ()) -> Upstream:
        """Follow routes back to the inputs.

        :param until: operators that are included, but whose inputs are not followed
        """
        reached = Upstream(set(), set())
        waiting = list(routes)
        while waiting:
            if (route := waiting.pop()) not in reached.routes:
                reached.routes.add(route)
                waiting += self.sources.get(route, ())
                for name in self.writers.get(route, ()):
                    reached.operators.add(name)
                    waiting += () if name in until else (port.route for port in self.operators[name].inputs)
        return reached

    def before(self, names: Iterable[str]) -> Upstream:
        """Return what is upstream of operators."""
        return self.upstream(port.route for name in names for port in self.operators[name].inputs)
