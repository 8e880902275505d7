"""Digests of the functions of a pipeline: of all that computes its results, and of what selects its keys."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.operators.operator import Installed
from meshfold_core.operators.stage_shapes import is_significant
from meshfold_core.schema.json_codec import JsonCodec
from meshfold_core.schema.value_classes import classes_in
from meshfold_mesh.consumers.pipelines.analysis.actor_changes import digest
from meshfold_mesh.consumers.pipelines.analysis.code_digest import code_digest
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_native import notes

__all__ = ("key_digests", "program_digest", "window_digests")

#: The functions of an actor that are none of its stages.
_HOOKS: Final = ("failed", "state", "wake", "tick")
_KEYS: Final = ("key", "key_per_device", "key_of_writers")
#: What the stages keep whose state belongs to open windows alone.
_OF_WINDOWS: Final = ("nothing", "progress", "window", "session")


def _stages(installed: Installed) -> list[object]:
    """Return the settings of the stages, without the names of their functions."""
    return [
        (stage["kind"], sorted(own for own in stage["with"].items() if is_significant(own[0])))
        if stage["kind"] != "foreign"
        else [function.partition(" ")[0] for function in stage["with"]["functions"]]
        for stage in installed.spec["stages"]
    ]


def key_digests(graph: Graph, wiring: Dependencies, names: Iterable[str]) -> dict[str, bytes]:
    """Return the digest of the `key_by` functions in and before each of these operators that has any."""
    installed = notes(graph)
    own = {
        name: code_digest(functions)
        for name, info in wiring.operators.items()
        if isinstance(note := installed.get(info.id), Installed)
        and (functions := [function for run in note.functions for way, function in run if way in _KEYS])
    }
    leading = {name: own.keys() & {name, *wiring.before([name]).operators} for name in names}
    return {name: digest(sorted(own[other] for other in keyed)) for name, keyed in leading.items() if keyed}


def program_digest(graph: Graph, wiring: Dependencies, outputs: Sequence[Route[Any]]) -> bytes:
    """Return the digest of the settings and the functions of the operators that lead to some outputs."""
    installed = notes(graph)
    operators, routes = wiring.upstream(outputs)
    codecs = (route.schema.codec for route in routes)
    classes = {kind for own in codecs if isinstance(own, JsonCodec) for kind in classes_in(own.declared)}
    digests: list[bytes] = []
    for name in operators:
        info = wiring.operators[name]
        if isinstance(note := installed.get(info.id), Installed) and info.label != "connect":
            settings = wiring.actors[name].definition if name in wiring.actors else _stages(note)
            functions = [function for run in note.functions for way, function in run if way not in _HOOKS]
            code = code_digest(functions, classes) if functions else b""
            ends = [route.address if route in outputs else "" for route in note.routes]
            digests.append(digest((settings, code, ends)))
    return digest(sorted(digests))


def window_digests(graph: Graph, wiring: Dependencies, outputs: Iterable[Route[Any]]) -> dict[str, bytes]:
    """Return a `program_digest` for each window before those outputs that depend on no other state."""
    digests: dict[str, bytes] = {}
    for route in outputs:
        operators = {name: wiring.operators[name] for name in wiring.upstream([route]).operators}
        stages = (stage for info in operators.values() for stage in info.stages)
        if operators.keys().isdisjoint(wiring.actors) and all(
            own.traits.keeps in _OF_WINDOWS for own in stages
        ):
            digests |= {
                name: program_digest(graph, wiring, [info.sink])
                for name, info in operators.items()
                if info.sink is not None and any(stage.traits.is_event_window for stage in info.stages)
            }
    return digests
