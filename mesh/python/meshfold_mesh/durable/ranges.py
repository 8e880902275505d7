"""Set operations on ranges of message numbers. A range is (first, last), and includes both."""

import heapq
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final

__all__ = ("END", "SeqRange", "coalesce", "difference", "overlaps", "union")

SeqRange = tuple[int, int]
#: The last number of a range that extends to the end of the stream.
END: Final = 2**63 - 1


def union(ranges: Iterable[SeqRange]) -> list[SeqRange]:
    """Return the same numbers as sorted, disjoint ranges. The other functions need this form."""
    merged: list[SeqRange] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        elif first <= last:
            merged.append((first, last))
    return merged


def difference(ranges: Sequence[SeqRange], removed: Sequence[SeqRange]) -> list[SeqRange]:
    """Return the numbers of `ranges` that are not in `removed`."""
    kept: list[SeqRange] = []
    for first, last in ranges:
        start = first
        at = bisect_left(removed, first, key=itemgetter(1))
        while at < len(removed) and removed[at][0] <= last:
            kept.append((start, removed[at][0] - 1))
            start = removed[at][1] + 1
            at += 1
        kept.append((start, last))
    return union(kept)


def overlaps(ranges: Sequence[SeqRange], first: int, last: int) -> bool:
    """Return whether the ranges contain a number from `first` to `last`."""
    at = bisect_left(ranges, first, key=itemgetter(1))
    return at < len(ranges) and ranges[at][0] <= last


def coalesce(ranges: Sequence[SeqRange], count: int) -> list[SeqRange]:
    """Return at most `count` ranges that cover the given ones, by filling the smallest gaps."""
    gaps = ((ranges[at - 1][1], ranges[at][0]) for at in range(1, len(ranges)))
    return union([*ranges, *heapq.nsmallest(len(ranges) - count, gaps, key=lambda gap: gap[1] - gap[0])])
