"""`PipelineEnds`: what brings the inputs of a pipeline into its graph, and takes its outputs away. A node does that."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from meshfold.core.model.route import Route
from meshfold.core.operators.operator import Installed, Operator

__all__ = ("PipelineEnds", "connected")

#: Takes the input routes and the output routes of a pipeline that was just installed.
PipelineEnds: TypeAlias = Callable[[Sequence[Route[Any]], Sequence[Route[Any]]], None]


def connected(operator: Operator, installed: Installed, ends: PipelineEnds | None) -> Operator:
    """Tell `ends` the routes of an operator, and return the operator. It is closed if `ends` raises."""
    if ends is not None:
        read = {row["route"] for row in installed.spec["inputs"]}
        inputs = [route for place, route in enumerate(installed.routes) if place in read]
        outputs = [route for place, route in enumerate(installed.routes) if place not in read]
        try:
            ends(inputs, outputs)
        except BaseException:
            operator.close()
            raise
    return operator
