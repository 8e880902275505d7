"""Queries for the consumers of a mesh: their tasks, lag and dead letters."""

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError, GrantDenied, MeshfoldError, NotLeader, TransportTimeout
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.consumers import (
    CLOSED_NS,
    CONSUMER_ACCEPT,
    CONSUMER_COMMAND,
    CONSUMER_LETTERS,
    CONSUMER_LIST,
    CONSUMER_SHOW,
    CONSUMER_SYNC,
    LETTERS_SHOWN_MAX,
    RETRYING,
    TASKS_SHOWN_MAX,
    AcceptGaps,
    ChangedDeadLetters,
    ChangeDeadLetters,
    CommandEffects,
    CommandResult,
    ConsumerKind,
    ConsumerName,
    DeadLetterRow,
    ListedTask,
    ListTasks,
    QueueDetails,
    RewindLimits,
    RunningTask,
    SeekAction,
    ShowTasks,
    SubmitCommand,
    SyncTask,
    command_name,
)
from meshfold_mesh.protocol.gaps import TaskGaps
from meshfold_mesh.protocol.report import REPORT, ReportQuery, TaskRow
from meshfold_mesh.protocol.root_causes import route_tag
from meshfold_mesh.protocol.waiting import WaitingOrigin

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = (
    "NOT_RUNNING",
    "QUERY_TIMEOUT_S",
    "ConsumerRow",
    "accept_gaps",
    "change_letters",
    "consumer_of",
    "consumer_rows",
    "effects_of",
    "find_consumer",
    "listed_tasks",
    "show_task",
    "submit_command",
)

#: Long enough for a takeover.
QUERY_TIMEOUT_S = 8.0
#: The maximum numbers of pages of tasks to read, and of nodes to query concurrently.
PAGES_MAX = 1024
CONCURRENT_QUERIES = 64
#: The errors that a query raises if the node is not running the task.
NOT_RUNNING = (TransportTimeout, ConfigError, NotLeader)


class ConsumerRow(msgspec.Struct, kw_only=True):
    """A task as the commands show it.

    For a stopped task, the metrics are the last ones that it reported to the voters.
    """

    name: str
    task: str
    kind: ConsumerKind
    #: the node that runs the task, or ran it last
    node: str
    failover: bool
    routes: list[str]
    running: bool
    #: whether it runs, but its function or its connection has failed and is being retried
    retrying: bool
    #: whether it has yet to store the results of a rewind
    rewinding: bool
    #: False if its node does not respond. The node may be down, or disconnected and still running the task
    reachable: bool
    #: the number of unprocessed stored events, or None if unknown. A partition counts all that it downloads
    lag: int | None
    dead: int
    missed: int
    #: the events of its inputs that the store has lost. The task may have read them before
    lost: int
    #: the command that it has not applied yet
    pending: str | None
    #: the time before which its results are closed. For a stopped task, only that of `consumer close`
    closed_until_ns: int | None = None
    #: these are empty unless it runs
    counters: dict[str, int]
    queue: QueueDetails | None
    dead_letters: list[DeadLetterRow]
    #: the origins that its results are waiting for, the longest wait first
    waiting_for: list[WaitingOrigin]
    gaps: TaskGaps | None


def consumer_of(task: ListedTask) -> ConsumerName:
    """Return the consumer of a task."""
    return ConsumerName(task.name, "" if task.failover else task.node)


async def listed_tasks(node: Node, name: str = "") -> list[ListedTask]:
    """Return the tasks that the voters know, for the consumers called `name`, or for all if it is empty.

    Raises the same errors as `NodeAdmin.query`.
    """
    tasks: list[ListedTask] = []
    after = ""
    for _ in range(PAGES_MAX):
        page = await node.admin.query(CONSUMER_LIST, ListTasks(name, after))
        tasks += page.tasks
        if not (after := page.after):
            break
    return sorted(
        tasks,
        key=lambda record: (
            record.name,
            consumer_of(record).node,
            record.task.isdigit(),
            len(record.task),
            record.task,
        ),
    )


