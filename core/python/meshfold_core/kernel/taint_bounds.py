"""Taint bounds: the taints that the events of a route may have, declared before any event arrives."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_native import bound_taints as native_bound_taints
from meshfold_native import taint_bound as native_taint_bound

if TYPE_CHECKING:
    from meshfold_native import GraphBase

__all__ = ("TaintBound", "bound_taints", "taint_bound")


@dataclass(frozen=True, slots=True)
class TaintBound:
    """The declared taints of a route, and the taints that its events have had.

    :param declared: the allowed taints; None: nothing was declared, so all are allowed
    :param seen: every taint of any event since this graph started,
        including events that are no longer retained
    """

    route: str
    declared: frozenset[Taint] | None
    seen: frozenset[Taint]


def bound_taints(graph: GraphBase, r: Route[Any], taints: Iterable[Taint | str]) -> None:
    """See `Flow.bound_taints`."""
    native_bound_taints(graph, r, [str(taint) for taint in taints])


def taint_bound(graph: GraphBase, r: Route[Any]) -> TaintBound:
    """See `Flow.taint_bound`."""
    declared, seen = native_taint_bound(graph, r)
    return TaintBound(
        r.text,
        None if declared is None else frozenset(map(Taint, declared)),
        frozenset(map(Taint, seen)),
    )
