"""The warnings of `meshfold status` that follow from the voters' records of consumers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.consumers import ListedTask
from meshfold_mesh.protocol.problem import LISTED_MAX, Problem, ProblemKind
from meshfold_ops.lookup.consumers import consumer_of, consumer_rows, listed_tasks

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("consumer_warnings",)

#: A consumer that runs should have applied a command after this time.
OVERDUE_MS: Final = 60_000
#: Seconds for all queries together.
QUERY_TIMEOUT_S: Final = 3.0
#: Nodes that a warning names.
NAMED_MAX: Final = 5


async def consumer_warnings(node: Node, answering: Collection[str]) -> list[Problem]:
    """Return warnings about overdue commands, and about results that are computed twice.

    The list is empty if the voters do not respond.

    :param answering: the names of the nodes that run
    """
    try:
        async with asyncio.timeout(QUERY_TIMEOUT_S):
            tasks = [task for task in await listed_tasks(node) if task.node in answering]
            doubled = [task for group in _with_same_results(tasks) for task in group]
            suspects = doubled + [task for task in tasks if _is_overdue(task)]
            rows = await consumer_rows(node, suspects)
    except (MeshfoldError, TimeoutError):
        return []
    running = [task for task, row in zip(suspects, rows, strict=True) if row.running]
    warnings = [*map(_overdue, filter(_is_overdue, running)), *map(_doubled, _with_same_results(running))]
    return list(dict.fromkeys(warnings))[:LISTED_MAX]


def _is_overdue(task: ListedTask) -> bool:
    return task.command is not None and time.time_ns() // 10**6 - task.command.at_ms > OVERDUE_MS


def _with_same_results(tasks: Sequence[ListedTask]) -> Iterator[list[ListedTask]]:
    """Yield the tasks of several consumers that have the same name and inputs, and an output in common."""
    groups: dict[tuple[str, frozenset[str], bytes], list[ListedTask]] = {}
    for task in tasks:
        inputs = frozenset(count.route for count in task.progress.inputs)
        for output in task.progress.outputs:
            groups.setdefault((task.name, inputs, output), []).append(task)
    return (group for group in groups.values() if len(set(map(consumer_of, group))) > 1)


def _overdue(task: ListedTask) -> Problem:
    assert task.command is not None
    return Problem(
        ProblemKind.CONSUMERS,
        task.node,
        f"command of {task.name}",
        (
            f"{task.node}: the consumer {task.name} runs, but its command {task.command.action} has"
            " been pending"
            " for more than a minute"
        ),
        (
            f"it can take effect at any time; to cancel it, run `meshfold consumer cancel {task.name}"
            f" --node {task.node}`"
        ),
        "warning",
    )


def _doubled(tasks: Sequence[ListedTask]) -> Problem:
    name = tasks[0].name
    nodes = ", ".join(sorted({task.node for task in tasks})[:NAMED_MAX])
    return Problem(
        ProblemKind.CONSUMERS,
        "",
        f"results of {name}",
        (
            f"the results of {name} are published more than once: consumers of that name on {nodes} have"
            " the same inputs and output"
        ),
        "keep it on one node, or declare it with failover=True on all of them",
        "warning",
    )
