"""Conversion of events to Arrow tables.

The column types depend only on the schema, so all tables of a route that have rows can be concatenated.
"""

import base64
import contextlib
import decimal
import json
from collections.abc import Callable, Generator, Iterable, Sequence
from datetime import date, datetime, timedelta
from functools import partial
from itertools import batched
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import DecodeError
from meshfold_core.history.layout import Layout, choices, record_fields
from meshfold_core.model.event import Event
from meshfold_core.model.results import bounds_of, is_partial, marks_of
from meshfold_core.schema.codec import CODEC_ERRORS, missing, one_line
from meshfold_core.schema.json_shape import Shape
from meshfold_native import envelope_columns, field_columns

try:
    import pyarrow as pa
    import pyarrow.compute as pc
except ImportError:
    raise missing("pyarrow", "a table of events") from None

__all__ = ("frame_of", "in_time_order", "row_counts", "table_of")

#: What is nested deeper becomes JSON text. So does the rest of a type that contains itself.
DEPTH_MAX: Final = 6
#: The digits of a decimal column, and how many of them are behind the point.
DECIMAL_DIGITS: Final = 38
DECIMAL_PLACES: Final = 18
#: The events that are converted at once.
CHUNK_EVENTS: Final = 16_384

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
#: The type that the values of a column have in JSON, if it is a scalar.
_JSON_TYPES: Final = {
    **{column: kind for kind, column in _PLAIN.items() if kind != "bytes"},
    **dict.fromkeys(_FORMATS.values(), "string"),
}
_VERSION_TYPES: Final = {"replaces": pa.string(), "withdrawn": pa.bool_(), "version": pa.uint64()}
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


def table_of(layout: Layout, events: Iterable[Event[Any]]) -> Any:
    """Return events as a `pyarrow.Table`.

    :raises DecodeError: if a value does not fit its column
    """
    chunks = [_chunk_of(layout, list(chunk)) for chunk in batched(events, CHUNK_EVENTS, strict=False)]
    return pa.concat_tables(chunks or [_chunk_of(layout, [])])


def in_time_order(layout: Layout, table: Any) -> Any | None:
    """Return a table of `table_of` after a stable sort by time, or None if Arrow cannot sort it."""
    times = table[layout.time]
    compute: Any = pc.call_function
    if len(table) < 2 or compute("all", [compute("less_equal", [times[:-1], times[1:]])]).as_py():
        return table
    # Sorting joins the chunks of a column, whose offsets have 32 bits, and does not support every type.
    with contextlib.suppress(pa.ArrowException):
        return table.sort_by([(layout.time, "ascending")]) if table.nbytes < 2**31 else None
    return None


def _array(kind: str, rows: int, buffers: tuple[bytes, bytes, bytes]) -> Any:
    valid, offsets, values = map(pa.py_buffer, buffers)
    parts = [valid, offsets, values] if kind == "string" else [valid, values]
    return pa.Array.from_buffers(_PLAIN[kind].type, rows, parts)


def _chunk_of(layout: Layout, events: list[Event[Any]]) -> Any:
    of_rows = events
    if layout.schema.kind == "arrow":
        counts = zip(events, row_counts(layout, events), strict=True)
        of_rows = [event for event, count in counts for _ in range(count)]
    times, *texts = envelope_columns(of_rows)
    devices, keys, ids = (_array("string", len(of_rows), buffers) for buffers in texts)
    columns = {
        layout.time: pa.Array.from_buffers(_TIME, len(of_rows), [None, pa.py_buffer(times)]),
        layout.device: devices,
        layout.key: keys,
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
    for attribute, name in layout.versions.items():
        columns[name] = pa.array([getattr(event, attribute) for event in of_rows], _VERSION_TYPES[attribute])
    columns[layout.id] = ids
    return pa.table(columns)


def frame_of(table: Any) -> Any:
    """Return a table as a `pandas.DataFrame`, in which integers stay integers beside nulls."""
    frame = table.to_pandas(integer_object_nulls=True)
    for name, column in zip(table.column_names, table.columns, strict=True):
        if column.null_count and pa.types.is_integer(column.type):
            frame[name] = frame[name].astype("UInt64" if pa.types.is_uint64(column.type) else "Int64")
    return frame


def _plain_fields(layout: Layout, events: list[Event[Any]]) -> dict[str, Any]:
    on_record = partial(layout.log_omitted, events[0].route.text if events else "")
    record = _nested(choices(layout.root, layout.root))
    columns: dict[str, _Column] = {}
    for name, shape in layout.fields.items():
        with _converting(layout, name):
            columns[name] = _column(
                shape, layout.root, 0, () if shape is layout.root else (record,), on_record
            )
    arrays = _read_json(layout, events, columns) or layout.columns(events)[1]
    for name, column in columns.items():
        values: Any = arrays[name]
        if isinstance(values, list) or values.type != column.type:
            cells = values if isinstance(values, list) else values.to_pylist()
            with _converting(layout, name):
                arrays[name] = pa.array(
                    list(map(column.value, cells)) if column.convert else cells, column.type
                )
    return arrays


def _read_json(
    layout: Layout, events: list[Event[Any]], columns: dict[str, _Column]
) -> dict[str, Any] | None:
    """Return the fields of JSON records, with the text of those that have a format.

    Return None for nested fields, and for values that are not exactly as declared.
    """
    fields = [(name, _JSON_TYPES[column], True) for name, column in columns.items() if column in _JSON_TYPES]
    if layout.schema.kind != "json" or not layout.is_record or len(fields) < len(columns):
        return None
    if (buffers := field_columns(events, fields)) is None:
        return None
    return {
        name: _array(kind, len(events), own) for (name, kind, _), own in zip(fields, buffers, strict=True)
    }


@contextlib.contextmanager
def _converting(layout: Layout, name: str) -> Generator[None]:
    try:
        yield
    except CODEC_ERRORS as error:
        raise DecodeError(
            f"a value of the field {name!r} does not fit its column: {one_line(error)}",
            fix="use the events themselves, or a file of JSON lines",
            reason="schema",
            schema=layout.schema.name,
        ) from None


def _arrow_fields(layout: Layout, events: Sequence[Event[Any]]) -> dict[str, Any]:
    from meshfold_core.schema.arrow_types import field_of

    empty = {field.name: pa.nulls(1, field.type) for field in map(field_of, layout.root["fields"])}
    values = [
        event.value if event.payload is not None and event.value.num_rows else empty for event in events
    ]
    return {
        name: pa.chunked_array([value[name] for value in values], null.type) for name, null in empty.items()
    }
