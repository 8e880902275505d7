"""The debug route on which a graph publishes the failures of its observers and operators."""

from __future__ import annotations

import contextlib
import weakref
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema
from meshfold_native import declare, failure_rows, on_failure

if TYPE_CHECKING:
    from meshfold_native import GraphBase
__all__ = ("Failure", "failures_route")

_OWNER_BYTES_MAX: Final = 40


class Failure(msgspec.Struct, frozen=True):
    """One failure of an observer or operator.

    :param name: the name of the observer or operator
    :param route: the route that it read; empty for an operator
    :param error: the type and message of the exception
    :param number: the number of failures of the graph so far
    """

    name: str
    route: str
    error: str
    number: int


def failures_route(graph: GraphBase, name: str) -> Route[Failure]:
    """Return the debug route on which failures are published; see `Flow.failures_route`."""
    owner = name.encode()[:_OWNER_BYTES_MAX].decode(errors="ignore") or "graph"
    made = route(owner, "graph", "failures", schema=Schema.json(Failure), plane="debug", variant="debug")
    declare(graph, made)
    on_failure(graph, partial(_publish, weakref.ref(graph), made))
    return made


def _publish(held: weakref.ref[GraphBase], to: Route[Failure], name: str, at: str, error: str) -> None:
    graph = held()
    if graph is None or at == to.text:
        return
    # If the route has no room, the failure is still in `failures()`.
    with contextlib.suppress(MeshfoldError):
        graph.try_publish(to, Failure(name, at, error, failure_rows(graph)[0]))
