"""Finds the line of a value in a TOML document.

The standard library's parser reports lines only for syntax errors.
"""

import bisect
from typing import Any

from meshfold_core.toml import NotToml, parse_toml

__all__ = ("Place", "line_of")

#: The path of keys and indexes that leads to a value.
Place = tuple[str | int, ...]


def line_of(text: str, place: Place) -> int:
    """Return the 1-based number of the line that defines a value in a valid document."""
    lines = text.split("\n")

    def parsed(count: int) -> tuple[int, dict[str, Any]]:
        """Parse the longest valid prefix of at most `count` lines."""
        while True:
            try:
                return count, parse_toml("\n".join(lines[:count]) + "\n")
            except NotToml:
                count -= 1

    last = bisect.bisect_left(
        range(len(lines)), True, key=lambda count: _at(parsed(count)[1], place) is not None
    )
    last = max(1, last)
    first = parsed(last - 1)[0] + 1
    # The definition is within these lines. An array item may be on a line of its own.
    value = _at(parsed(len(lines))[1], place)
    for number in range(first, last + 1):
        if f'"{value}"' in lines[number - 1] or f"'{value}'" in lines[number - 1]:
            return number
    return first


def _at(document: Any, place: Place) -> object:
    try:
        for step in place:
            document = document[step]
    except LookupError, TypeError:
        return None
    return document
