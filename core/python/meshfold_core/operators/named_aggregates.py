"""Named aggregates and the fields of a `struct`: a dict, or the record type of the route that they go to."""

import inspect
from annotationlib import Format
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, get_origin, is_typeddict

from meshfold_core.errors import WiringError
from meshfold_core.operators.stage import Stage, computed, traits_of

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = ("NamedAggregates", "record_stages")


class NamedAggregates:
    """Turns the tuple of a window's aggregates into a dict."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names = tuple(names)
        self.__qualname__ = "named"

    def __call__(self, results: tuple[Any, ...]) -> dict[str, Any]:
        return dict(zip(self.names, results, strict=True))


def _passes_values(stage: Stage) -> bool:
    if stage.function is not None:
        return stage.config.get("way") in ("filter", "key", "key_per_device", "key_of_writers", "time")
    traits = traits_of(stage.kind, stage.config)
    return traits is not None and traits.values == "input"


def record_stages(stages: Sequence[Stage], sink: Route[Any]) -> tuple[Stage, ...]:
    """Return the stage that converts named aggregates or a `struct` for a route, if the stages end so.

    :raises WiringError: if the values of the route are no records with these fields
    """
    last = next((stage for stage in reversed(stages) if not _passes_values(stage)), None)
    if last is not None and isinstance(last.function, NamedAggregates):
        return _conversion(last.function.names, sink)
    match last.config.get("expr") if last is not None and last.kind == "map" else None:
        case {"op": "object", "args": parts}:
            names = parts[::2]
            return _conversion(names, sink) if all(isinstance(name, str) for name in names) else ()
        case _:
            return ()


def _conversion(names: Sequence[str], sink: Route[Any]) -> tuple[Stage, ...]:
    from meshfold_core.operators.field_types import members
    from meshfold_core.schema.json_codec import JsonCodec

    codec = sink.schema.codec
    if not isinstance(codec, JsonCodec):
        raise _mismatch(names, sink, "its values are not JSON records")
    declared = [kind for kind in members(codec.declared) if kind is not type(None)]
    if codec.declared is None or any(
        kind in (Any, object) or (get_origin(kind) or kind) in (dict, Mapping) for kind in declared
    ):
        return ()
    problems = [_problem(kind, names) for kind in declared]
    if all(problems):
        raise _mismatch(names, sink, "; ".join(problems))
    record_type = declared[problems.index("")]

    def record(fields: dict[str, Any]) -> Any:
        return record_type(**fields)

    vars(record)["passes_value"] = True
    return (computed("map", record, "map"),)


def _problem(kind: Any, names: Sequence[str]) -> str:
    """Return why a type cannot be created from these fields, or an empty string."""
    if is_typeddict(kind):
        required = kind.__required_keys__
        known = required | kind.__optional_keys__
    else:
        try:
            signature = inspect.signature(get_origin(kind) or kind, annotation_format=Format.FORWARDREF)
        except TypeError, ValueError:
            return "its values are not records"
        fields = [
            field
            for field in signature.parameters.values()
            if field.kind in (field.POSITIONAL_OR_KEYWORD, field.KEYWORD_ONLY)
        ]
        required = {field.name for field in fields if field.default is field.empty}
        known = {field.name for field in fields}
    if unknown := [name for name in names if name not in known]:
        return f"its type has no field {unknown[0]!r}"
    if missing := sorted(required - set(names)):
        return f"its type also needs the field {missing[0]!r}"
    return ""


def _mismatch(names: Sequence[str], sink: Route[Any], why: str) -> WiringError:
    return WiringError(
        f"{sink.text} cannot take the fields {', '.join(map(str, names))}: {why}",
        fix="name them after the fields of the route's type, or convert the dict with .map(...)",
        item=sink.text,
    )
