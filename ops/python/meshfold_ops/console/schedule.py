"""Schedules the queries of the poller.

A **part** is the data that one query returns. Each update queries a few of the parts that open pages display,
and one of the other parts, so the load does not grow with the mesh. If more queries are due, all intervals
stretch by the same factor.
"""

import asyncio
import heapq
import time
from collections.abc import Collection, Mapping
from typing import Final

__all__ = ("PERIODS_S", "STEP_S", "Part", "Schedule", "interval_after", "next_step")

#: The kind of a query, and the node to which it is sent.
Part = tuple[str, str]

STEP_S: Final = 0.2
WATCHED_PER_STEP: Final = 2
#: Seconds between queries for a part that no page shows. `flow` and `catalog` are also queried when the
#: totals show new routes.
PERIODS_S: Final = {"totals": 2.0, "status": 3.0, "flow": 10.0, "catalog": 10.0, "link": 2.0}
#: Rows that one node computes for a page in a second, at most.
ROWS_PER_S: Final = 1000


async def next_step() -> None:
    """Wait for the next update. All feeds wake together, so that a page is drawn once."""
    await asyncio.sleep(STEP_S - time.monotonic() % STEP_S)


def interval_after(rows: int) -> float:
    """Return the delay in seconds before the next query to a node whose response had `rows` rows."""
    return max(STEP_S, rows / ROWS_PER_S)


class Schedule:
    """Tracks when each part was last queried, in seconds on the monotonic clock."""

    def __init__(self) -> None:
        self.asked: dict[Part, float] = {}

    def expire(self, part: Part) -> None:
        """Query a part sooner, because it has changed.

        Its priority rises by a bounded amount, so a node that changes constantly cannot starve the others.
        """
        if part in self.asked:
            self.asked[part] -= 4 * PERIODS_S[part[0]]

    def due(self, now: float, watched: Mapping[Part, float], busy: Collection[Part]) -> list[Part]:
        """Return the parts to query in this update.

        :param watched: the parts that pages show, with their periods
        :param busy: the parts whose last query is still open
        """

        def latest(count: int, periods: Mapping[Part, float]) -> list[Part]:
            waited = (
                ((now + STEP_S / 2 - self.asked.get(part, float("-inf"))) / period, part)
                for part, period in periods.items()
                if part not in busy
            )
            return [part for share, part in heapq.nlargest(count, waited) if share >= 1]

        others = {
            part: PERIODS_S[part[0]] for part in self.asked if part not in watched and part[0] in PERIODS_S
        }
        return latest(WATCHED_PER_STEP, watched) + latest(1, others)
