"""Chooses the queries of each update: a few for what pages show, and one for everything else.

So the cost does not grow with the mesh. If more is due, all periods stretch by the same factor.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Collection, Mapping
from typing import Final

__all__ = ("PERIODS_S", "STEP_S", "Part", "Schedule", "next_step", "pause_after")

#: The kind of an answer, and the node that gives it.
Part = tuple[str, str]

STEP_S: Final = 0.2
WATCHED_PER_STEP: Final = 2
#: Seconds between the queries for a part that no page shows.
#: `flow` and `catalog` are also asked for when the totals show new routes.
PERIODS_S: Final = {"totals": 2.0, "status": 3.0, "flow": 10.0, "catalog": 10.0, "link": 2.0}
#: Rows that one node computes for a page in a second, at most.
ROWS_PER_S: Final = 1000


async def next_step() -> None:
    """Wait for the next update. All feeds wake together, so that a page is drawn once."""
    await asyncio.sleep(STEP_S - time.monotonic() % STEP_S)


def pause_after(rows: int) -> float:
    """Return the seconds until a node is asked again, after it has computed so many rows."""
    return max(STEP_S, rows / ROWS_PER_S)


class Schedule:
    """Knows when each part was asked for. Times are seconds of the monotonic clock."""

    def __init__(self) -> None:
        self.asked: dict[Part, float] = {}

    def expire(self, part: Part) -> None:
        """Ask for a part soon, because it has changed.

        A node that always changes cannot keep the others from their turn.
        """
        if part in self.asked:
            self.asked[part] -= 4 * PERIODS_S[part[0]]

    def due(self, now: float, watched: Mapping[Part, float], busy: Collection[Part]) -> list[Part]:
        """Return the parts to ask for in this update.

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
