"""The dead letters of consumers.

They are listed and redriven as the commands do it, so their nodes check the user's rights.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError, GrantDenied, MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.consumers import ConsumerKind, DeadLetterRow, ListedTask
from meshfold_ops.console.subjects import parse_subject
from meshfold_ops.console.survey import Survey
from meshfold_ops.lookup.consumers import change_letters, find_consumer, listed_tasks, show_task

__all__ = ("letter_feed", "letters_feed", "redrive")

PERIOD_S: Final = 2.0
#: Tasks that are asked in one period.
HOLDERS_MAX: Final = 16


class _Holder(Record, frozen=True):
    """A task of a consumer."""

    kind: ConsumerKind
    node: str
    name: str
    task: str
    failover: bool
    #: its first input
    route: str

    @classmethod
    def of(cls, task: ListedTask) -> _Holder:
        route = next((Address.parse(read.route).short for read in task.progress.inputs), "")
        return cls(task.kind, task.node, task.name, task.task, task.failover, route)


class _Choice(Record, frozen=True):
    holder: _Holder
    #: None for all
    event: str | None


class _Held(Record, frozen=True):
    holder: _Holder
    dead: int
    #: the newest first
    letters: list[DeadLetterRow]
    error: str = ""


class _Listing(Record, frozen=True):
    holders: list[_Held]
    #: further ones that have dead letters
    more: int


class _Count(Record, frozen=True):
    events: int


async def letters_feed(node: Node, survey: Survey) -> AsyncGenerator[_Listing]:
    """Yield the tasks that have dead letters, each with its newest ones. Raises as `NodeAdmin.query`."""
    #: Asking again would only fill the audit log of the node.
    refusals: dict[_Holder, str] = {}

    async def ask(task: ListedTask, dead: int) -> _Held:
        holder = _Holder.of(task)
        if holder in refusals:
            return _Held(holder, dead, [], refusals[holder])
        if holder.node not in survey.reports():
            return _Held(holder, dead, [], f"It has run on {holder.node}, which does not answer.")
        try:
            return await _held(node, task, dead)
        except MeshfoldError as error:
            if isinstance(error, GrantDenied):
                refusals[holder] = str(error)
            return _Held(holder, dead, [], str(error))

    while True:
        candidates = await _candidates(node, survey)
        asked = await all_of(ask(*candidate) for candidate in candidates[:HOLDERS_MAX])
        holders = sorted(
            (held for held in asked if held.dead), key=lambda held: (held.holder.node, held.holder.name)
        )
        yield _Listing(holders, len(candidates[HOLDERS_MAX:]))
        await asyncio.sleep(PERIOD_S)


async def _candidates(node: Node, survey: Survey) -> list[tuple[ListedTask, int]]:
    """Return the tasks with dead letters, and their last known number, the highest first.

    The voters learn that number late.
    """
    reported = {
        (name, row.consumer, row.task, row.failover): row.gauges.get("dead_letters", 0)
        for name, report in survey.reports().items()
        for row in report.tasks
    }
    counts = [
        (task, reported.get((task.node, task.name, task.task, task.failover), task.progress.dead))
        for task in await listed_tasks(node)
    ]
    return sorted((count for count in counts if count[1]), key=lambda count: -count[1])


async def _held(node: Node, task: ListedTask, dead: int, event: str = "") -> _Held:
    if (running := await show_task(node, task, event)) is None:
        return _Held(_Holder.of(task), dead, [], "It does not run. Start it to see them.")
    return _Held(_Holder.of(task), running.progress.dead, running.letters[::-1])


async def _find(node: Node, holder: _Holder) -> list[ListedTask]:
    tasks = await find_consumer(node, holder.name, "" if holder.failover else holder.node)
    if not (tasks := [task for task in tasks if task.task == holder.task]):
        raise ConfigError(f"{holder.name} has no task {holder.task:.20}", item=holder.name)
    return tasks


async def letter_feed(node: Node, subject: str) -> AsyncGenerator[_Held]:
    """Yield one dead letter with its value. Raises as `NodeAdmin.query`."""
    choice = parse_subject(subject, _Choice)
    (task,) = await _find(node, choice.holder)
    yield await _held(node, task, task.progress.dead, choice.event or "")


async def redrive(node: Node, subject: str) -> _Count:
    """Deliver one dead letter again, or all of a task. Raises as `NodeAdmin.query`.

    :raises ConfigError: if none was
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
