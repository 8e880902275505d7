"""Rejects a stage that would wait for the final results of a whole fleet, unless the user has said so."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias

from meshfold_core.errors import WiringError
from meshfold_core.flow.connections import connections
from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_native import OperatorInfo, StageInfo

__all__ = ("require_choice_of_results",)

#: What the values at a stage are: those of a fleet, by device or by a shared key, or windows of such a key.
_Values: TypeAlias = Literal["other", "devices", "shared", "provisional"]
_ORDER: Final[tuple[_Values, ...]] = ("other", "devices", "shared", "provisional")
#: What an error calls a stage, if its kind would not tell a user.
_NAMES: Final = {
    "rolling": "an aggregate",
    "sort": "a stage with out_of_orderness",
    "window_count": "a count window",
    "window_session": "a session window",
    "with_key": "a function with a state",
    "with_time": "a function with a state",
}


def _ways(stage: StageInfo) -> list[str]:
    functions: list[str] = stage.config.get("functions", []) if stage.kind == "foreign" else []
    return [function.partition(" ")[0] for function in functions]


def _after(name: str, info: OperatorInfo, stage: StageInfo, values: _Values) -> _Values:
    if stage.traits.chooses_results:
        return "other" if values == "provisional" else values
    if values == "provisional":
        dropping = [way for way in _ways(stage) if way in ("filter", "flat_map")]
        if not stage.traits.takes_provisional and info.label != "connect":
            what = dropping[0] if dropping else _NAMES.get(stage.kind, stage.kind)
            first = 'put .results("first") before it'
            final = '.results("final")'
            if info.label == "actor":
                what = f"the actor {info.name}"
                first = 'give the window results = "first"'
                final = 'results = "final"'
            raise WiringError(
                f"{name} has {what} behind a window of all devices, whose results are not final while one of"
                " them is offline",
                fix=f"{first} to act on time, on a result that may be incomplete, or {final} to wait",
                item="results",
            )
    if values == "devices" and stage.traits.shares_keys:
        return "shared"
    is_window = stage.traits.keeps == "window" and not stage.config["clock"].get("watermark")
    return "provisional" if values == "shared" and is_window else values


def _outputs(
    name: str, graph: Graph, known: Mapping[Route[Any], _Values]
) -> Iterator[tuple[Route[Any], _Values]]:
    """Yield the routes that are fed from the known ones, and their values."""
    for connection in connections(graph).values():
        if connection.source in known:
            yield connection.sink, known[connection.source]
    for info in graph.operators():
        for port in (port for port in info.inputs if port.route in known):
            values: _Values = known[port.route]
            for stage in info.stages[port.stage :]:
                values = _after(name, info, stage, values)
            if info.sink is not None:
                yield info.sink, values
            elif info.label == "actor":
                for side in info.sides:
                    yield side.route, values


def require_choice_of_results(name: str, graph: Graph, inputs: Sequence[Route[Any]]) -> None:
    """Check the pipelines and actors that read durable `inputs`.

    :raises WiringError: for a stage that takes only final results, behind `key_by` and a window of time on a
        route with placeholders, and without `Pipeline.results`
    """
    known: dict[Route[Any], _Values] = {route: "devices" for route in inputs if route.placeholders}
    has_changed = bool(known)
    while has_changed:
        has_changed = False
        for route, values in _outputs(name, graph, known):
            if _ORDER.index(values) > _ORDER.index(known.get(route, "other")):
                known[route] = values
                has_changed = True
