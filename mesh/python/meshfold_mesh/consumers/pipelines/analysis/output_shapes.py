"""`OutputShape`: what a later version of a program has to know of the stages before an output."""

from collections.abc import Sequence
from itertools import dropwhile
from typing import Any, Final, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.operators.stage_shapes import is_significant
from meshfold_mesh.consumers.pipelines.analysis.actor_changes import digest
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.program_digest import key_digests
from meshfold_mesh.consumers.pipelines.analysis.state_sources import is_window_output
from meshfold_mesh.consumers.ranges import LAST_NS
from meshfold_native import StageInfo

__all__ = ("OutputShape", "output_shapes")

#: What the stages keep whose results may wait for later input, and those that may have no result for an item.
_HOLDING: Final = ("period", "delay", "window", "session", "sorted")
_SELECTING: Final = ("previous", "delay", "interval", "table")
_WAITS: Final = ("grace", "out_of_orderness")


class Holding(NamedTuple):
    """Some stages whose results wait for later input."""

    #: a digest of the settings that decide which input a result has, and when it is final
    timing: bytes
    #: by how much a result that they still hold can be older than their input, or 0 if there are none
    ns: int


class OutputShape(NamedTuple):
    """Digests and limits of the stages before an output."""

    holding: Holding
    #: the same without the window whose results the output has, and without the delays of timers
    inner: Holding
    #: a digest of the stages that assign keys
    keys: bytes
    #: whether input may have no result, so that the last result of a key does not show how far it has come
    selects: bool
    #: whether it has the results of a window, and each item is in only one of them
    is_disjoint: bool
    #: whether a window is among the stages
    has_window: bool
    #: the pause that ends a window, if it has the results of sessions
    gap_ns: int
    #: whether a `key_by` follows the last stage that waits, so that the results of a key are not in order
    is_regrouped: bool
    #: a digest of what decides which origins its results name
    origins: bytes


def _settings(stage: StageInfo) -> str:
    settings = (own for own in stage.config.items() if own[0] != "aggregate" and is_significant(own[0]))
    return repr((stage.kind, sorted(settings)))


def _clock(stage: StageInfo) -> dict[str, Any]:
    """Return its settings for event time. The `clock` of a watchdog is something else."""
    clock = stage.config.get("clock")
    return clock if isinstance(clock, dict) else {}


def _hold_ns(stage: StageInfo, timers_ns: int) -> int:
    span_ns = stage.config.get("gap") or stage.config.get("after", stage.traits.span_ns)
    if stage.traits.keeps in ("sorted", "all"):
        span_ns = timers_ns if _clock(stage).get("early") else 0
    return 1 + int(span_ns) + sum(int(_clock(stage).get(name, 0)) for name in _WAITS)


def _holding(stages: Sequence[StageInfo], timers_ns: int) -> Holding:
    """:param timers_ns: what counts for the timers of a function, whose times are not known"""
    hold_ns = sum(_hold_ns(stage, timers_ns) for stage in stages)
    return Holding(digest(sorted(map(_settings, stages))), min(LAST_NS, hold_ns))


def _selects(stage: StageInfo) -> bool:
    """`key_results` ends a `process`, and `with_key` begins a `scan`."""
    compares = stage.traits.keeps in _SELECTING and stage.kind != "with_key"
    return compares or stage.kind in ("take", "key_results") or stage.traits.selects


def _is_regrouped(wiring: Dependencies, route: Route[Any]) -> bool:
    open_routes = [(route, False)]
    seen: set[tuple[Route[Any], bool]] = set()
    while open_routes:
        if (step := open_routes.pop()) in seen:
            continue
        seen.add(step)
        open_routes += ((source, step[1]) for source in wiring.sources.get(step[0], ()))
        for info in (wiring.operators[name] for name in wiring.writers.get(step[0], ())):
            has_key = step[1]
            for stage in reversed(info.stages):
                if stage.traits.keeps in _HOLDING:
                    if has_key:
                        return True
                    break
                has_key |= stage.traits.sets_key
            else:
                open_routes += ((port.route, has_key) for port in info.inputs)
    return False


def _origins_digest(wiring: Dependencies, route: Route[Any]) -> bytes:
    """A stage names an origin after that of its input, its operator, and its place among those that wait."""

    def stages(name: str) -> list[tuple[str, bool]]:
        traits = [stage.traits for stage in reversed(wiring.operators[name].stages)]
        naming = (own for own in traits if own.sets_key or own.waits_for_origins or own.keeps in _HOLDING)
        last = dropwhile(lambda own: own.sets_key and name in wiring.writers.get(route, ()), naming)
        return [(own.keeps, own.sets_time) for own in last]

    operators, routes = wiring.upstream([route])
    inputs = sorted(own.address for own in routes if wiring.has_unknown_writer(own))
    return digest((inputs, sorted((name, own) for name in operators if (own := stages(name)))))


def _shape(graph: Graph, wiring: Dependencies, route: Route[Any]) -> OutputShape:
    writers = wiring.writers.get(route, [])
    names = (*wiring.upstream([route]).operators.difference(writers), *writers)
    stages = [stage for name in names for stage in wiring.operators[name].stages]
    holding = [own for own in stages if own.traits.keeps in _HOLDING or _clock(own)]
    is_window = is_window_output(wiring, route, with_keys=False)
    window = holding[-1].config if is_window else {}
    regrouping = [_settings(own) for own in stages if own.traits.sets_key and own.kind != "foreign"]
    return OutputShape(
        _holding(holding, LAST_NS),
        _holding(holding[:-1] if is_window else holding, 0),
        digest((sorted(regrouping), sorted(key_digests(graph, wiring, writers).values()))),
        any(map(_selects, stages)),
        is_window and window.get("slide") in (None, window.get("width")),
        any(own.traits.is_event_window for own in stages),
        window.get("gap", 0),
        _is_regrouped(wiring, route),
        _origins_digest(wiring, route),
    )


def output_shapes(
    graph: Graph, wiring: Dependencies, outputs: Sequence[Route[Any]]
) -> dict[str, OutputShape]:
    """Return the shape of each output, by its address."""
    return {route.address: _shape(graph, wiring, route) for route in outputs}
