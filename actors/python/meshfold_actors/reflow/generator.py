"""Translates the component `generator`.

For an index or a grid, `sequence` counts, and an expression makes each item.
"""

import re
from typing import Annotated, Any, Final

import msgspec

from meshfold_actors.reflow.settings import Settings, choose

__all__ = ("item_expression", "sequence")

#: The defaults of each kind of sequence.
_DEFAULTS: Final[dict[str, dict[str, Any]]] = {
    "range": {"start": 0.0, "end": 10.0, "step": 1.0},
    "linspace": {"start": 0.0, "end": 1.0, "count": 10},
    "repeat": {"value": None, "count": 1},
    "index": {"count": 1},
}
_Length = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]


def sequence(settings: Settings) -> dict[str, Any]:
    """Return the parameters of `sequence`."""
    kind = settings.get("type", str, "range")
    if kind == "grid":
        width, height, depth = _lengths(settings)
        return {"kind": kind, "rows": height * depth, "columns": width}
    defaults = choose("sequence", kind, _DEFAULTS)
    return {"kind": kind} | {name: settings.get(name, default=value) for name, value in defaults.items()}


def item_expression(settings: Settings) -> str | None:
    """Return what makes an item of reflow from one of `sequence`, or None if they are the same."""
    kind = settings.get("type")
    if kind == "index":
        share = f"value / {max(settings.get('count', _Length, 1) - 1, 1)}"
        return _filled(settings.get("template", default={"index": 0}), share)
    return _point(settings) if kind == "grid" else None


def _lengths(settings: Settings) -> list[int]:
    return [settings.get(name, _Length, usual) for name, usual in (("width", 4), ("height", 4), ("depth", 1))]


def _point(settings: Settings) -> str:
    width, height, depth = _lengths(settings)
    spacing = settings.get("spacing", float, 1.0)
    centred = settings.get("center", bool, True)
    axes = [("x", "column", width), ("y", f"row % {height}", height), ("z", f"row // {height}", depth)]
    fields = (
        f"'{axis}': {index} * {spacing} - {(length - 1) * spacing / 2 if centred else 0}, 'i{axis}': {index}"
        for axis, index, length in (axes if depth > 1 else axes[:2])
    )
    return f"{{{', '.join(fields)}}}"


def _filled(pattern: Any, share: str) -> str:
    """Return the expression for a value in which `$i` is the index,
    and `$t` the share of the way from 0 to 1.
    """
    match pattern:
        case "$i" | "$t":
            return "value" if pattern == "$i" else share
        case str():
            # Within a string, the share has six decimals.
            digits = [f"round({share} * 1e6) // {10**place} % 10" for place in reversed(range(7))]
            return _text(pattern, {"$i": "value", "$t": ", ".join([digits[0], "'.'", *digits[1:]])})
        case list():
            return f"[{', '.join(_filled(item, share) for item in pattern)}]"
        case dict():
            fields = (
                f"{_text(name, {'$i': 'value'})}: {_filled(item, share)}" for name, item in pattern.items()
            )
            return f"{{{', '.join(fields)}}}"
        case _:
            return repr(pattern)


def _text(pattern: str, marks: dict[str, str]) -> str:
    parts = [marks.get(part, repr(part)) for part in re.split(r"(\$[it])", pattern)]
    return f"concat([{', '.join(parts)}])" if len(parts) > 1 else parts[0]
