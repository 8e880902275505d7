"""The table layout of a route's events. This module does not require Arrow.

The columns are `time`, `device`, `key`, and one for each field of a record. A value that is not a record goes
in the column `value`. Fields keep their names, so if a record has its own `time`, the event's timestamp goes
in `event_time`. The results of windows also have the columns `provisional`, `window_start` and `window_end`,
and all derived events have `state_partial`.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.results import BOUNDS, has_window, is_partial
from meshfold_core.schema import Schema
from meshfold_core.schema.json_codec import JsonCodec
from meshfold_core.schema.json_shape import Shape, alternatives
from meshfold_native import widest_event

__all__ = ("Layout", "choices", "record_fields", "sample_of")

_log = get_logger("meshfold")

VERSION_COLUMNS: Final = ("replaces", "withdrawn", "version")
_NUMBER: Final[Shape] = {"type": "number"}
_DATETIME: Final[Shape] = {"type": "string", "format": "date-time"}
_INTEGER: Final[Shape] = {"type": "integer"}
_SCALARS: Final[dict[str, Shape]] = {
    "float": _NUMBER,
    "int": _INTEGER,
    "bool": {"type": "boolean"},
    "str": {"type": "string"},
    "bytes": {"type": "bytes"},
}
_NUMPY_KINDS: Final = {"f": _NUMBER, "i": _INTEGER, "u": _INTEGER, "b": _SCALARS["bool"]}
#: By the number of a protobuf type. Messages and enums are not here.
_PROTOBUF_TYPES: Final[dict[int, Shape]] = {
    **dict.fromkeys((1, 2), _NUMBER),
    **dict.fromkeys((3, 4, 5, 6, 7, 13, 15, 16, 17, 18), _INTEGER),
    8: _SCALARS["bool"],
    9: _SCALARS["str"],
    12: _SCALARS["bytes"],
}
_PROTOBUF_ENUM: Final = 14


def choices(shape: Shape, root: Shape) -> list[Shape]:
    """Return the types that a value of a shape can have, besides null."""
    return [member for member in alternatives(shape, root) if member.get("type") != "null"]


def record_fields(members: Sequence[Shape], root: Shape) -> dict[str, Shape]:
    """Return the fields of all members of a union of records. Empty if one of them is not a record."""
    if not all("properties" in member for member in members):
        return {}
    fields: dict[str, list[Shape]] = {}
    for member in members:
        for name, field in member["properties"].items():
            known = fields.setdefault(name, [])
            # It only matters whether all types are equal. Comparing each pair would take quadratic time.
            known += [choice for choice in choices(field, root) if choice not in known[:1]]
    return {name: {"anyOf": known} for name, known in fields.items()}


def sample_of(events: Sequence[Event[Any]]) -> Event[Any] | None:
    """Return the sample for a `Layout` of these events: the first one that needs the most columns."""
    return widest_event(events)[0]


class Layout:
    """The columns for a schema.

    :param sample: an event, whose fields give the columns their order, and which shows whether the events are
        the results of windows
    :param replaced: whether the events include versions that are not current
    """

    def __init__(self, schema: Schema[Any], sample: Event[Any] | None, *, replaced: bool = False) -> None:
        self.schema = schema
        self.root: Shape = {} if schema.codec is None else schema.codec.shape
        if schema.kind == "tensor":
            self.root = _shape_with_tensors(self.root)
        fields = self._record_fields()
        #: whether the columns are the fields of the value
        self.is_record = bool(fields)
        self._has_warned = False
        #: the shape of each column of the value, in the normal form of JSON types
        self.fields = fields or {"value": self._value_shape()}
        if sample is not None and schema.kind == "json":
            order = [name for name in self.rows(sample)[0] if name in self.fields]
            self.fields = {name: self.fields[name] for name in (*order, *self.fields)}
        self.time = self.free_name("time")
        self.device = self.free_name("device")
        self.key = self.free_name("key")
        #: the column that follows the fields, or None if the events are not the results of windows
        self.provisional = (
            None if sample is None or sample.result_id is None else self.free_name("provisional")
        )
        is_result = sample is not None and widest_event([sample])[1]
        #: the next one, or None if the events are not derived from others
        self.state_partial = self.free_name("state_partial") if is_result else None
        #: the next one, which only sinks have
        self.state_early: str | None = None
        #: the next ones, by their names in `BOUNDS`. Empty if the events are not the results of windows
        self.bounds = self.bound_names() if sample is not None and has_window(sample) else {}
        #: the next ones, by the attribute of an event that each has. Empty unless there are several versions
        self.versions = {name: self.free_name(name) for name in VERSION_COLUMNS} if replaced else {}
        #: the last column
        self.id = self.free_name("id")

    def free_name(self, name: str) -> str:
        """Return the name for a column that is not a field."""
        while name in self.fields:
            name = f"event_{name}"
        return name

    def bound_names(self) -> dict[str, str]:
        """Return the name of the column for each of the `BOUNDS`."""
        return {bound: self.free_name(bound) for bound in BOUNDS}

    def missing_column(self, events: Sequence[Event[Any]]) -> str | None:
        """Return a column that would be true for one of these events, and that the sample did not need."""
        if not widest_event(events)[1]:
            return None
        if self.provisional is None and any(event.provisional for event in events):
            return "provisional"
        if self.state_partial is None and any(map(is_partial, events)):
            return "state_partial"
        return None

    def _record_fields(self) -> dict[str, Shape]:
        match self.schema.kind:
            case "json" | "tensor":
                codec = self.schema.codec
                times = codec.datetime_fields() if isinstance(codec, JsonCodec) else []
                fields = record_fields(choices(self.root, self.root), self.root)
                return {name: _DATETIME if name in times else shape for name, shape in fields.items()}
            case "arrow":
                return {field["name"]: {} for field in self.root["fields"]}
            case "protobuf":
                message = self.root["types"][self.root["message"]]
                return {field["name"]: _protobuf_shape(field) for field in message["fields"]}
            case _:
                return {}

    def _value_shape(self) -> Shape:
        if self.schema.kind != "numpy":
            return _SCALARS.get(self.schema.kind, self.root if self.schema.kind in ("json", "tensor") else {})
        dtype = getattr(self.schema.codec, "dtype", None)
        shape = _NUMPY_KINDS.get(getattr(dtype, "kind", ""), {})
        for _ in self.root["shape"] if shape else ():
            shape = {"type": "array", "items": shape}
        return shape

    def rows(self, event: Event[Any]) -> list[dict[str, Any]]:
        """Return the fields of an event as plain data. Only a value of an Arrow schema has several rows.

        An event without a value has one row without fields.
        """
        if (payload := event.payload) is None:
            return [{}]
        match self.schema.kind:
            case "json":
                plain = msgspec.json.decode(payload)
            case "arrow":
                return self.schema.plain(event.value) or [{}]
            case "protobuf":
                plain = self._protobuf_row(event.value)
            case "numpy":
                plain = event.value.tolist() if self.fields["value"] else self.schema.plain(event.value)
            case "tensor":
                plain = self.schema.plain(event.value)
            case _:
                plain = event.value
        return [(plain or {}) if self.is_record else {"value": plain}]

    def table_rows(self, event: Event[Any]) -> list[dict[str, Any]]:
        """Return `rows` for a table with fixed columns. The first field without a column is logged."""
        rows = self.rows(event)
        if self.schema.kind == "json" and type(rows[0]) is dict:
            self.log_omitted(event.route.text, rows[0], self.fields)
        return rows

    def table_columns(self, events: Sequence[Event[Any]]) -> dict[str, list[Any]] | None:
        """Return `table_rows` in columns, or None unless the events have scalar or JSON values.

        A missing field is None.
        """
        if self.schema.kind in _SCALARS:
            has_values = None not in [event.payload for event in events]
            return {"value": [event.value for event in events]} if has_values else None
        if self.schema.kind != "json":
            return None
        payloads = b",".join([event.payload or b"null" for event in events])
        values: list[Any] = msgspec.json.decode(b"[%b]" % payloads)
        if len(values) != len(events):
            return None
        if not self.is_record:
            return {"value": values}
        records = [value or {} for value in values]
        if not self._has_warned and events:
            self.log_omitted(events[0].route.text, dict.fromkeys(set[str]().union(*records)), self.fields)
        return {name: [record.get(name) for record in records] for name in self.fields}

    def columns(self, events: Sequence[Event[Any]]) -> tuple[Sequence[Event[Any]], dict[str, list[Any]]]:
        """Return the event of each of the `table_rows`, and these in columns."""
        if (columns := self.table_columns(events)) is not None:
            return events, columns
        rows = [(event, row) for event in events for row in self.table_rows(event)]
        return [event for event, _ in rows], {
            name: [row.get(name) for _, row in rows] for name in self.fields
        }

    def log_omitted(self, route: str, record: Mapping[str, Any], declared: Mapping[str, Any]) -> None:
        """Log a warning, once, if a record has a field that is not declared."""
        if not self._has_warned and not record.keys() <= declared.keys():
            self._has_warned = True
            _log.warning(
                "the table of %s omits the field %.100r, and any other that its schema does not declare;"
                " add the field to the schema to give it a column",
                route,
                min(record.keys() - declared.keys()),
            )

    def _protobuf_row(self, message: Any) -> dict[str, Any]:
        plain = self.schema.plain(message)
        row: dict[str, Any] = plain if isinstance(plain, dict) else {}
        # JSON omits defaults, and has large integers as text.
        for field in message.DESCRIPTOR.fields:
            if field.is_repeated or (field.has_presence and not message.HasField(field.name)):
                continue
            if field.type in _PROTOBUF_TYPES:
                row[field.name] = getattr(message, field.name)
            elif field.type == _PROTOBUF_ENUM:
                row[field.name] = str(row.get(field.name, field.enum_type.values[0].name))
        return row


def _shape_with_tensors(described: Shape) -> Shape:
    """Return the JSON type of the plain form of a tensor, or of a record with tensors."""
    tensors = {name: _tensor_shape(**tensor) for name, tensor in described["tensors"].items()}
    if "" in tensors:
        return tensors[""]
    root = described["fields"]
    fields = record_fields(choices(root, root), root)
    return {**root, "type": "object", "properties": tensors | fields}


def _tensor_shape(dtype: str, shape: Sequence[int | None]) -> Shape:
    item = {**_INTEGER, "dtype": dtype} if "int" in dtype else _SCALARS.get(dtype, _NUMBER)
    # A complex number is a pair.
    for _ in range(len(shape) + dtype.startswith("complex")):
        item = {"type": "array", "items": item}
    return item


def _protobuf_shape(field: dict[str, Any]) -> Shape:
    if field.get("repeated"):
        return {}
    return _SCALARS["str"] if field["type"] == _PROTOBUF_ENUM else _PROTOBUF_TYPES.get(field["type"], {})
