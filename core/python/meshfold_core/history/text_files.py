"""CSV and JSON Lines files of events. Times are ISO 8601, and values use their JSON form."""

import csv
import io
import json
import re
from collections.abc import Iterator, Sequence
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


def _rows(layout: Layout, events: Sequence[Event[Any]]) -> Iterator[dict[str, Any]]:
    for event in events:
        head = {layout.time: time_text(event.time), layout.device: event.device, layout.key: event.key}
        tail: dict[str, Any] = {} if layout.provisional is None else {layout.provisional: event.provisional}
        if layout.state_partial is not None:
            tail[layout.state_partial] = is_partial(event)
        for bound, name in layout.bounds.items():
            time_ns = bounds_of(event).get(bound)
            tail[name] = None if time_ns is None else time_text(time_ns)
        tail[layout.id] = event.id
        for row in layout.table_rows(event):
            yield head | {name: finite(row.get(name)) for name in layout.fields} | tail


class JsonLinesFile:
    """One object for each row. Implements `RowFile`."""

    def __init__(self, file: IO[bytes], layout: Layout) -> None:
        self._file = file
        self._layout = layout

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events."""
        self._file.writelines(f"{json.dumps(row)}\n".encode() for row in _rows(self._layout, events))

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Do nothing: the format has no end."""


class CsvFile:
    """A line with the names, and one for each row. Lists and records are JSON text. Implements `RowFile`.

    Text that a spreadsheet would evaluate as a formula gets an apostrophe as its prefix.
    """

    def __init__(self, file: IO[bytes], layout: Layout) -> None:
        self._file = file
        self._layout = layout
        names = (
            layout.time,
            layout.device,
            layout.key,
            *layout.fields,
            layout.provisional,
            layout.state_partial,
            *layout.bounds.values(),
            layout.id,
        )
        self._put([[_cell(name) for name in names if name is not None]])

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events."""
        self._put([list(map(_cell, row.values())) for row in _rows(self._layout, events)])

    def _put(self, lines: list[list[str]]) -> None:
        text = io.StringIO()
        csv.writer(text).writerows(lines)
        self._file.write(text.getvalue().encode(errors="replace"))

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Do nothing: the format has no end."""


def _cell(value: object) -> str:
    if value is None:
        return ""
    if not isinstance(value, str):
        return json.dumps(value, ensure_ascii=False)
    return f"'{value}" if _FORMULA.match(value) and not _NUMBER.fullmatch(value) else value
