"""`BlankStates`: the states that operators had before a cut was restored, so that a rewound reader can begin with them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

from meshfold._native import notes, notes_downstream
from meshfold.core import Graph, Route
from meshfold.core.errors import WiringError
from meshfold.core.operators.operator import Installed, Operator

__all__ = ("BlankStates",)


class BlankStates:
    """The first states of the operators of one graph."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._blank: dict[int, list[bytes]] = {}

    def capture(self) -> None:
        """Keep the present states of the operators that are new."""
        installed = [info.id for info in self._graph.operators()]
        self._blank = {number: self._blank[number] for number in installed if number in self._blank}
        for number in installed:
            if number not in self._blank:
                # The next cut reports a state that cannot be saved.
                with contextlib.suppress(WiringError):
                    self._blank[number] = Operator(self._graph, number).checkpoint()

    def behind(self, route: Route[Any]) -> list[int]:
        """Return the numbers of the operators that the events of a route can reach."""
        reached = {id(note) for note in notes_downstream(self._graph, route) if isinstance(note, Installed)}
        return [number for number, note in notes(self._graph).items() if id(note) in reached]

    def restore(self, route: Route[Any], others: Iterable[Route[Any]]) -> None:
        """Give the operators behind a route their first states.

        :param others: the other routes whose readers save their positions with these states
        :raises WiringError: if an operator also has events of one of those, or is an actor; nothing was changed
        """
        numbers = self.behind(route)
        shared = {number: other for other in others for number in self.behind(other)}
        for info in self._graph.operators():
            if info.id in numbers and info.id in shared:
                raise WiringError(
                    f"{info.name} also has the events of {shared[info.id].text}, which would not come again",
                    fix="to compute the results again, run the program on a node with another name",
                    item=info.name,
                )
            if info.id in numbers and (info.label == "actor" or info.id not in self._blank):
                raise WiringError(
                    f"{info.name} cannot begin again with an empty state",
                    fix="to compute the results again, run the program on a node with another name",
                    item=info.name,
                )
        for number in numbers:
            Operator(self._graph, number).restore(self._blank[number])
