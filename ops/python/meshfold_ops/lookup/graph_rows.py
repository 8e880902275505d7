"""Fetches all pages of the queries that describe the graph of a node."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from meshfold_core.errors import TooLarge, WiringError
from meshfold_core.query.commands import PAGE_ROWS_MAX
from meshfold_core.query.rows import OperatorRow, QueryResponse, Row
from meshfold_mesh.protocol.node_queries import GRAPH, GraphQueryRequest
from meshfold_mesh.protocol.paging import ListingDeadline
from meshfold_mesh.protocol.report import Report

__all__ = ("WIRING", "graph_rows", "wiring_rows")

#: The commands that give the operators of a graph, their connections and their counters.
WIRING: Final = ("topology", "buffer_stats")
#: The maximum number of pages to read for one query.
PAGES_MAX: Final = 200


async def wiring_rows(
    fetch: Callable[[GraphQueryRequest], Awaitable[QueryResponse]], report: Report
) -> list[Row]:
    """Return the rows of the `WIRING` queries for a node's own graph, and for its pipelines with actors.

    :param report: the report of that node
    :raises TooLarge: if there are too many pages
    :raises TransportTimeout: if they take longer than a `ListingDeadline` allows
    """
    rows = await graph_rows(fetch, None)
    for task in report.tasks:
        if task.task == "main":
            # The task has no graph, or has ended meanwhile.
            with contextlib.suppress(WiringError):
                own = await graph_rows(fetch, f"{task.consumer}/{task.task}")
                if any(isinstance(row, OperatorRow) and row.label == "actor" for row in own):
                    rows += own
    return rows


async def graph_rows(
    fetch: Callable[[GraphQueryRequest], Awaitable[QueryResponse]],
    task: str | None,
    commands: Iterable[str] = WIRING,
) -> list[Row]:
    """Return the rows of some queries for the graph of a task. It raises the errors of `wiring_rows`."""
    deadline = ListingDeadline(asyncio.get_running_loop().time, GRAPH.timeout_s)
    rows: list[Row] = []
    for command in commands:
        after: str | None = ""
        for _ in range(PAGES_MAX):
            page = await fetch(GraphQueryRequest(command, limit=PAGE_ROWS_MAX, after=after or "", task=task))
            rows += page.rows
            after = page.next
            if not after:
                break
            deadline.check(len(page.rows))
        if after:
            raise TooLarge(f"its response has more than {PAGES_MAX} pages", item=command)
    return rows
