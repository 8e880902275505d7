"""The feeds and the action for dead letters.

They use the same queries as `meshfold consumer`, so the consumer's node checks the user's permissions.
"""

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError, GrantDenied, MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.consumers import ConsumerKind, DeadLetterRow, ListedTask
from meshfold_ops.console.poller import MeshPoller
from meshfold_ops.console.subjects import parse_subject
from meshfold_ops.lookup.consumers import change_letters, find_consumer, listed_tasks, show_task

__all__ = ("TaskDeadLetters", "TaskRef", "dead_letter_feed", "dead_letters_feed", "redrive")

PERIOD_S: Final = 2.0
#: The maximum number of tasks to query in one period.
HOLDERS_MAX: Final = 16


class TaskRef(Record, frozen=True):
    """A task of a consumer."""

    kind: ConsumerKind
    node: str
    name: str
    #: empty for all its tasks
    task: str
    failover: bool
    #: its first input
    route: str

    @classmethod
    def of(cls, task: ListedTask, *, whole: bool = False) -> TaskRef:
        """Return the reference to a task or, with `whole`, to all tasks of its consumer."""
        route = next((Address.parse(read.route).short for read in task.progress.inputs), "")
        return cls(task.kind, task.node, task.name, "" if whole else task.task, task.failover, route)


class _Choice(Record, frozen=True):
    holder: TaskRef
    #: None for all
    event: str | None


class TaskDeadLetters(Record, frozen=True):
    """The number of dead letters, and the newest ones or why they cannot be shown."""

    holder: TaskRef
    dead: int
    #: the newest first
    letters: list[DeadLetterRow]
    error: str = ""


class _Listing(Record, frozen=True):
    holders: list[TaskDeadLetters]
    #: the number of additional tasks that have dead letters
    more: int


class _Count(Record, frozen=True):
    events: int


async def dead_letters_feed(node: Node, poller: MeshPoller) -> AsyncGenerator[_Listing]:
    """Yield the tasks that have dead letters, each with its newest ones.

    Raises the same errors as `NodeAdmin.query`.
    """
    #: Denied queries are not retried, because that would only fill the audit log of the node.
    denials: dict[TaskRef, str] = {}

    async def fetch(task: ListedTask, dead: int) -> TaskDeadLetters:
        holder = TaskRef.of(task)
        if holder in denials:
            return TaskDeadLetters(holder, dead, [], denials[holder])
        if holder.node not in poller.reports():
            return TaskDeadLetters(
                holder, dead, [], f"The consumer last ran on {holder.node}, which does not respond."
            )
        try:
            return await _held(node, task, dead)
        except MeshfoldError as error:
            if isinstance(error, GrantDenied):
                denials[holder] = str(error)
            return TaskDeadLetters(holder, dead, [], poller.describe(error))

    while True:
        candidates = await _candidates(node, poller)
        request = await all_of(fetch(*candidate) for candidate in candidates[:HOLDERS_MAX])
        holders = sorted(
            (held for held in request if held.dead), key=lambda held: (held.holder.node, held.holder.name)
        )
        yield _Listing(holders, len(candidates[HOLDERS_MAX:]))
        await asyncio.sleep(PERIOD_S)


async def _candidates(node: Node, poller: MeshPoller) -> list[tuple[ListedTask, int]]:
    """Return the tasks that have dead letters, with their last known counts, highest first.

    Counts from the nodes' reports take precedence, because the voters receive them late.
    """
    reported = {
        (name, row.consumer, row.task, row.failover): row.gauges.get("dead_letters", 0)
        for name, report in poller.reports().items()
        for row in report.tasks
    }
    counts = [
        (task, reported.get((task.node, task.name, task.task, task.failover), task.progress.dead))
        for task in await listed_tasks(node)
    ]
    return sorted((count for count in counts if count[1]), key=lambda count: -count[1])


async def _held(node: Node, task: ListedTask, dead: int, event: str = "") -> TaskDeadLetters:
    if (running := await show_task(node, task, event)) is None:
        return TaskDeadLetters(
            TaskRef.of(task), dead, [], "The consumer is not running. Start it to see its dead letters."
        )
    return TaskDeadLetters(TaskRef.of(task), running.progress.dead, running.letters[::-1])


async def _find(node: Node, holder: TaskRef) -> list[ListedTask]:
    tasks = await find_consumer(node, holder.name, "" if holder.failover else holder.node)
    if not (tasks := [task for task in tasks if holder.task in ("", task.task)]):
        raise ConfigError(f"{holder.name} has no task {holder.task:.20}", item=holder.name)
    return tasks


async def dead_letter_feed(node: Node, subject: str) -> AsyncGenerator[TaskDeadLetters]:
    """Yield one dead letter with its value. Raises the same errors as `NodeAdmin.query`."""
    choice = parse_subject(subject, _Choice)
    tasks = await _find(node, choice.holder)
    held = await all_of(_held(node, task, task.progress.dead, choice.event or "") for task in tasks)
    yield max(held, key=lambda own: len(own.letters))


async def redrive(node: Node, subject: str) -> _Count:
    """Redrive one dead letter, or all dead letters of a task. Raises the same errors as `NodeAdmin.query`.

    :raises ConfigError: if no dead letter was redriven
    """
    choice = parse_subject(subject, _Choice)
    events = None if choice.event is None else [choice.event]
    changed = await change_letters(node, await _find(node, choice.holder), "redrive", events)
    if not changed.events:
        raise ConfigError(
            "nothing was redriven",
            fix="the dead letters are gone, or the consumer cannot use them",
            item=choice.holder.name,
        )
    return _Count(changed.events)
