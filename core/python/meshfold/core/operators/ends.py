"""`PipelineEnds`: what brings the inputs of a pipeline into its graph, and takes its outputs away. A node does that."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeAlias

from meshfold._native import GraphBase
from meshfold.core.operators.operator import Installed, Operator, install

__all__ = ("MovableOperator", "PipelineEnds", "connected")


class MovableOperator(Operator):
    """The operator of a pipeline, which its node may move to another graph."""

    def __init__(self, graph: GraphBase, installed: Installed) -> None:
        super().__init__(graph, install(graph, installed))
        self._installed = installed
        self._moving = threading.Lock()
        self._first_state: list[bytes] | None = None
        self.is_removed = False
        spec = installed.spec
        read = {row["route"] for row in spec["inputs"]}
        self.name: str = spec["name"]
        self.inputs = [route for place, route in enumerate(installed.routes) if place in read]
        self.outputs = [route for place, route in enumerate(installed.routes) if place not in read]

    def move_to(self, graph: GraphBase) -> None:
        """Continue in another graph, with the state that it had before its first move. Does nothing once it is closed."""
        with self._moving:
            if not self.is_removed:
                self._first_state = self._first_state or self.checkpoint()
                super().close()
                self._edge = install(graph, self._installed)
                self._graph = graph
                self.restore(self._first_state)

    def close(self) -> None:
        """Remove the operator."""
        with self._moving:
            self.is_removed = True
        super().close()


#: Takes the operator of a pipeline that was just installed.
PipelineEnds: TypeAlias = Callable[[MovableOperator], None]


def connected(graph: GraphBase, installed: Installed, ends: PipelineEnds | None) -> Operator:
    """Install an operator, and give it to `ends`. It is closed if `ends` raises."""
    if ends is None:
        return Operator(graph, install(graph, installed))
    operator = MovableOperator(graph, installed)
    try:
        ends(operator)
    except BaseException:
        operator.close()
        raise
    return operator
