"""Converts events to points of the InfluxDB line protocol. This module does no network I/O."""

import math
import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import Rejected
from meshfold_core.history.layout import Layout, choices, record_fields
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.results import ResultKey, bounds_of, is_partial, marks_of, result_key
from meshfold_core.model.versions import first_id
from meshfold_core.schema import Schema
from meshfold_core.schema.json_shape import Shape

__all__ = ("EarlierVersions", "Point", "PointEncoder", "RecentPoints", "RecentResults", "escaped")

#: Overwrites are detected among at least this many of the latest field values.
RECENT_FIELDS: Final = 20_000
#: The number of window results whose last point is remembered.
RECENT_RESULTS: Final = 100_000
#: The depth down to which the declared types of nested fields are used. A type can be recursive.
DECLARED_DEPTH: Final = 6
_INDEX: Final = re.compile(r"\.[0-9]+(?=\.|$)")
#: Control characters, and backslashes that a server would read as the start of an escape sequence.
_UNESCAPABLE: Final = re.compile(r'[\x00-\x1f\x7f]|\\(?=[\\,= "]|\Z)')
_IN_NAMES: Final = str.maketrans({",": r"\,", "=": r"\=", " ": r"\ "})
_IN_TEXTS: Final = str.maketrans({'"': r"\"", "\\": r"\\"})


class Point(NamedTuple):
    """A point whose series, field names and field values are already escaped."""

    series: str
    time_ns: int
    fields: dict[str, str]

    def line(self) -> str:
        """Return the point in the line protocol."""
        return f"{self.series} {','.join(map('='.join, self.fields.items()))} {self.time_ns}\n"

    def overwrites(self, earlier: Point) -> bool:
        """Return whether nothing remains of a point with the same time."""
        return self.series == earlier.series and earlier.fields.keys() <= self.fields.keys()


class PointEncoder:
    """Creates the points of one route.

    :param series: the measurement and the constant tags
    :param tag_fields: the fields that become tags
    """

    def __init__(self, schema: Schema[Any], series: str, tag_fields: Sequence[str]) -> None:
        layout = self._layout = Layout(schema, None)
        self._series = series
        self._tag_fields = tag_fields
        self._is_document = not record_fields(choices(layout.root, layout.root), layout.root)
        #: the JSON type of each field that has only one, by its path without list indexes
        self._types: dict[str, str] = {}
        for name, shape in layout.fields.items():
            self._declare(name, shape, DECLARED_DEPTH)
        #: the integer fields that the server stores as floats
        self.widened: set[str] = set()
        #: the names under which to write the float fields that the server stores as integers
        self.renamed: dict[str, str] = {}
        self._device_tag = layout.device
        while self._device_tag in tag_fields or f",{self._device_tag}=" in series:
            self._device_tag = f"event_{self._device_tag}"
        self._provisional_field = layout.free_name("provisional")
        self._withdrawn_field = layout.free_name("withdrawn")
        self._bound_fields = layout.bound_names()
        self._time_field = "time_"
        while self._time_field in layout.fields:
            self._time_field += "_"

    def _declare(self, path: str, shape: Shape, depth: int) -> None:
        members = choices(shape, self._layout.root)
        if len(members) != 1 or "type" not in members[0] or not depth:
            return
        if members[0]["type"] == "array":
            self._declare(path, members[0].get("items", {}), depth - 1)
            return
        self._types[path] = members[0]["type"]
        for name, field in members[0].get("properties", {}).items():
            self._declare(f"{path}.{name}", field, depth - 1)

    def declared_type(self, name: str) -> str | None:
        """Return the JSON type that the schema gives a field of a point, if it gives exactly one."""
        name = "time" if name == self._time_field else name
        return self._types.get(name) or self._types.get(_INDEX.sub("", name))

    def encode(self, event: Event[Any]) -> Point:
        """Return the point of an event. Raises `Rejected` if the line protocol cannot represent it."""
        row, *further = self._layout.rows(event)
        if further:
            raise Rejected("a point cannot have several rows")
        if self._is_document and len(row) == 1 and isinstance(row.get("value"), dict):
            row = row["value"]
        values: dict[str, object] = {}
        _flatten(row.items(), "", values)
        if "time" in values:
            values[self._time_field] = values.pop("time")
        series = self._series
        for name, part in ((self._device_tag, event.device), ("key", event.key)):
            if part:
                series += f",{name}={escaped(part)}"
        for name in self._tag_fields:
            if (tag := values.pop(name, "")) != "":
                series += f",{escaped(name)}={escaped(_text(tag))}"
        fields = {
            escaped(self.renamed.get(name, name)): self._field(name, value) for name, value in values.items()
        }
        if fields:
            self._add_result_fields(event, fields)
        return Point(series, event.time, fields)

    def flagged(self, point: Point, *, is_withdrawn: bool) -> Point:
        """Return a point with the field `withdrawn`."""
        name = self._withdrawn_field
        while name in point.fields or name in self._tag_fields:
            name = f"event_{name}"
        return point._replace(fields=point.fields | {name: "true" if is_withdrawn else "false"})

    def unflagged(self, point: Point) -> Point:
        """Return a point without the field that `flagged` has added."""
        if (name := self._withdrawn_field) not in point.fields:
            return point
        return point._replace(fields={other: text for other, text in point.fields.items() if other != name})

    def has_all_fields(self, point: Point) -> bool:
        """Return whether a point has every field that a value of the schema can have."""
        names = (self._time_field if name == "time" else name for name in self._layout.fields)
        return all(escaped(self.renamed.get(name, name)) in point.fields for name in names)

    def _add_result_fields(self, event: Event[Any], fields: dict[str, str]) -> None:
        flags = {} if event.result_id is None else {self._provisional_field: event.provisional}
        # A later update or a rewind has to overwrite the field.
        if flags or is_partial(event) or Taint.STATE_RECOMPUTED in event.taints:
            flags["state_partial"] = is_partial(event)
        if "state_early" in marks_of(event) or Taint.STATE_RECOMPUTED in event.taints:
            flags["state_early"] = "state_early" in marks_of(event)
        added = {flag: "true" if is_set else "false" for flag, is_set in flags.items()}
        added |= {self._bound_fields[bound]: f"{time_ns}i" for bound, time_ns in bounds_of(event).items()}
        # As tags, they would give the final result, or each window, a series of its own.
        for usual_name, text in added.items():
            name = usual_name
            while name in fields or name in self._tag_fields:
                name = f"event_{name}"
            fields[name] = text

    def _field(self, name: str, value: object) -> str:
        if isinstance(value, float):
            if not math.isfinite(value):
                raise Rejected(f"the line protocol cannot represent {value}")
            return repr(value)
        if isinstance(value, bool):
            return "true" if value else "false"
        if isinstance(value, int):
            # JSON does not distinguish 1 from 1.0, and a field keeps the type of its first value.
            is_integer = self.declared_type(name) == "integer" and name not in self.widened
            return f"{value}i" if is_integer else repr(value)
        return f'"{_text(value).translate(_IN_TEXTS)}"'


