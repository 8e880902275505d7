"""Named parts of a graph: everything installed inside a `with` block is listed and closed together."""

from collections.abc import Callable
from contextvars import Token
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from meshfold_core.errors import WiringError
from meshfold_core.kernel.edge import Owner, building
from meshfold_native import edges, operators

if TYPE_CHECKING:
    from meshfold_core.kernel.edge import Edge
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase

__all__ = ("Part", "edges_of")


class Part:
    """A named part of a graph.

    Created by `Graph.part`. A part inside another one has a name such as `outer/inner`.

    At the end of the `with` block, everything in the part keeps running. `close` detaches it in reverse
    order, including inner parts, and stops the networks of actors that were started in the block. If the
    block raises, everything that was installed in it is closed.
    """

    def __init__(self, graph: GraphBase, name: str) -> None:
        if not name or "/" in name:
            raise WiringError(
                f"a part cannot have the name {name!r}", fix="use a name without '/'", item="part"
            )
        self._graph = graph
        self.name = name
        self.parts: list[Part] = []
        self._edges: list[Edge] = []
        self._cleanups: list[Callable[[], object]] = []
        self._token: Token[Owner | None] | None = None

    def __enter__(self) -> Self:
        outer = building.get()
        if isinstance(outer, Part) and outer._graph is self._graph:
            self.name = f"{outer.name}/{self.name}"
            outer.parts.append(self)
        self._token = building.set(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._token is not None:
            building.reset(self._token)
            self._token = None
        if error is not None:
            self.close()

    @property
    def input_routes(self) -> tuple[Route[Any], ...]:
        """The routes that the part reads and does not publish on, sorted by address."""
        read, made = self._flow()
        return tuple(sorted(read - made, key=lambda r: r.address))

    @property
    def output_routes(self) -> tuple[Route[Any], ...]:
        """The routes that the part publishes on, sorted by address."""
        return tuple(sorted(self._flow()[1], key=lambda r: r.address))

    def _flow(self) -> tuple[set[Route[Any]], set[Route[Any]]]:
        mine = {edge.number for edge in self._edges}
        read: set[Route[Any]] = set()
        made: set[Route[Any]] = set()
        for operator in operators(self._graph):
            if operator.id in mine:
                read |= {entry.route for entry in operator.inputs}
                made |= {output.route for output in operator.sides}
                made |= {operator.sink} if operator.sink is not None else set()
        read |= {edge.route for edge in edges(self._graph) if edge.id in mine}
        made |= {edge.sink for edge in self._edges if edge.sink is not None}
        for part in self.parts:
            inner_read, inner_made = part._flow()
            read = read | inner_read
            made = made | inner_made
        return read, made

    def take(self, graph: GraphBase, edge: Edge) -> None:
        """Add an edge that was installed in the block. Edges of other graphs are ignored."""
        if graph is self._graph:
            self._edges.append(edge)
            self._cleanups.append(edge.close)

    def defer(self, graph: GraphBase, close: Callable[[], object]) -> None:
        """Add the cleanup of something that was started in the block. Those of other graphs are ignored."""
        if graph is self._graph:
            self._cleanups.append(close)

    def close(self) -> None:
        """Detach everything that was installed in the part, including inner parts. Idempotent."""
        for part in reversed(self.parts):
            part.close()
        while self._cleanups:
            self._cleanups.pop()()
        self._edges.clear()

    def __repr__(self) -> str:
        return f"<Part {self.name} of {len(self._edges)} edges>"


def edges_of(part: Part) -> list[Edge]:
    """Return the edges and operators of a part and its inner parts."""
    own = part._edges  # pyright: ignore[reportPrivateUsage] # they are not part of a part's interface
    return [*own, *(edge for inner in part.parts for edge in edges_of(inner))]
