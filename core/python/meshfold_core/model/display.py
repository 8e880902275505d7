"""HTML tables for notebooks.

All text is escaped, because values may come from other nodes.
"""

import html
from collections.abc import Collection, Iterable
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final, NamedTuple

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.keys import key_path
from meshfold_native import Event

__all__ = ("events_table", "table")

ROWS_MAX: Final = 50
CELL_CHARS_MAX: Final = 200


def table(caption: str, head: Iterable[str], rows: Iterable[Iterable[object]], count: int) -> str:
    """Return an HTML table of at most `ROWS_MAX` rows. `count` is the total number of rows."""
    more = f" (the first {ROWS_MAX} of {count})" if count > ROWS_MAX else ""
    body = "".join(_row("td", row) for row in islice(rows, ROWS_MAX))
    return (
        f"<table><caption>{html.escape(caption)}{more}</caption><thead>{_row('th', head)}</thead>"
        f"<tbody>{body}</tbody></table>"
    )


def events_table(events: Collection[Event[Any]]) -> str:
    """Return a table of events of one route."""
    caption = next((event.route.text for event in events), "no events")
    return table(caption, ("key", "value", "time (UTC)", "seq", "taints"), map(_cells, events), len(events))


def _cells(event: Event[Any]) -> tuple[object, ...]:
    try:
        value: object = _pictured(event) if event.route.schema.kind == "tensor" else repr(event.value)
    except MeshfoldError as error:
        value = f"({error.what})"
    time = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=event.time // 1000)
    remarks = ["provisional", *event.taints] if event.provisional else event.taints
    return key_path(event), value, f"{time:%Y-%m-%d %H:%M:%S.%f}", event.seq, ", ".join(remarks)


class _Pictured(NamedTuple):
    """A table cell with text and the URL of an image."""

    text: str
    picture: str | None


def _pictured(event: Event[Any]) -> _Pictured:
    from meshfold_core.model.pictures import outline_of, picture_of

    return _Pictured(repr(outline_of(event)), picture_of(event))


def _html(cell: object) -> str:
    if not isinstance(cell, _Pictured):
        return html.escape(_text(cell))
    return _html(cell.text) + (f'<br><img alt="" src="{cell.picture}">' if cell.picture else "")


def _row(tag: str, cells: Iterable[object]) -> str:
    return "<tr>" + "".join(f"<{tag}>{_html(cell)}</{tag}>" for cell in cells) + "</tr>"


def _text(cell: object) -> str:
    if isinstance(cell, dict):
        cell = ", ".join(f"{name} {value}" for name, value in cell.items() if value is not None)
    text = "" if cell is None else str(cell)
    return text if len(text) <= CELL_CHARS_MAX else text[:CELL_CHARS_MAX] + "…"
