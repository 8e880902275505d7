"""Compiles the `fields` of a source, or of the template `decode`, for the engine (`core/src/decoder`)."""

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal

import msgspec

from meshfold_core.errors import WiringError
from meshfold_core.operators.expression_form import apply, operation_of
from meshfold_core.operators.expression_text import parse
from meshfold_core.schema import Schema
from meshfold_core.schema.json_shape import Shape, alternatives

__all__ = ("MessageFields", "conversion_shape")

#: The variables of the decoder, in the engine's order. The shared paths follow them.
_VARIABLES: Final = (
    "item",
    "message",
    "topic",
    "headers",
    "message_bytes",
    "message_key",
    "item_path",
    "parent",
)
_INDEX: Final = {name: index for index, name in enumerate(_VARIABLES)}
_ITEM: Final = {"field": [_INDEX["item"]]}
_NAMES: Final[dict[str, Any]] = {
    **{name: {"field": [index]} for name, index in _INDEX.items()},
    "item_key": apply("last", {"field": [_INDEX["item_path"]]}),
    "message_time": {"time": True},
    # Messages often have fields with these names.
    "key": {"field": ["key"]},
    "event_time": {"field": ["event_time"]},
    "value": apply("if_else", apply("==", apply("type_of", _ITEM), "object"), {"field": ["value"]}, _ITEM),
}
_SCALARS: Final = {"float": "number", "int": "integer", "bool": "boolean", "str": "string"}
_LEVELS_MAX: Final = 16


class _Fields(msgspec.Struct, forbid_unknown_fields=True):
    each: str | list[str] = []
    where: str | None = None
    valid: str | None = None
    value: str | dict[str, Any] | None = None
    key: str | None = None
    id: str | None = None
    time: str | None = None
    time_unit: Literal["s", "ms", "us", "ns"] | None = None
    time_format: str | None = None
    time_zone: str | None = None


class MessageFields:
    """The parsed expressions of a decoder. `docs/reference/messages.md` describes them.

    :param separator: the character between the parts of a topic
    :raises WiringError: if a setting is unknown or an expression is invalid
    """

    def __init__(self, given: Mapping[str, Any], separator: str) -> None:
        try:
            fields = msgspec.convert(given, _Fields)
        except msgspec.ValidationError as error:
            fix = f"the settings are {', '.join(_Fields.__struct_fields__)}"
            raise WiringError(f"fields is not valid: {error}", fix=fix, item="fields") from None
        levels = [fields.each] if isinstance(fields.each, str) else fields.each
        if len(levels) > _LEVELS_MAX:
            raise WiringError(f"fields.each has more than {_LEVELS_MAX} levels", item="fields")
        self._splits = bool(levels)
        self._shared: list[Any] = []
        #: the paths that the expressions read. Each begins with the index of a variable
        self._paths: list[list[Any]] = []
        texts = {name: getattr(fields, name) for name in ("where", "valid", "value", "key", "id", "time")}
        forms = {name: _parse(name, text) for name, text in texts.items() if text is not None}
        #: by setting, such as `key` or `value.celsius`: the field of the item that is its whole expression
        self.plain_fields = dict(_plain_fields(forms))
        #: whether `time` is read without a unit or a format
        self.reads_iso = not (fields.time_unit or fields.time_format)
        if fields.time or fields.time_unit or fields.time_format or fields.time_zone:
            forms["time"] = _instant(forms.get("time"), fields)
        if levels and "id" in forms and not any(map(_is_of_item, _parts(forms["id"]))):
            # The items of one message must not count as duplicates of each other.
            forms["id"] = apply("to_json", apply("list", forms["id"], _NAMES["item_path"]))
        #: the settings of the engine's decoder, without `shape`
        self.settings: dict[str, Any] = {
            **{name: self._field(name, texts[name], form) for name, form in forms.items()},
            "each": [self._field("each", text, _parse("each", text)) for text in levels],
            "shared": self._shared,
            "separator": separator if self.reads("topic") else None,
        }

    def reads(self, variable: str) -> bool:
        """Return whether an expression uses a variable, such as `headers`."""
        return any(path[0] == _INDEX[variable] for path in self._paths)

    @property
    def used_fields(self) -> frozenset[str]:
        """The names of the top-level fields that the expressions read."""
        documents = (_INDEX["item"], _INDEX["message"])
        return frozenset(str(path[1]) for path in self._paths if len(path) > 1 and path[0] in documents)

    def _field(self, name: str, text: object, form: Any) -> tuple[Any, str]:
        return self._bind(form), f'{name} = "{text:.100}"' if isinstance(text, str) else name

    def _bind(self, form: Any) -> Any:
        """Resolve the paths of a form to the engine's variables."""
        if operation := operation_of(form):
            name, operands = operation
            return apply("partial_object" if name == "object" else name, *map(self._bind, operands))
        if not isinstance(form, dict) or "field" not in form:
            return form
        path = [_INDEX["item"], *form["field"]] if isinstance(form["field"][0], str) else form["field"]
        self._paths.append(path)
        if self._splits and path[0] in (_INDEX["message"], _INDEX["parent"]):
            self._shared.append({"field": path})
            return {"field": [len(_VARIABLES), len(self._shared) - 1, 0]}
        return {"field": path}


