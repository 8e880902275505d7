"""Closes a period of a pipeline's results, and lists the differences in it."""

import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.closed_periods import (
    CONSUMER_CLOSE,
    CONSUMER_DIFFERENCES,
    DIFFERENCES_MAX,
    ClosePeriod,
    Difference,
    DifferencePage,
    ListDifferences,
)
from meshfold_mesh.protocol.consumers import CONSUMER_SYNC, ListedTask, SyncTask
from meshfold_ops.lookup.consumers import NOT_RUNNING, consumer_of

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("Differences", "close_period", "list_differences")


class Differences(msgspec.Struct, kw_only=True):
    """The differences of all tasks of a pipeline, the oldest first."""

    name: str
    closed_until_ns: int | None
    differences: list[Difference]
    #: if the list is cut: the whole second before which it lacks differences
    cut_before_ns: int | None
    #: see `DifferencePage`
    unchecked: int
    unchecked_routes: list[str]


async def close_period(node: Node, tasks: Sequence[ListedTask], until_ns: int) -> tuple[int, bool]:
    """Return the time before which the results are now closed, and whether all tasks know it.

    Raises the same errors as `NodeAdmin.query`.
    """
    closed = await node.admin.query(CONSUMER_CLOSE, ClosePeriod(consumer_of(tasks[0]), until_ns))

    async def sync(task: ListedTask) -> bool:
        try:
            await node.admin.query(CONSUMER_SYNC, SyncTask(task.name, task.task), node=task.node)
        except NOT_RUNNING:
            return False
        return True

    return closed.until_ns, all(await all_of(map(sync, tasks)))


async def _list_of(node: Node, task: ListedTask, since_ns: int, until_ns: int | None) -> DifferencePage:
    request = secrets.token_hex(8)
    rows: list[Difference] = []
    while True:
        query = ListDifferences(task.name, task.task, request, since_ns, until_ns, len(rows))
        try:
            page = await node.admin.query(CONSUMER_DIFFERENCES, query, node=task.node)
        except NOT_RUNNING as error:
            raise ConfigError(
                f"the consumer {task.name} does not run, or does not respond ({error.what})",
                fix="start it: only its program can recompute the results",
                item=task.name,
            ) from None
        rows += page.differences
        if page.is_last or len(rows) > DIFFERENCES_MAX:
            return msgspec.structs.replace(page, differences=rows)


async def list_differences(
    node: Node, tasks: Sequence[ListedTask], since_ns: int, until_ns: int | None
) -> Differences:
    """Return the newest differences. Raises the same errors as `NodeAdmin.query`.

    :raises ConfigError: if a task is not running
    """
    # One task at a time, so that the list takes little from the live results of a node.
    pages = [await _list_of(node, task, since_ns, until_ns) for task in tasks]
    rows = [row for page in pages for row in page.differences]
    rows.sort(key=lambda row: (row.time_ns, row.route, row.device or "", row.key or ""))
    cuts = [page.cut_ns for page in pages if page.cut_ns is not None]
    cuts += [row.time_ns for row in rows[:-DIFFERENCES_MAX]]
    cut_ns = (max(cuts) // 10**9 + 1) * 10**9 if cuts else None
    if cut_ns is not None:
        rows = [row for row in rows if row.time_ns >= cut_ns] or rows[-DIFFERENCES_MAX:]
    return Differences(
        name=tasks[0].name,
        closed_until_ns=max(page.closed_ns for page in pages) or None,
        differences=rows,
        cut_before_ns=cut_ns,
        unchecked=max(page.unchecked for page in pages),
        unchecked_routes=sorted({route for page in pages for route in page.unchecked_routes}),
    )
