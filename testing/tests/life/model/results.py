"""Property 2: the results equal those of plain Python on the readings that were handled."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from testing.tests.life.model.history import FILE, PIPELINE, QUEUE, SUMMARIES, TOTALS, Handled, History
from testing.tests.life.model.violation import Violation

WINDOW: Final = 3
#: The consumers whose result is the sum of all weights of a kiln so far.
_SUMMING: Final = (TOTALS, PIPELINE, FILE)


def check_results(history: History) -> Iterator[Violation]:
    for consumer in history.consumers:
        rows = [row for row in history.handled if row.consumer == consumer]
        if invented := [row.reading for row in rows if row.reading not in history.readings]:
            yield Violation("invented", consumer, f"nobody has published reading {invented[0]}")
            continue
        if history.store_damaged_at and history.counted(consumer, "lost_commits"):
            # Both copies of its state were lost, and it has said so.
            continue
        rows = _as_computed(rows)
        yield from _check_values(history, consumer, rows)
        yield from _check_joins(history, consumer, rows)
        if consumer in (SUMMARIES, QUEUE, *_SUMMING):
            yield from _check_once(consumer, rows)
        if consumer in (SUMMARIES, *_SUMMING) and not history.store_damaged_at:
            yield from _check_order(history, consumer, rows)


def _as_computed(rows: list[Handled]) -> list[Handled]:
    """Leave out repeated deliveries, and put the rows of each source into the order of their numbers."""
    distinct = {row._replace(at=0.0): None for row in rows}
    by_source: dict[str, list[Handled]] = defaultdict(list)
    for row in sorted(distinct, key=lambda row: row.seq, reverse=True):
        by_source[row.source].append(row)
    return [by_source[row.source].pop() for row in distinct]


def _expected(consumer: str, revision: int, so_far: list[int]) -> int:
    """Return the result for the last of the weights of one kiln."""
    if consumer == SUMMARIES:
        return sum(so_far[-WINDOW:]) if revision == 1 else max(so_far[-WINDOW:])
    if consumer in _SUMMING:
        return sum(so_far)
    return so_far[-1]


def _check_values(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    weights: dict[str, list[int]] = defaultdict(list)
    for row in rows:
        reading = history.readings[row.reading]
        weights[reading.kiln].append(reading.grams)
        expected = _expected(consumer, row.revision, weights[reading.kiln])
        if row.grams != expected:
            yield Violation(
                "wrong result", consumer, f"{row.grams} for reading {row.reading}, and not {expected}"
            )
            return


def _check_joins(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    """A reading meets the limit that was stored when it was published, or a later one."""
    for row in rows:
        if row.limit is None:
            continue
        published_at = history.readings[row.reading].at
        stored = [
            limit.grams
            for limit in history.limits
            if limit.durable_at is not None
            and limit.durable_at < published_at
            # After a wipe, producers store their events again in any order.
            and not any(limit.at < wiped_at for wiped_at in history.store_damaged_at)
        ]
        allowed = [
            grams
            for grams in (0, *(limit.grams for limit in history.limits))
            if grams >= max(stored, default=0)
        ]
        if row.limit not in allowed:
            yield Violation(
                "wrong join", consumer, f"reading {row.reading} met {row.limit}, and none of {allowed}"
            )
            return


def _check_once(consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    seen: set[int] = set()
    for row in rows:
        if row.reading in seen:
            yield Violation("two results", consumer, f"for reading {row.reading}")
            return
        seen.add(row.reading)


def _check_order(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    last: dict[tuple[str, str], int] = {}
    for row in rows:
        reading = history.readings[row.reading]
        before = last.get((reading.gateway, reading.kiln), 0)
        if row.reading < before:
            yield Violation("out of order", consumer, f"reading {row.reading} came after {before}")
            return
        last[reading.gateway, reading.kiln] = row.reading