def _parse(name: str, text: object) -> Any:
    if isinstance(text, dict):
        pairs = ((field, _parse(f"{name}.{field}", inner)) for field, inner in text.items())
        return apply("object", *(part for pair in pairs for part in pair))
    if not isinstance(text, str):
        raise WiringError(f"fields.{name} is not an expression", fix="put it in quotes", item="fields")
    try:
        return parse(text, _NAMES)
    except WiringError as error:
        raise WiringError(f"fields.{name} is {error.what}", fix=error.fix, **error.fields) from None


def _plain_fields(forms: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for setting, form in forms.items():
        match form, operation_of(form):
            case (({"field": [str(name)]} | {"field": [0, str(name)]}), _):
                yield setting, name
            case _ if form == _NAMES["value"]:
                yield setting, "value"
            case _, ("object", parts):
                pairs = itertools.batched(parts, 2, strict=True)
                yield from _plain_fields({f"{setting}.{name}": inner for name, inner in pairs})
            case _:
                pass


def _parts(form: Any) -> Iterator[Any]:
    yield form
    if operation := operation_of(form):
        for operand in operation[1]:
            yield from _parts(operand)


def _is_of_item(form: Any) -> bool:
    first = form["field"][0] if isinstance(form, dict) and "field" in form else None
    return isinstance(first, str) or first == _INDEX["item"]


def _instant(form: Any, fields: _Fields) -> Any:
    """Return the form that converts the result of `time` to ns."""
    if form is None or (fields.time_unit and fields.time_format):
        fix = "set `time`, and at most one of time_unit and time_format"
        raise WiringError("the time settings of fields do not fit together", fix=fix, item="fields")
    match operation_of(form):
        case ("coalesce", choices):
            return apply("coalesce", *(_instant(choice, fields) for choice in choices))
        case ("if_else", [condition, *choices]):
            return apply("if_else", condition, *(_instant(choice, fields) for choice in choices))
        case _:
            pass
    if any(
        part == _NAMES["message_time"] or (operation_of(part) or ("",))[0] == "to_ns" for part in _parts(form)
    ):
        return apply("to_ns", form, "ns")
    zone = [] if fields.time_zone is None else [fields.time_zone]
    return apply("to_ns", form, fields.time_unit or fields.time_format or "iso", *zone)


def conversion_shape(schema: Schema[Any]) -> Any:
    """Return the type to which the decoder converts values for a schema."""
    if schema.kind != "json" or schema.codec is None:
        return _SCALARS.get(schema.kind, "bytes")
    return _shape(schema.codec.shape, schema.codec.shape, ())


def _shape(shape: Shape, root: Shape, outer: tuple[Shape, ...]) -> Any:
    members = alternatives(shape, root)
    choices = [member for member in members if member.get("type") != "null"]
    # Unions and recursive types are left to the schema.
    if len(choices) != 1 or any(choices[0] is known for known in outer):
        return "any"
    outer = (*outer, choices[0])
    converted: Any
    match choices[0]:
        case {"properties": fields}:
            converted = {"record": {name: _shape(field, root, outer) for name, field in fields.items()}}
        case {"additionalProperties": values}:
            converted = {"map": _shape(values, root, outer)}
        case {"items": items}:
            converted = {"array": _shape(items, root, outer)}
        case other:
            converted = other["type"] if other.get("type") in _SCALARS.values() else "any"
    return converted if len(members) == 1 else {"nullable": converted}
