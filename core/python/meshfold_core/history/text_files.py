"""CSV and JSON Lines files of events. Times are ISO 8601, and values use their JSON form."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator, Sequence
from typing import IO, Any

from meshfold_core.history.gap import Gap, time_text
from meshfold_core.history.layout import Layout
from meshfold_core.model.event import Event
from meshfold_core.schema.codec import finite

__all__ = ("CsvFile", "JsonLinesFile")


def _rows(layout: Layout, events: Sequence[Event[Any]]) -> Iterator[dict[str, Any]]:
    for event in events:
        head = {layout.time: time_text(event.time), layout.key: event.key}
        for row in layout.rows(event):
            yield head | {name: finite(row.get(name)) for name in layout.fields} | {layout.id: event.id}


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
    """A line with the names, and one for each row. Lists and records are JSON text. Implements `RowFile`."""

    def __init__(self, file: IO[bytes], layout: Layout) -> None:
        self._file = file
        self._layout = layout
        self._put([[layout.time, layout.key, *layout.fields, layout.id]])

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
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
