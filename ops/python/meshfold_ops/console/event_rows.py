"""Converts events to table rows, with one cell per field, and to chart points."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final, Self, cast

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.keys import key_path
from meshfold_core.model.results import bounds_of
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.node_queries import RoutePreview
from meshfold_ops.lookup.closed_periods import ClosedResults
from meshfold_ops.lookup.result_marks import Mark, marks_of, marks_of_preview

__all__ = ("FIELDS_MAX", "EventRow", "Point", "ValueTable", "point_of", "results_among", "rows_of")

#: The time in ms, the device and key, the numbers in the value by field, the event id, and its first mark.
Point = tuple[float, str | None, dict[str, float], str, Mark | None]

#: The fields of a value that are shown.
FIELDS_MAX: Final = 24
VALUE_BYTES_MAX: Final = 16 * 1024
CELL_CHARS_MAX: Final = 400
#: The number of rows at the top of a table that get an image preview.
PICTURES_MAX: Final = 4


class EventRow(Record, frozen=True):
    """One event."""

    id: str
    device: str | None
    key: str | None
    time_ms: float
    #: the name and formatted value of each field. Nested fields have dotted names, and a scalar is named
    #: `value`
    cells: list[tuple[str, str]]
    #: fields beyond `FIELDS_MAX`
    more_fields: int
    taints: list[str]
    marks: list[Mark]
    #: `window_start` and `window_end`, if it is the result of a window
    bounds_ms: dict[str, float]
    #: the `data:` URL of a picture of its tensor
    picture: str | None = None


class _ValueRow(Record, frozen=True):
    key: str | None
    value: str
    time: int
    taints: list[str]
    marks: list[Mark]


class ValueTable(Record, frozen=True):
    """A `RoutePreview` with the marks of its values."""

    values: list[_ValueRow]
    keys: int

    @classmethod
    def of(cls, preview: RoutePreview) -> Self:
        """Convert the response of a node."""
        rows = [
            _ValueRow(it.key, it.value, it.time, it.taints, marks_of_preview(it)) for it in preview.values
        ]
        return cls(rows, preview.keys)


def rows_of(events: Iterable[Event[Any]], closed: ClosedResults | None = None) -> list[EventRow]:
    """Return the rows of a table."""
    return [_row(event, closed, pictured=place < PICTURES_MAX) for place, event in enumerate(events)]


def results_among(events: Iterable[Event[Any]]) -> list[str]:
    """Return the ids of the events that a pipeline may have computed."""
    return [event.id for event in events if event.operator is not None]


def point_of(event: Event[Any]) -> Point:
    """Return the numbers of an event. The result of a window is drawn at the window's start."""
    numbers = ((name, item) for name, item in _fields(_value(event), "") if isinstance(item, int | float))
    named: dict[str, float] = {_short(name): number for name, number in islice(numbers, FIELDS_MAX)}
    time_ns = event.time if event.window_start is None else event.window_start
    marks = marks_of(event)
    return time_ns / 1e6, key_path(event), named, event.id, marks[0] if marks else None


def _short(name: str) -> str:
    """Truncate a dotted name at its start, because the end distinguishes it from its siblings."""
    return name if len(name) <= CELL_CHARS_MAX else "…" + name[-CELL_CHARS_MAX:]


def _row(event: Event[Any], closed: ClosedResults | None, *, pictured: bool) -> EventRow:
    fields = list(_fields(_value(event), ""))
    return EventRow(
        id=event.id,
        device=event.device,
        key=event.key,
        time_ms=event.time / 1e6,
        cells=[(_short(name), _cell(item)) for name, item in fields[:FIELDS_MAX]],
        more_fields=max(0, len(fields) - FIELDS_MAX),
        taints=event.taints,
        marks=marks_of(event, closed),
        bounds_ms={name: time_ns / 10**6 for name, time_ns in bounds_of(event).items()},
        picture=_picture(event) if pictured and event.route.schema.kind == "tensor" else None,
    )


def _fields(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    fields = cast("dict[object, object]", value) if isinstance(value, dict) else {}
    if not fields:
        yield path or "value", value
    for name, item in fields.items():
        yield from _fields(item, f"{path}.{name}" if path else str(name))


def _cell(item: object) -> str:
    """Format a value as a string.

    This includes numbers, because JavaScript rounds integers beyond 53 bits.
    """
    text = (
        item if isinstance(item, str) else msgspec.json.format(msgspec.json.encode(item), indent=0).decode()
    )
    return text if len(text) <= CELL_CHARS_MAX else text[:CELL_CHARS_MAX] + "…"


def _value(event: Event[Any]) -> object:
    try:
        # Without NumPy, reading the value raises an error that names the extra.
        if event.route.schema.kind == "tensor" and event.value is not None:
            from meshfold_core.model.pictures import outline_of

            return outline_of(event)
        size = event.payload_size
        return event.route.schema.plain(event.value) if size <= VALUE_BYTES_MAX else f"({size} bytes)"
    except MeshfoldError as error:
        return f"({error.what})"


def _picture(event: Event[Any]) -> str | None:
    try:
        from meshfold_core.model.pictures import picture_of

        return picture_of(event)
    except ImportError, MeshfoldError:
        # The text of the row says what is wrong.
        return None
