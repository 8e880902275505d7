"""Finds the line of a value in a TOML text.

The parser of the standard library knows lines only for errors of syntax.
"""

from __future__ import annotations

import bisect
import tomllib
from typing import Any

__all__ = ("Place", "line_of")

#: The keys and indexes that lead to a value.
Place = tuple[str | int, ...]


def line_of(text: str, place: Place) -> int:
    """Return the number of the line that defines a value of a valid text. The first line is 1."""
    lines = text.split("\n")

    def parsed(count: int) -> tuple[int, dict[str, Any]]:
        """The longest beginning with at most so many lines that is a document."""
        while True:
            try:
                return count, tomllib.loads("\n".join(lines[:count]) + "\n")
            except tomllib.TOMLDecodeError:
                count -= 1

    last = bisect.bisect_left(
        range(len(lines)), True, key=lambda count: _at(parsed(count)[1], place) is not None
    )
    last = max(1, last)
    first = parsed(last - 1)[0] + 1
    # The definition is in these lines. An item of an array may have one of its own.
    value = _at(parsed(len(lines))[1], place)
    for number in range(first, last + 1):
        if f'"{value}"' in lines[number - 1] or f"'{value}'" in lines[number - 1]:
            return number
    return first


def _at(document: Any, place: Place) -> object:
    try:
        for step in place:
            document = document[step]
    except (LookupError, TypeError):
        return None
    return document
