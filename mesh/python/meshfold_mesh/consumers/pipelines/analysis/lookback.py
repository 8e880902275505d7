"""Computes the **lookback** of each output: how far back in event time its results depend on the input.

It decides whether a state is rebuilt, and which results a rewind recomputes. It decides no taint.
"""

import string
from collections.abc import Collection, Sequence
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.operators.stage import STATELESS
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.output_progress import ANNOUNCER
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_native import StageInfo

__all__ = (
    "assigns_times",
    "holds_events",
    "is_clocked",
    "is_stateful",
    "is_stateless",
    "lookahead_ns",
    "lookbacks",
    "open_ns",
    "rebuilt_from",
    "uses_clock",
    "window_before_ns",
    "window_ns",
)

#: Stages that use event time on durable inputs, and otherwise the clock.
_PACING: Final = frozenset(["coalesce", "debounce", "sample", "throttle"])
#: The stage for the delays of `hysteresis`. On live inputs, they also end by the clock.
_DELAY: Final = "hysteresis_delay"
#: Stages that act on the clock. So does `resequence` with `ns`.
_CLOCKED: Final = frozenset(["await_ack", "fan_in", "inbox", "quorum", "shadow", "silent_for", "watchdog"])
#: The behaviors of templates that act on the clock, or that give other results in a replay.
_CLOCKED_TEMPLATES: Final = frozenset(
    [
        "collect",
        "cron",
        "delay",
        "from_stream",
        "gather",
        "interval",
        "machine",
        "measure",
        "now",
        "pace",
        "random",
    ]
)
#: Stages of actors that only compare an event with the previous ones of its key.
_COMPARING: Final = frozenset(["dedupe", "distinct", "hysteresis", "with_key"])
#: The most days that each unit of a calendar window has, and the hours that daylight saving time can add.
_CALENDAR_DAYS: Final = {"d": 1, "w": 7, "mo": 31, "q": 92, "y": 366}
_SAVING_HOURS: Final = 2
#: The aggregates that use the last value before their window, however old it is.
_METERS: Final = ("increase", "time_weighted_mean")


def _calendar_ns(every: str) -> int:
    """Return an upper bound of the length of calendar windows, such as `3mo`."""
    unit = every.lstrip(string.digits)
    hours = int(every.removesuffix(unit)) * _CALENDAR_DAYS[unit] * 24 + _SAVING_HOURS
    return min(hours * 3600 * 10**9, END_OF_TIME_NS)


def _of_stage(stage: StageInfo, *, with_meters: bool = True) -> int:
    if stage.kind == "window_time":
        config = stage.config
        forms: Any = config.get("aggregate")
        if not isinstance(config.get("aggregate"), list):
            forms = [forms]
        if with_meters and any(form and form.get("what") in _METERS for form in forms):
            return END_OF_TIME_NS
        return int(config.get("width") or _calendar_ns(config["every"]))
    if stage.kind in _PACING:
        return int(stage.config.get("ns", 0))
    if stage.kind == _DELAY:
        return int(max(stage.config["high_for"], stage.config["low_for"]))
    return 0 if stage.kind in (*STATELESS, ANNOUNCER, "first_result") else END_OF_TIME_NS


def open_ns(stage: StageInfo) -> int:
    """Return for how long a stage usually keeps the effect of an event, other than a row of a table.

    A longer session, or a meter that was silent for longer, is tainted if it lacks input.
    """
    if stage.kind in ("lookup_join", "sort"):
        return 0
    if stage.kind in ("interval_join", "left_join"):
        return abs(int(stage.config["before"])) + abs(int(stage.config["after"]))
    if stage.kind == "window_session":
        return 2 * int(stage.config["gap"])
    return min(_of_stage(stage), 2 * _of_stage(stage, with_meters=False))


def is_clocked(stage: StageInfo) -> bool:
    """Return whether the final results of a stage may depend on the clock, although its input is stored."""
    return (
        stage.kind in _CLOCKED
        or (stage.kind == "template" and stage.config["behavior"] in _CLOCKED_TEMPLATES)
        or (stage.kind == "resequence" and "ns" in stage.config)
    )


def uses_clock(graph: Graph, *, has_live_inputs: bool) -> bool:
    """Return whether the final results of a graph may depend on the clock."""
    return any(
        is_clocked(stage) or (has_live_inputs and stage.kind in (*_PACING, _DELAY))
        for info in graph.operators()
        for stage in info.stages
    )


def lookahead_ns(graph: Graph) -> int:
    """Return by how much an input can be later than a result that depends on it."""
    stages = [stage for info in graph.operators() for stage in info.stages]
    if assigns_times(graph) or any(stage.kind == "template" for stage in stages):
        return END_OF_TIME_NS
    paced_ns = sum(int(stage.config.get("ns", 0)) for stage in stages if stage.kind in _PACING)
    return paced_ns + sum(int(stage.config["after"]) for stage in stages if stage.kind == "left_join")


def window_ns(graph: Graph) -> int:
    """Return the longest time that the windows and the pacing stages of one operator span together."""
    lengths = ([_of_stage(stage, with_meters=False) for stage in info.stages] for info in graph.operators())
    return max((sum(ns for ns in own if ns < END_OF_TIME_NS) for own in lengths), default=0)


def window_before_ns(graph: Dependencies, route: Route[Any]) -> int:
    """Return the length of the longest time window that leads to a route. 0 if there is none."""
    stages = (stage for name in graph.upstream([route]).operators for stage in graph.operators[name].stages)
    return max(
        (_of_stage(stage, with_meters=False) for stage in stages if stage.kind == "window_time"), default=0
    )


def assigns_times(graph: Graph) -> bool:
    """Return whether a stage takes the event time from the values."""
    return any(_sets_time(stage) for info in graph.operators() for stage in info.stages)


def _sets_time(stage: StageInfo) -> bool:
    functions: list[str] = stage.config.get("functions", []) if stage.kind == "foreign" else []
    clock: dict[str, Any] = stage.config.get("clock") or {}
    return "time" in clock or any(name.startswith("time ") for name in functions)


def is_stateful(graph: Graph) -> bool:
    """Return whether an event can affect what the operators of a graph do with other events."""
    return any(stage.kind not in STATELESS for info in graph.operators() for stage in info.stages)


def _of_operator(graph: Dependencies, name: str) -> int:
    """An actor takes a key without retained events for a new one, so meters and comparisons have a limit."""
    stages = graph.operators[name].stages
    if name not in graph.actors:
        return sum(map(_of_stage, stages))
    if not graph.actors[name].remembers:
        return 0
    if any(stage.kind in _COMPARING for stage in stages):
        return 1 + sum(_of_stage(stage) for stage in stages if stage.kind == _DELAY)
    own = sum(_of_stage(stage, with_meters=False) for stage in stages)
    return own if own == sum(map(_of_stage, stages)) else 2 * own


def is_stateless(graph: Dependencies, name: str) -> bool:
    """Return whether the results of an operator depend on no earlier event."""
    return not _of_operator(graph, name)


def holds_events(graph: Dependencies, name: str) -> bool:
    """Return whether an operator may have processed events whose results are still to come."""
    info = graph.operators[name]
    if all(stage.kind in (*STATELESS, *_COMPARING, ANNOUNCER) for stage in info.stages):
        return False
    is_actor_of_one_input = name in graph.actors and len(info.inputs) == 1
    return not is_actor_of_one_input or any(map(is_clocked, info.stages)) or _of_operator(graph, name) > 1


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