async def find_consumer(node: Node, name: str, of_node: str = "") -> list[ListedTask]:
    """Return the tasks of one consumer.

    A consumer with failover is preferred, unless `of_node` has a local consumer with the same name.

    :raises ConfigError: if there is none, or several
    """
    places: dict[str, list[ListedTask]] = {}
    for task in await listed_tasks(node, name) if name else ():
        places.setdefault(consumer_of(task).node, []).append(task)
    if tasks := places.get(of_node) or places.get(""):
        return tasks
    if not places or of_node:
        what = f"{of_node} has no consumer {name}" if places else f"there is no consumer {name}"
        raise ConfigError(what, fix="`meshfold consumer ls` lists all", item=name)
    if len(places) > 1:
        fix = f"pass --node with one of {', '.join(list(places)[:10])}"
        raise ConfigError(f"{len(places)} nodes have a consumer {name}", fix=fix, item=name)
    return next(iter(places.values()))


async def show_task(node: Node, task: ListedTask, event: str = "") -> RunningTask | None:
    """Return the details of a task, or None if it is not running.

    The details include its newest dead letters, or a single requested dead letter with its value.

    :raises GrantDenied: if this node may not see them
    """
    return await _show_task(node, task, event, set())


async def _show_task(node: Node, task: ListedTask, event: str, silent: set[str]) -> RunningTask | None:
    query = ShowTasks([(task.name, task.task)], LETTERS_SHOWN_MAX, event)
    try:
        response = await node.admin.query(CONSUMER_SHOW, query, node=task.node)
    except NOT_RUNNING as error:
        if _is_silence(error):
            silent.add(task.node)
        return None
    return next((shown for shown in response.tasks if shown.failover == task.failover), None)


def _is_silence(error: MeshfoldError) -> bool:
    return isinstance(error, TransportTimeout)


async def _running(node: Node, tasks: Sequence[ListedTask], silent: set[str]) -> list[RunningTask | None]:
    """Query each node for its tasks, and add the nodes that do not respond to `silent`."""
    by_node: dict[str, list[tuple[str, str]]] = {}
    for task in tasks:
        by_node.setdefault(task.node, []).append((task.name, task.task))
    running: dict[tuple[str, str, str, bool], RunningTask] = {}
    turns = asyncio.Semaphore(CONCURRENT_QUERIES)

    async def fetch(name: str, wanted: list[tuple[str, str]]) -> None:
        try:
            async with turns:
                for start in range(0, len(wanted), TASKS_SHOWN_MAX):
                    with contextlib.suppress(NotLeader, GrantDenied):
                        query = ShowTasks(wanted[start : start + TASKS_SHOWN_MAX])
                        for shown in (await node.admin.query(CONSUMER_SHOW, query, node=name)).tasks:
                            running[name, shown.name, shown.task, shown.failover] = shown
        except MeshfoldError as error:
            if _is_silence(error):
                silent.add(name)

    await all_of(fetch(name, wanted) for name, wanted in by_node.items())
    return [running.get((task.node, task.name, task.task, task.failover)) for task in tasks]


async def consumer_rows(
    node: Node, tasks: Sequence[ListedTask], *, letters: bool = False, event: str = ""
) -> list[ConsumerRow]:
    """Return a row for each task, with current metrics if the task is running.

    If `letters` is set, this raises the same errors as `show_task`.
    """
    silent = set[str]()
    states = await (
        all_of(_show_task(node, task, event, silent) for task in tasks)
        if letters
        else _running(node, tasks, silent)
    )
    progress = [
        task.progress if state is None else state.progress for task, state in zip(tasks, states, strict=True)
    ]
    return [
        ConsumerRow(
            name=task.name,
            task=task.task,
            kind=task.kind,
            node=task.node,
            failover=task.failover,
            routes=[Address.parse(count.route).short for count in task.progress.inputs],
            running=state is not None,
            retrying=state is not None and RETRYING in state.counters,
            rewinding=own.is_recomputing,
            reachable=state is not None or task.node not in silent,
            lag=task.lag(own),
            dead=own.dead,
            missed=own.missed,
            lost=sum(count.lost for count in task.stored),
            pending=None if task.command is None else command_name(task.command.action),
            closed_until_ns=max(task.closed_ns, state.counters.get(CLOSED_NS, 0) if state else 0) or None,
            counters={} if state is None else {k: n for k, n in state.counters.items() if k != CLOSED_NS},
            queue=None if state is None else state.queue,
            dead_letters=[] if state is None else state.letters,
            waiting_for=[] if state is None else state.waiting_for,
            gaps=None if state is None else state.gaps,
        )
        for task, state, own in zip(tasks, states, progress, strict=True)
    ]


