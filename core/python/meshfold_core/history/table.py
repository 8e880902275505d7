"""Conversion of events to Arrow tables.

The column types depend only on the schema, so all tables of a route that have rows can be concatenated.
"""

import base64
import decimal
import json
from collections.abc import Callable, Sequence
from datetime import date, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import DecodeError
from meshfold_core.history.layout import Layout, choices, record_fields
from meshfold_core.model.event import Event
from meshfold_core.model.results import bounds_of, is_partial, marks_of
from meshfold_core.schema.codec import CODEC_ERRORS, missing, one_line
from meshfold_core.schema.json_shape import Shape

try:
    import pyarrow as pa
except ImportError:
    raise missing("pyarrow", "a table of events") from None

__all__ = ("frame_of", "row_counts", "table_of")

#: What is nested deeper becomes JSON text. So does the rest of a type that contains itself.
DEPTH_MAX: Final = 6
#: The digits of a decimal column, and how many of them are behind the point.
DECIMAL_DIGITS: Final = 38
DECIMAL_PLACES: Final = 18

#: Called with each nested record and its declared fields.
_OnRecord = Callable[[dict[str, Any], dict[str, Any]], None]


class _Column(NamedTuple):
    """An Arrow type, and what turns plain data into its values. None: Arrow takes the data as it is."""

    type: Any
    convert: Callable[[Any], Any] | None = None

    def value(self, plain: Any) -> Any:
        return plain if plain is None or self.convert is None else self.convert(plain)


def _decimal(text: str) -> decimal.Decimal:
    context = decimal.Context(prec=DECIMAL_DIGITS)
    return decimal.Decimal(text).quantize(decimal.Decimal(1).scaleb(-DECIMAL_PLACES), context=context)


_TIME: Final = pa.timestamp("ns", "UTC")
_JSON_TEXT: Final = _Column(pa.string(), partial(json.dumps, ensure_ascii=False))
_PLAIN: Final = {
    "integer": _Column(pa.int64()),
    "number": _Column(pa.float64(), float),
    "boolean": _Column(pa.bool_()),
    "string": _Column(pa.string()),
    "bytes": _Column(pa.binary()),
}
_FORMATS: Final = {
    "date-time": _Column(pa.timestamp("us", "UTC"), datetime.fromisoformat),
    "date": _Column(pa.date32(), date.fromisoformat),
    "duration": _Column(pa.duration("us"), partial(msgspec.convert, type=timedelta)),
    "decimal": _Column(pa.decimal128(DECIMAL_DIGITS, DECIMAL_PLACES), _decimal),
    "base64": _Column(pa.binary(), base64.b64decode),
}
_NESTING: Final = {"properties", "items", "additionalProperties"}
_ENUM_TYPES: Final[dict[type, str]] = {str: "string", int: "integer", float: "number", bool: "boolean"}


def _nested(members: Sequence[Shape]) -> set[int]:
    return {id(member) for member in members if member.keys() & _NESTING}


def _column(
    shape: Shape, root: Shape, depth: int, outer: tuple[set[int], ...], on_record: _OnRecord
) -> _Column:
    """Return the column of a shape. `outer` has the identities of the types at each enclosing level."""
    members = choices(shape, root)
    nested = _nested(members)
    if depth >= DEPTH_MAX or any(not nested.isdisjoint(level) for level in outer):
        return _JSON_TEXT
    outer = (*outer, nested)
    if fields := record_fields(members, root):
        return _struct(
            {name: _column(field, root, depth + 1, outer, on_record) for name, field in fields.items()},
            on_record,
        )
    match members:
        case [{"type": "array", "items": items}]:
            item = _column(items, root, depth + 1, outer, on_record)
            return _Column(pa.list_(item.type), item.convert and (lambda plain: list(map(item.value, plain))))
        case [{"type": "object", "additionalProperties": values}]:
            item = _column(values, root, depth + 1, outer, on_record)
            return _Column(
                pa.map_(pa.string(), item.type),
                lambda plain: [(name, item.value(value)) for name, value in plain.items()],
            )
        case [{"type": "string", "format": form}] if form in _FORMATS:
            return _FORMATS[form]
        case [{"type": "integer", "dtype": dtype}]:
            return _Column(pa.type_for_alias(dtype))
        case _:
            return _scalar(members)