def _text(value: object) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _flatten(parts: Iterable[tuple[object, object]], prefix: str, values: dict[str, object]) -> None:
    for name, value in parts:
        path = f"{prefix}{name}"
        if isinstance(value, (dict, list, tuple)):
            _flatten(value.items() if isinstance(value, dict) else enumerate(value), f"{path}.", values)
        elif path in values:
            raise Rejected(f"two fields have the name {path!r:.80}")
        elif value is not None and not (isinstance(value, float) and math.isnan(value)):
            values[path] = value


def escaped(text: str) -> str:
    """Return a name or a tag value for a line. Raises `Rejected` if it is empty."""
    if not text:
        raise Rejected("the line protocol cannot have an empty name or tag")
    if "\\" in text or not text.isprintable():
        text = _UNESCAPABLE.sub(lambda match: f"%{ord(match[0]):02X}", text)
    return text.translate(_IN_NAMES)


class RecentPoints:
    """Hashes of the latest field values that were written, to detect a point that overwrites another."""

    def __init__(self) -> None:
        self._newer: dict[int, int] = {}
        self._older: dict[int, int] = {}
        #: those of the running write
        self._added: dict[int, int] = {}

    def begin(self) -> None:
        """Begin a write."""
        self._added = {}

    def add(self, point: Point, *, replaces: bool) -> bool:
        """Add a point to the write, unless it would overwrite a different value. Return whether it did."""
        cells = {hash((point.series, point.time_ns, name)): hash(text) for name, text in point.fields.items()}
        for cell, value in () if replaces else cells.items():
            if self._added.get(cell, self._newer.get(cell, self._older.get(cell, value))) != value:
                return False
        self._added |= cells
        return True

    def commit(self) -> None:
        """Record that the server has the points of the write."""
        if len(self._newer) >= RECENT_FIELDS:
            self._older, self._newer = self._newer, {}
        self._newer |= self._added


class EarlierVersions:
    """The points of the latest final events that were written, which corrections may have to overwrite."""

    def __init__(self) -> None:
        self._points = BoundedDict[tuple[str | None, str], Point](RECENT_FIELDS)
        #: by series and time: the first id of the event that has the point, or None if it is withdrawn
        self._owners = BoundedDict[tuple[str, int], str | None](RECENT_FIELDS)

    def point_of(self, event: Event[Any]) -> Point | None:
        """Return the point of the earlier version, unless another event has overwritten it."""
        point = self._points.get((event.device, first_id(event)))
        return None if point is None or self.is_of_other(event, point) else point

    def is_of_other(self, event: Event[Any], point: Point) -> bool:
        """Return whether another event has this series and time."""
        return self._owners.get(point[:2]) not in (None, first_id(event))

    def is_withdrawn(self, point: Point) -> bool:
        """Return whether the point with this series and time is withdrawn."""
        return self._owners.get(point[:2], "") is None

    def add(self, event: Event[Any], point: Point) -> None:
        """Record the point of an event."""
        own = self._owners[point[:2]] = first_id(event)
        self._points[event.device, own] = point

    def withdraw(self, point: Point) -> None:
        """Record that a point is withdrawn."""
        self._owners[point[:2]] = None


class RecentResults:
    """The last points of the latest window results that were written."""

    def __init__(self) -> None:
        #: the point of a provisional result, or None once it is final
        self._points: BoundedDict[tuple[bytes, ResultKey], Point | None] = BoundedDict(RECENT_RESULTS)

    def is_outdated(self, event: Event[Any]) -> bool:
        """Return whether an event is a provisional update of a result that is already final."""
        return event.provisional and self._points.get((event.producer, result_key(event)), ()) is None

    def add(self, event: Event[Any], point: Point) -> Point | None:
        """Record a result. Return its earlier point if this one does not overwrite all its fields."""
        key = event.producer, result_key(event)
        earlier = self._points.get(key)
        self._points[key] = point if event.provisional else None
        return None if earlier is None or point.overwrites(earlier) else earlier
