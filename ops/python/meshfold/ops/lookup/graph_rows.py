"""All pages of a query about the graph of a node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from meshfold.core.errors import TooLarge
from meshfold.core.query import Answer, Row
from meshfold.core.query.commands import PAGE_ROWS_MAX
from meshfold.mesh.protocol.node_queries import GRAPH, AskGraph
from meshfold.mesh.protocol.paging import ListingDeadline

__all__ = ("WIRING", "wiring_rows")

#: The commands that give the operators of a graph, their connections and their counters.
WIRING: Final = ("topology", "buffer_stats")
#: Pages of one answer that are read from a node.
PAGES_MAX: Final = 200


async def wiring_rows(ask: Callable[[AskGraph], Awaitable[Answer]]) -> list[Row]:
    """Return the rows of `WIRING` from the node that `ask` asks.

    :raises TooLarge: if there are too many pages
    :raises TransportTimeout: if they take longer than a `ListingDeadline` allows
    """
    deadline = ListingDeadline(asyncio.get_running_loop().time, GRAPH.timeout_s)
    rows: list[Row] = []
    for command in WIRING:
        after: str | None = ""
        for _ in range(PAGES_MAX):
            page = await ask(AskGraph(command, limit=PAGE_ROWS_MAX, after=after or ""))
            rows += page.rows
            after = page.next
            if not after:
                break
            deadline.check(len(page.rows))
        if after:
            raise TooLarge(f"its answer has more than {PAGES_MAX} pages", item=command)
    return rows