def _struct(fields: dict[str, _Column], on_record: _OnRecord) -> _Column:
    def convert(plain: dict[str, Any]) -> dict[str, Any]:
        on_record(plain, fields)
        return {name: column.value(plain.get(name)) for name, column in fields.items()}

    return _Column(pa.struct([(name, column.type) for name, column in fields.items()]), convert)


def _scalar(members: Sequence[Shape]) -> _Column:
    kinds = {member.get("type", "") for member in members if "enum" not in member}
    values = (value for member in members for value in member.get("enum", ()) if value is not None)
    kinds.update(_ENUM_TYPES.get(type(value), "") for value in values)
    if kinds == {"integer", "number"}:
        return _PLAIN["number"]
    return _PLAIN.get(kinds.pop(), _JSON_TEXT) if len(kinds) == 1 else _JSON_TEXT


def row_counts(layout: Layout, events: Sequence[Event[Any]]) -> list[int]:
    """Return how many rows each event has in its table."""
    if layout.schema.kind != "arrow":
        return [1] * len(events)
    return [1 if event.payload is None else max(1, event.value.num_rows) for event in events]


def table_of(layout: Layout, events: Sequence[Event[Any]]) -> Any:
    """Return events as a `pyarrow.Table`.

    :raises DecodeError: if a value does not fit its column
    """
    of_rows = [
        event for event, count in zip(events, row_counts(layout, events), strict=True) for _ in range(count)
    ]
    columns = {
        layout.time: pa.array([event.time for event in of_rows], _TIME),
        layout.device: pa.array([event.device for event in of_rows], pa.string()),
        layout.key: pa.array([event.key for event in of_rows], pa.string()),
    }
    fields = _arrow_fields if layout.schema.kind == "arrow" else _plain_fields
    columns |= fields(layout, events)
    if layout.provisional is not None:
        columns[layout.provisional] = pa.array([event.provisional for event in of_rows], pa.bool_())
    if layout.state_partial is not None:
        columns[layout.state_partial] = pa.array(list(map(is_partial, of_rows)), pa.bool_())
    if layout.state_early is not None:
        early = ["state_early" in marks_of(event) for event in of_rows]
        columns[layout.state_early] = pa.array(early, pa.bool_())
    for bound, name in layout.bounds.items():
        columns[name] = pa.array([bounds_of(event).get(bound) for event in of_rows], _TIME)
    columns[layout.id] = pa.array([event.id for event in of_rows], pa.string())
    return pa.table(columns)


def frame_of(table: Any) -> Any:
    """Return a table as a `pandas.DataFrame`, in which integers stay integers beside nulls."""
    frame = table.to_pandas(integer_object_nulls=True)
    for name, column in zip(table.column_names, table.columns, strict=True):
        if column.null_count and pa.types.is_integer(column.type):
            frame[name] = frame[name].astype("UInt64" if pa.types.is_uint64(column.type) else "Int64")
    return frame


def _plain_fields(layout: Layout, events: Sequence[Event[Any]]) -> dict[str, Any]:
    rows = [layout.table_rows(event)[0] for event in events]
    arrays: dict[str, Any] = {}
    on_record = partial(layout.log_omitted, events[0].route.text if events else "")
    record = _nested(choices(layout.root, layout.root))
    for name, shape in layout.fields.items():
        try:
            column = _column(shape, layout.root, 0, () if shape is layout.root else (record,), on_record)
            arrays[name] = pa.array([column.value(row.get(name)) for row in rows], column.type)
        except CODEC_ERRORS as error:
            raise DecodeError(
                f"a value of the field {name!r} does not fit its column: {one_line(error)}",
                fix="use the events themselves, or a file of JSON lines",
                reason="schema",
                schema=layout.schema.name,
            ) from None
    return arrays


def _arrow_fields(layout: Layout, events: Sequence[Event[Any]]) -> dict[str, Any]:
    from meshfold_core.schema.arrow_types import field_of

    empty = {field.name: pa.nulls(1, field.type) for field in map(field_of, layout.root["fields"])}
    values = [
        event.value if event.payload is not None and event.value.num_rows else empty for event in events
    ]
    return {
        name: pa.chunked_array([value[name] for value in values], null.type) for name, null in empty.items()
    }
