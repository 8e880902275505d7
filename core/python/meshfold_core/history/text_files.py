"""CSV and JSON Lines files of events. Times are ISO 8601, and values use their JSON form."""

import csv
import io
import json
import math
import re
from collections.abc import Iterable, Sequence
from types import NoneType
from typing import IO, Any, Final

from meshfold_core.history.gap import Gap, time_text
from meshfold_core.history.layout import Layout
from meshfold_core.model.event import Event
from meshfold_core.model.results import bounds_of, is_partial
from meshfold_core.schema.codec import finite

__all__ = ("CsvFile", "JsonLinesFile")

#: Text that a spreadsheet would evaluate. It includes such text behind apostrophes, so that a reader can
#: always undo the prefix. Some spreadsheets treat the full-width signs like the ordinary ones.
_FORMULA: Final = re.compile(r"'*(?:[\t\r\n]|\s*[-=+@\uff0d\uff1d\uff0b\uff20])")
#: Decimals and infinities are text in JSON, but numbers in a table.
_NUMBER: Final = re.compile(r"[-+](?:[0-9]+(?:\.[0-9]*)?(?:[eE][-+]?[0-9]+)?|Infinity)")


def _columns(layout: Layout, events: Sequence[Event[Any]]) -> dict[str, list[Any]]:
    of_rows, fields = layout.columns(events)
    columns: dict[str, list[Any]] = {
        layout.time: [time_text(event.time) for event in of_rows],
        layout.device: [event.device for event in of_rows],
        layout.key: [event.key for event in of_rows],
    }
    for name, values in fields.items():
        is_finite = set(map(type, values)) <= {str, int, bool, NoneType} or _are_finite_floats(values)
        columns[name] = values if is_finite else list(map(finite, values))
    if layout.provisional is not None:
        columns[layout.provisional] = [event.provisional for event in of_rows]
    if layout.state_partial is not None:
        columns[layout.state_partial] = list(map(is_partial, of_rows))
    for bound, name in layout.bounds.items():
        times_ns = (bounds_of(event).get(bound) for event in of_rows)
        columns[name] = [None if time_ns is None else time_text(time_ns) for time_ns in times_ns]
    for attribute, name in layout.versions.items():
        columns[name] = [getattr(event, attribute) for event in of_rows]
    columns[layout.id] = [event.id for event in of_rows]
    return columns


def _are_finite_floats(values: list[Any]) -> bool:
    return set(map(type, values)) <= {float, NoneType} and math.isfinite(sum(filter(None, values)))


class JsonLinesFile:
    """One object for each row. Implements `RowFile`."""

    def __init__(self, file: IO[bytes], layout: Layout) -> None:
        self._file = file
        self._layout = layout

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events."""
        columns = _columns(self._layout, events)
        rows = (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True))
        self._file.writelines(f"{json.dumps(row)}\n".encode() for row in rows)

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Do nothing: the format has no end."""


class CsvFile:
    """A line with the names, and one for each row. Lists and records are JSON text. Implements `RowFile`.

    Text that a spreadsheet would evaluate as a formula gets an apostrophe as its prefix.
    """

    def __init__(self, file: IO[bytes], layout: Layout) -> None:
        self._file = file
        self._layout = layout
        self._put([list(map(_cell, _columns(layout, ())))])

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events."""
        columns = _columns(self._layout, events)
        safe = self._layout.time, self._layout.id
        cells = (values if name in safe else _cells(values) for name, values in columns.items())
        self._put(zip(*cells, strict=True))

    def _put(self, lines: Iterable[Iterable[object]]) -> None:
        text = io.StringIO()
        csv.writer(text).writerows(lines)
        self._file.write(text.getvalue().encode(errors="replace"))

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Do nothing: the format has no end."""


def _cells(values: list[Any]) -> Iterable[object]:
    kinds = set(map(type, values)) - {NoneType}
    if kinds <= {int, float}:
        # The module `csv` writes them as JSON does.
        return values
    if kinds <= {str, bool}:
        return map({value: _cell(value) for value in set(values)}.get, values)
    return map(_cell, values)


def _cell(value: object) -> str:
    if value is None:
        return ""
    if not isinstance(value, str):
        return json.dumps(value, ensure_ascii=False)
    return f"'{value}" if _FORMULA.match(value) and not _NUMBER.fullmatch(value) else value
