"""Arranges the boxes of a diagram in columns, after Sugiyama, Tagawa and Toda (1981)."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

__all__ = ("Layout", "arrange")

GAP: Final = 22


@dataclass(frozen=True, slots=True)
class Layout:
    """Where everything is.

    :param column: the column of each box
    :param top: the upper edge of each box, and by `(number of a line, column)` the height at which a line
        crosses a column
    """

    column: dict[str, int]
    top: dict[Hashable, int]
    height: int


def arrange(heights: Mapping[str, int], lines: Sequence[tuple[str, int, str, int]]) -> Layout:
    """Put each box to the right of the boxes that lead to it, and near their height.

    Lines pass between the boxes.

    :param lines: the box and the distance from its top, for the beginning and the end of each line
    """
    column = _columns(heights, lines)
    members: list[list[tuple[Hashable, int]]] = [[] for _ in range(max(column.values(), default=0) + 1)]
    for box, height in heights.items():
        members[column[box]].append((box, height))
    before: dict[Hashable, list[tuple[Hashable, int]]] = {}
    for number, (source, leaves, sink, enters) in enumerate(lines):
        last: tuple[Hashable, int] = (source, leaves)
        for crossed in range(column[source] + 1, column[sink]):
            members[crossed].append(((number, crossed), 0))
            before[number, crossed] = [last]
            last = ((number, crossed), 0)
        if column[source] < column[sink]:
            before.setdefault(sink, []).append((last[0], last[1] - enters))
    top: dict[Hashable, int] = {}

    def wanted(item: Hashable) -> int:
        return sum(top[other] + shift for other, shift in before[item]) // len(before[item])

    for items in members:
        free: int | None = None
        for item, height in sorted(
            items, key=lambda item: (0, wanted(item[0])) if item[0] in before else (1, 0)
        ):
            at = wanted(item) if item in before else free or 0
            top[item] = at if free is None else max(at, free)
            free = top[item] + height + GAP
    highest = min(top.values(), default=0)
    lowest = max((top[item] + height for items in members for item, height in items), default=0)
    return Layout(column, {item: at - highest for item, at in top.items()}, lowest - highest)


def _columns(boxes: Mapping[str, int], lines: Sequence[tuple[str, int, str, int]]) -> dict[str, int]:
    """Number the columns by the longest path. Lines that close a cycle do not count."""
    following: dict[str, list[str]] = {box: [] for box in boxes}
    for source, _, sink, _ in lines:
        following[source].append(sink)
    fed = {sink for _, _, sink, _ in lines}
    finished: dict[str, int] = {}
    seen: set[str] = set()
    for root in sorted(boxes, key=fed.__contains__):
        path = [] if root in seen else [root]
        while path:
            seen.add(path[-1])
            unseen = next((box for box in following[path[-1]] if box not in seen), None)
            if unseen is None:
                finished[path.pop()] = len(finished)
            else:
                path.append(unseen)
    column = dict.fromkeys(boxes, 0)
    for box in reversed(finished):
        for sink in following[box]:
            if finished[sink] < finished[box]:
                column[sink] = max(column[sink], column[box] + 1)
    for box in boxes.keys() - fed:
        column[box] = min((column[sink] - 1 for sink in following[box]), default=0)
    return column
