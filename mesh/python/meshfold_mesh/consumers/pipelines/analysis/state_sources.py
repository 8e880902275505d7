"""What the state of each operator is computed from, and so what a rebuild needs.

This module uses no network and no clock.
"""

from collections.abc import Collection, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.operators.operator import Installed
from meshfold_core.operators.stage_shapes import shapes_of
from meshfold_mesh.consumers.pipelines.analysis.actor_changes import digest
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import rebuilt_from, window_before_ns
from meshfold_mesh.consumers.pipelines.analysis.output_progress import ANNOUNCER
from meshfold_mesh.consumers.pipelines.analysis.read_time import is_read_time
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_native import InputInfo, OperatorInfo, notes

__all__ = (
    "RebuildNeeds",
    "depends_on_clock",
    "filters_windows",
    "is_window_output",
    "rebuild_needs",
    "source_digests",
    "unstored_inputs",
    "window_widths",
)


class RebuildNeeds(NamedTuple):
    """What it takes to rebuild some state."""

    #: by stored input: the age up to which its events affect that state, in ns
    ages_ns: dict[Route[Any], int]
    #: why no replay can rebuild it, or an empty string
    obstacle: str = ""


def source_digests(graph: Graph, wiring: Dependencies) -> dict[str, bytes]:
    """Return, for each operator but the actors, a digest of its stages and of all that leads to them.

    As in `stage_shapes.py`, a `map` or `filter` does not count. Nor do the names of intermediate routes,
    or an actor that is not native, which is like a function.
    """
    installed = notes(graph)

    def stages(name: str) -> list[str]:
        if name in wiring.actors:
            return [wiring.actors[name].definition] if wiring.actors[name].is_native else []
        note = installed.get(wiring.operators[name].id)
        return list(filter(None, shapes_of(note, 0))) if isinstance(note, Installed) else []

    def sources(route: Route[Any]) -> tuple[list[str], list[str]]:
        operators, routes = wiring.upstream([route])
        return (
            sorted(own.address for own in routes if wiring.has_unknown_writer(own)),
            sorted(stage for name in operators for stage in stages(name)),
        )

    return {
        name: digest((stages(name), [sources(port.route) for port in info.inputs]))
        for name, info in wiring.operators.items()
        if name not in wiring.actors and info.label != ANNOUNCER
    }


def is_window_output(graph: Dependencies, route: Route[Any], *, with_keys: bool = True) -> bool:
    """Return whether a route gets only the results of one window on event time.

    :param with_keys: whether they must still have the keys of their windows
    """
    writers = [graph.operators[name] for name in graph.writers.get(route, ())]
    if len(writers) != 1 or route in graph.sources or writers[0].sink != route:
        return False
    traits = (stage.traits for stage in reversed(writers[0].stages))
    last = next((own for own in traits if (own.sets_key and with_keys) or not own.is_stateless), None)
    return last is not None and last.is_event_window


def filters_windows(graph: Dependencies, route: Route[Any]) -> bool:
    """Return whether a route `is_window_output`, but may lack the results of some closed windows."""
    if not is_window_output(graph, route):
        return False
    (name,) = graph.writers[route]
    stages = takewhile(lambda stage: stage.traits.is_stateless, reversed(graph.operators[name].stages))
    return any(stage.traits.selects for stage in stages)


def window_widths(graph: Dependencies, outputs: Sequence[Route[Any]]) -> dict[str, int]:
    """Return the width in ns of each output that `is_window_output`, by address. A session has 0."""
    return {
        route.address: window_before_ns(graph, route) for route in outputs if is_window_output(graph, route)
    }


def depends_on_clock(graph: Dependencies, names: Collection[str]) -> bool:
    """Return whether operators depend on what an actor has emitted by the clock, which is not stored."""
    actors = {*names, *graph.before(names).operators} & graph.actors.keys()
    return any(stage.traits.keeps == "clocked" for name in actors for stage in graph.operators[name].stages)


def _is_table_port(operator: OperatorInfo, port: InputInfo) -> bool:
    return port.port not in ("in", "left") and operator.stages[port.stage].traits.keeps in ("latest", "table")


def unstored_inputs(graph: Dependencies, inputs: Sequence[Route[Any]], name: str) -> list[Route[Any]]:
    """Return the inputs of which an operator's state needs events that are not stored.

    A table needs only its latest values.
    """
    info = graph.operators[name]

    def is_table(route: Route[Any]) -> bool:
        readers = (graph.operators[other] for other in (name, *graph.before([name]).operators))
        tables = [port.route for reader in readers for port in reader.inputs if _is_table_port(reader, port)]
        only_joins = all(
            stage.traits.values == "joined" or not stage.traits.usual_reach_ns for stage in info.stages
        )
        return only_joins or route in graph.upstream(tables).routes

    needed = rebuilt_from(graph, inputs, name)
    return [
        route
        for route in inputs
        if route in needed
        and not (route.has_history or is_read_time(route) or (route.latest and is_table(route)))
    ]


def _age_ns(graph: Dependencies, name: str, route: Route[Any]) -> int:
    """Return an upper bound of the time for which an event of an input affects an operator's state."""
    age_ns = 0
    for info in (graph.operators[other] for other in {name, *graph.before([name]).operators}):
        ports = [port for port in info.inputs if route in graph.upstream([port.route]).routes]
        if any(_is_table_port(info, port) for port in ports):
            return END_OF_TIME_NS
        if ports or info is graph.operators[name]:
            stages = info.stages[min((port.stage for port in ports), default=0) :]
            age_ns += sum(stage.traits.usual_reach_ns for stage in stages)
    return age_ns


def rebuild_needs(
    graph: Dependencies, inputs: Sequence[Route[Any]], names: Collection[str], *, has_side_effects: bool
) -> RebuildNeeds:
    """Return what it takes to rebuild the state of stateful operators from some inputs."""
    if names and has_side_effects:
        return RebuildNeeds({}, "a replay would repeat the side effects of its actors")
    if depends_on_clock(graph, names):
        return RebuildNeeds({}, "it depends on an actor that uses the clock")
    ages_ns: dict[Route[Any], int] = {}
    for name in sorted(names):
        if unstored := unstored_inputs(graph, inputs, name):
            return RebuildNeeds({}, f"the events of {unstored[0].text} are not stored")
        for route in filter(rebuilt_from(graph, inputs, name).__contains__, inputs):
            if route.has_history and (age_ns := _age_ns(graph, name, route)):
                ages_ns[route] = max(age_ns, ages_ns.get(route, 0))
    return RebuildNeeds(ages_ns)