async def change_letters(
    node: Node, tasks: Sequence[ListedTask], action: Literal["redrive", "discard"], events: list[str] | None
) -> ChangedDeadLetters:
    """Redrive or discard the dead letters of one consumer: those with the given ids, or all for None.

    Raises the same errors as `NodeAdmin.query`.

    :raises ConfigError: if a task is not running. The other tasks may have applied the change
    """

    async def change(task: ListedTask) -> ChangedDeadLetters:
        try:
            if task.failover:
                return await node.admin.task(task.name, task.task).change_letters(
                    action, events, QUERY_TIMEOUT_S
                )
            request = ChangeDeadLetters(task.name, task.task, secrets.token_hex(8), action, events)
            return await node.admin.query(CONSUMER_LETTERS, request, node=task.node)
        except NOT_RUNNING as error:
            where = "a node that declares it" if task.failover else f"its program on {task.node}"
            raise ConfigError(
                f"the consumer {task.name} does not run, or does not respond ({error.what})",
                fix=f"start {where}: the dead letters are in its checkpoint",
                item=task.name,
            ) from None

    responses = await all_of(map(change, tasks))
    shared = max(response.shared for response in responses)
    own = [(response.letters, response.events, response.unusable) for response in responses]
    letters, changed_events, unusable = map(sum, zip(shared, *own, strict=True))
    return ChangedDeadLetters(letters, changed_events, unusable)


async def accept_gaps(node: Node, *, route: str = "", consumer: ConsumerName | None = None) -> list[str]:
    """Accept the gaps of the running consumers, and those that follow from them. Return the consumers.

    Raises the same errors as `NodeAdmin.query`.

    :param route: only the gaps in this route
    :param consumer: only the gaps of this consumer
    """
    reports = (await node.admin.query_all(REPORT, ReportQuery())).answers
    rows = [(name, row) for name, report in reports.items() for row in report.tasks]

    async def accept(name: str, row: TaskRow, only: str) -> TaskRow | None:
        query = AcceptGaps(row.consumer, row.task, only)
        return row if (await node.admin.query(CONSUMER_ACCEPT, query, node=name)).had_gaps else None

    chosen = (
        accept(name, row, route)
        for name, row in rows
        if row.gaps and consumer in (None, ConsumerName(row.consumer, "" if row.failover else name))
    )
    accepted = [row for row in await all_of(chosen) if row is not None]
    affected = {tag for row in accepted for tag in row.outputs}
    while further := {tag for _, row in rows if affected & {*row.inputs} for tag in row.outputs} - affected:
        affected |= further
    causes = [gap for row in accepted for gap in (row.gaps.rows if row.gaps else ())]
    for name, row in rows:
        gaps = [gap for gap in (row.gaps.rows if row.gaps else ()) if route_tag(gap.route) in affected]
        # A rewind corrects a filled gap, unless its events were lost upstream.
        correctable = {
            gap.route for gap in gaps if gap.state == "filled" and not any(map(gap.follows_from, causes))
        }
        for own in {gap.route for gap in gaps} - correctable:
            accepted += filter(None, [await accept(name, row, own)])
    return sorted({row.consumer for row in accepted})


def _fields(limits: RewindLimits | None) -> dict[str, Any]:
    return msgspec.structs.asdict(limits or RewindLimits())


async def effects_of(node: Node, tasks: Sequence[ListedTask], limits: RewindLimits | None) -> CommandEffects:
    """Check a rewind without submitting it. It raises the errors of `submit_command`."""
    consumer = consumer_of(tasks[0])
    command = SubmitCommand(
        consumer, secrets.token_hex(8), "seek_backward", is_dry_run=True, **_fields(limits)
    )
    return await node.admin.query(CONSUMER_COMMAND, command)


async def submit_command(
    node: Node,
    tasks: Sequence[ListedTask],
    action: SeekAction,
    time_ns: int | None = None,
    event: str = "",
    limits: RewindLimits | None = None,
) -> list[CommandResult | None]:
    """Submit a consumer command to the voters. Return the result of each task, or None while it is pending.

    :raises MeshfoldError: in the same cases as `NodeAdmin.query`
    """
    command = SubmitCommand(
        consumer_of(tasks[0]), secrets.token_hex(8), action, time_ns, event, **_fields(limits)
    )
    await node.admin.query(CONSUMER_COMMAND, command)
    turns = asyncio.Semaphore(CONCURRENT_QUERIES)

    async def sync(task: ListedTask) -> CommandResult | None:
        with contextlib.suppress(*NOT_RUNNING):
            async with turns:
                result = await node.admin.query(CONSUMER_SYNC, SyncTask(task.name, task.task), node=task.node)
            return result if result.id == command.id else None
        return None

    return await all_of(map(sync, tasks))
