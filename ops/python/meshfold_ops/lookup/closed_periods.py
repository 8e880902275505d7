"""Closes a period of a pipeline's results, finds the results in it, and lists their differences."""

import secrets
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_core.model.ids import parse_event_id
from meshfold_mesh.protocol.closed_periods import (
    CONSUMER_CLOSE,
    CONSUMER_DIFFERENCES,
    DIFFERENCES_MAX,
    ClosePeriod,
    Difference,
    DifferencePage,
    ListDifferences,
)
from meshfold_mesh.protocol.consumers import CONSUMER_SYNC, ListedTask, RewindLimits, SyncTask
from meshfold_ops.lookup.consumers import NOT_RUNNING, consumer_of, consumer_rows, listed_tasks

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("ClosedResults", "Differences", "close_period", "find_closed_times", "list_differences")

#: The producer and the tag of the route of a result.
type _Writer = tuple[bytes, bytes]


def _writer_of(event_id: str) -> _Writer:
    producer, _, tag, _ = parse_event_id(event_id)
    return producer, tag


class ClosedResults(NamedTuple):
    """The times before which some results are known to be closed."""

    until_ns: Mapping[_Writer, int]

    def covers(self, event_id: str, time_ns: int) -> bool:
        """Return whether the time of a result is in a closed period."""
        until_ns = self.until_ns.get(_writer_of(event_id)) if self.until_ns else None
        return until_ns is not None and time_ns < until_ns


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


async def find_closed_times(node: Node, results: Collection[str]) -> ClosedResults | None:
    """Return the closed times for the results with these ids, or None if the voters do not tell."""
    writers = set(map(_writer_of, results))
    try:
        tasks = [task for task in await listed_tasks(node) if task.kind == "pipeline"] if writers else []
    except MeshfoldError:
        return None
    # After a change of its partitions or its node, a pipeline is another producer.
    tasks_of = {
        (producer, tag): [task for task in tasks if task.producer == producer]
        or [task for task in tasks if tag in task.progress.outputs]
        for producer, tag in writers
    }
    wanted = list({task.producer: task for own in tasks_of.values() for task in own}.values())
    rows = zip(wanted, await consumer_rows(node, wanted), strict=True)
    closed = {task.producer: row.closed_until_ns or 0 for task, row in rows}
    times = {writer: min(closed[task.producer] for task in own) for writer, own in tasks_of.items() if own}
    return ClosedResults({writer: until_ns for writer, until_ns in times.items() if until_ns})


async def _list_of(
    node: Node, task: ListedTask, since_ns: int, until_ns: int | None, rewind: RewindLimits | None
) -> DifferencePage:
    request = secrets.token_hex(8)
    rows: list[Difference] = []
    while True:
        query = ListDifferences(task.name, task.task, request, since_ns, until_ns, len(rows), rewind)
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
    node: Node,
    tasks: Sequence[ListedTask],
    since_ns: int,
    until_ns: int | None,
    rewind: RewindLimits | None = None,
) -> Differences:
    """Return the newest differences. Raises the same errors as `NodeAdmin.query`.

    :param rewind: see `ListDifferences`
    :raises ConfigError: if a task is not running
    """
    # One task at a time, so that the list takes little from the live results of a node.
    pages = [await _list_of(node, task, since_ns, until_ns, rewind) for task in tasks]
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
