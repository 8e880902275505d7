"""Computes the **lookback** of each output: how far back in event time its results depend on the input.

It decides whether a state is rebuilt, and which results a rewind recomputes. It decides no taint.
"""

from collections.abc import Collection, Sequence
from typing import Any

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.output_progress import ANNOUNCER
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_native import OperatorInfo, StageTraits

__all__ = (
    "assigns_times",
    "holds_events",
    "is_stateful",
    "is_stateless",
    "lookahead_ns",
    "lookbacks",
    "rebuilt_from",
    "uses_clock",
    "window_before_ns",
    "window_ns",
)


def _traits(*operators: OperatorInfo) -> list[StageTraits]:
    return [stage.traits for info in operators for stage in info.stages]


def uses_clock(graph: Graph, *, has_live_inputs: bool) -> bool:
    """Return whether the final results of a graph may depend on the clock."""
    return any(
        stage.keeps == "clocked" or (has_live_inputs and stage.keeps in ("period", "delay"))
        for stage in _traits(*graph.operators())
    )


def lookahead_ns(graph: Graph) -> int:
    """Return by how much an input can be later than a result that depends on it."""
    return min(sum(stage.lookahead_ns for stage in _traits(*graph.operators())), END_OF_TIME_NS)


def window_ns(graph: Graph) -> int:
    """Return the longest time that the windows and the pacing stages of one operator span together."""
    lengths = ([stage.span_ns for stage in _traits(info)] for info in graph.operators())
    return max((sum(ns for ns in own if ns < END_OF_TIME_NS) for own in lengths), default=0)


def window_before_ns(graph: Dependencies, route: Route[Any]) -> int:
    """Return the length of the longest time window that leads to a route. 0 if there is none."""
    stages = _traits(*(graph.operators[name] for name in graph.upstream([route]).operators))
    return max((stage.span_ns for stage in stages if stage.keeps == "window"), default=0)


def assigns_times(graph: Graph) -> bool:
    """Return whether a stage takes the event time from the values."""
    return any(stage.sets_time for stage in _traits(*graph.operators()))


def is_stateful(graph: Graph) -> bool:
    """Return whether an event can affect what the operators of a graph do with other events."""
    return not all(stage.is_stateless for stage in _traits(*graph.operators()))


def _of_operator(graph: Dependencies, name: str) -> int:
    """An actor takes a key without retained events for a new one, so meters and comparisons have a limit."""
    stages = _traits(graph.operators[name])
    lookback_ns = sum(stage.lookback_ns for stage in stages)
    if name not in graph.actors:
        return lookback_ns
    if not graph.actors[name].remembers:
        return 0
    if any(stage.keeps == "previous" for stage in stages):
        return 1 + sum(stage.span_ns for stage in stages if stage.keeps == "delay")
    span_ns = sum(stage.span_ns for stage in stages)
    return span_ns if span_ns == lookback_ns else 2 * span_ns


def is_stateless(graph: Dependencies, name: str) -> bool:
    """Return whether the results of an operator depend on no earlier event."""
    return not _of_operator(graph, name)


def holds_events(graph: Dependencies, name: str) -> bool:
    """Return whether an operator may have processed events whose results are still to come."""
    info = graph.operators[name]
    keeps = {stage.keeps for stage in _traits(info)}
    if info.label == ANNOUNCER or keeps <= {"nothing", "previous"}:
        return False
    is_actor_of_one_input = name in graph.actors and len(info.inputs) == 1
    return not is_actor_of_one_input or "clocked" in keeps or _of_operator(graph, name) > 1


def rebuilt_from(graph: Dependencies, inputs: Sequence[Route[Any]], name: str) -> set[Route[Any]]:
    """Return the inputs on which the state of an operator may depend."""
    if is_stateless(graph, name):
        return set()
    routes = graph.before([name]).routes
    is_unknown = any(graph.has_unknown_writer(route) and route not in inputs for route in routes)
    return set(inputs) if is_unknown else routes.intersection(inputs)


def lookbacks(
    graph: Dependencies,
    inputs: Sequence[Route[Any]],
    outputs: Sequence[Route[Any]],
    kept: Collection[str],
) -> dict[str, int]:
    """Return the lookback in ns, by address, of the outputs that depend on state which is rebuilt.

    :param kept: the operators whose state is not rebuilt
    """
    operators = graph.operators
    own = {name: _of_operator(graph, name) for name in operators}
    # An observer can publish on any route, from the results of any operator.
    unknown = sum(own.values()) if any(ns for name, ns in own.items() if name not in kept) else 0
    known = dict.fromkeys(inputs, 0)

    def of_operator(name: str) -> int:
        upstream = max((of_route(port.route) for port in operators[name].inputs), default=0)
        return upstream + own[name] if upstream or name not in kept else upstream

    def of_route(route: Route[Any]) -> int:
        if route not in known:
            known[route] = END_OF_TIME_NS  # applies if the route is in a cycle
            lookbacks = [
                *map(of_operator, graph.writers.get(route, ())),
                *map(of_route, graph.sources.get(route, ())),
            ]
            known[route] = unknown if graph.has_unknown_writer(route) else max(lookbacks, default=0)
        return known[route]

    return {route.address: ns for route in outputs if (ns := of_route(route))}
