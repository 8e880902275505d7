"""Shortens values to a few characters, for tables of routes."""

import json
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event

__all__ = ("preview_event", "preview_json", "preview_value")

CHARS_MAX: Final = 80
JSON_CHARS_MAX: Final = 400
#: Items of a list or fields of an object that are shown.
ITEMS_MAX: Final = 6
#: A larger payload is not decoded: a table may have thousands of routes.
PAYLOAD_BYTES_MAX: Final = 16 * 1024


def preview_value(value: Any) -> str:
    """Format a value briefly.

    Numbers have four digits, objects appear as `name value, name value`, and lists show their first items.
    """
    return _text(value)[:CHARS_MAX]


def preview_json(value: Any) -> str:
    """Format a value as JSON, with exact numbers, and truncate it."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= JSON_CHARS_MAX else f"{text[:JSON_CHARS_MAX]}…"


def preview_event(event: Event[Any] | None, formatter: Callable[[Any], str] = preview_value) -> str:
    """Format the value of an event, or its size if it is large.

    The result is empty if there is no event, or if its payload is not available.
    """
    if event is None:
        return ""
    size_bytes = event.payload_size
    if size_bytes > PAYLOAD_BYTES_MAX:
        return f"({size_bytes} bytes)"
    try:
        return formatter(event.route.schema.plain(event.value))
    except MeshfoldError:
        return ""


def _text(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.4g}" if abs(value) < 1e4 else f"{value:,.0f}"
    if isinstance(value, dict):
        return ", ".join(_field(name, item) for name, item in list(value.items())[:ITEMS_MAX])
    if isinstance(value, (list, tuple)):
        return " ".join(_text(item) for item in value[:ITEMS_MAX])
    return str(value)


def _field(name: Any, item: Any) -> str:
    # The name of a nested object is omitted: `values percent 3` becomes `percent 3`.
    return _text(item) if isinstance(item, dict) else f"{name} {_text(item)}"
