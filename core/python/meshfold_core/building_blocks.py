"""A catalog of the building blocks of a graph, with their inputs, outputs and settings.

The catalog is generated from signatures and docstrings, so it always matches the code.
"""

import inspect
from annotationlib import Format
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ("PartInfo", "parts")

#: Parameters that are not settings.
_NOT_KNOBS: Final = ("self", "cls", "graph", "name")
#: Return types of the methods of `Graph` that install something.
_INSTALLERS: Final = (
    "Operator",
    "Edge",
    "Shadow",
    "ControlLoop",
    "Subscription",
    "EventStream",
    "Tap",
    "Mailbox",
)


@dataclass(frozen=True, slots=True)
class PartInfo:
    """One building block.

    :param needs: the parameters for routes that it reads
    :param gives: the parameters for routes that it publishes on
    :param knobs: the other parameters with their defaults, as strings
    :param required: the other parameters without a default
    """

    name: str
    group: str
    summary: str
    needs: tuple[str, ...]
    gives: tuple[str, ...]
    knobs: dict[str, str]
    required: tuple[str, ...]


def parts() -> list[PartInfo]:
    """Return all building blocks, sorted by group and name.

    The list covers the methods of graphs and pipelines, the sensor helpers, the stores and the schemas.
    """
    return sorted(_all(), key=lambda part: (part.group, part.name))


def _all() -> Iterator[PartInfo]:
    from meshfold.core import sensors, stores
    from meshfold_core.graph import Graph
    from meshfold_core.operators.pipeline import Pipeline
    from meshfold_core.schema import Schema

    for name, method in _methods(Graph):
        given = _returned(method).partition("[")[0]
        if given in _INSTALLERS:
            yield _part(f"graph.{name}", "graph", method)
    for name, method in _methods(Pipeline):
        if _returned(method).startswith(("Pipeline", "Operator")):
            yield _part(f"pipe.{name}", "pipeline", method)
    for name, method in _methods(Schema):
        if _returned(method).startswith("Schema"):
            yield _part(f"Schema.{name}", "schema", method)
    for group, module in (("sensors", sensors), ("stores", stores)):
        for name in module.__all__:
            made = getattr(module, name)
            if inspect.isclass(made) and not issubclass(made, BaseException):
                yield _part(name, group, made)


def _returned(method: Callable[..., Any]) -> str:
    return str(inspect.signature(method, annotation_format=Format.STRING).return_annotation)


def _methods(of: type) -> Iterator[tuple[str, Callable[..., Any]]]:
    for name, method in inspect.getmembers(of, callable):
        inside = (getattr(method, "__module__", None) or "").startswith("meshfold_core")
        if not name.startswith("_") and inside and inspect.isroutine(method):
            yield name, method


def _part(name: str, group: str, call: Callable[..., Any]) -> PartInfo:
    needs: list[str] = []
    gives: list[str] = []
    knobs: dict[str, str] = {}
    required: list[str] = []
    try:
        signature = inspect.signature(call, annotation_format=Format.STRING)
    except ValueError:
        signature = inspect.Signature()
    for parameter in signature.parameters.values():
        if parameter.name in _NOT_KNOBS or parameter.kind in (
            parameter.VAR_POSITIONAL,
            parameter.VAR_KEYWORD,
        ):
            continue
        if str(parameter.annotation).startswith("Route"):
            written = parameter.name in (
                "sink",
                "output",
                "rejected",
                "upstream",
                "late",
                "dead_letter",
                "dead_letter_route",
            )
            (gives if written else needs).append(parameter.name)
        elif parameter.default is parameter.empty:
            required.append(parameter.name)
        else:
            knobs[parameter.name] = repr(parameter.default)
    summary = (inspect.getdoc(call) or "").partition("\n\n")[0].replace("\n", " ")
    return PartInfo(name, group, summary, tuple(needs), tuple(gives), knobs, tuple(required))
