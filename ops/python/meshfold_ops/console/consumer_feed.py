"""The feeds for the list of consumers and for the page of one, with its partitions added up.

They use the same queries as `meshfold consumer ls` and `meshfold consumer show`.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Final, Literal

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import GrantDenied
from meshfold_mesh.member.consumer_names import default_name
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.consumers import LETTERS_SHOWN_MAX, ConsumerKind, ConsumerName, ListedTask
from meshfold_mesh.protocol.gaps import GapRow
from meshfold_mesh.protocol.gateway_outline import GATEWAY_OUTLINE
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.waiting import WaitingOrigin
from meshfold_ops.console.dead_letters import TaskDeadLetters, TaskRef
from meshfold_ops.console.drawing import Box, Drawing
from meshfold_ops.console.node_feed import draw_gateway, draw_graph
from meshfold_ops.console.parts import drops_of
from meshfold_ops.console.poller import SLOW_S
from meshfold_ops.console.schedule import STEP_S, interval_after
from meshfold_ops.lookup.consumers import ConsumerRow, consumer_of, consumer_rows, find_consumer, listed_tasks

__all__ = ("consumer_feed", "consumers_feed")

LIST_S: Final = 2.0

_State = Literal["unreachable", "stopped", "retrying", "rewinding", "running"]
_WORST_FIRST: Final[tuple[_State, ...]] = ("unreachable", "stopped", "retrying", "rewinding", "running")


class _Task(Record, frozen=True):
    task: str
    node: str
    state: _State
    lag: int | None
    dead: int


class _Consumer(Record, frozen=True, kw_only=True):
    """A consumer. None means unknown."""

    name: str
    #: empty for a consumer with failover
    node: str
    kind: ConsumerKind
    routes: list[str]
    tasks: list[_Task]
    #: that of its worst task
    state: _State
    is_rewinding: bool
    #: the command that it has not applied yet
    pending: str | None
    lag: int | None
    dead: int
    #: the counters of its running tasks, and the drops among them by reason
    counters: Counter[str] | None
    dropped: dict[str, int] | None


class _Listing(Record, frozen=True):
    consumers: list[_Consumer]


class _Gaps(Record, frozen=True):
    #: each with its cause in words
    rows: list[tuple[GapRow, str]]
    omitted: int


class _Repairs(Record, frozen=True):
    #: the ranges of results that wait for their correction, and the longest wait
    pending: int
    wait_s: int


class _Page(Record, frozen=True, kw_only=True):
    """One consumer in detail. None means unknown, or that the user may not see it."""

    consumer: _Consumer
    drawing: Drawing
    watermark_ms: int | None
    #: the fraction of the stored input that a rewind has read
    replayed: float | None
    #: None unless all tasks run
    repairs: _Repairs | None
    closed_until_ms: int | None
    waiting_for: list[WaitingOrigin] | None
    gaps: _Gaps | None
    letters: TaskDeadLetters


async def consumers_feed(node: Node, host: str) -> AsyncGenerator[_Listing]:
    """Yield the consumers with a task on a node, or all for an empty name.

    Raises the same errors as `NodeAdmin.query`.
    """
    while True:
        tasks = await listed_tasks(node)
        wanted = {consumer_of(task) for task in tasks if host in ("", task.node)}
        tasks = [task for task in tasks if consumer_of(task) in wanted]
        consumers: dict[ConsumerName, tuple[list[ListedTask], list[ConsumerRow]]] = {}
        for task, row in zip(tasks, await consumer_rows(node, tasks), strict=True):
            own_tasks, own_rows = consumers.setdefault(consumer_of(task), ([], []))
            own_tasks.append(task)
            own_rows.append(row)
        yield _Listing([_summary(*own) for own in consumers.values()])
        await asyncio.sleep(max(LIST_S, STEP_S * len({task.node for task in tasks})))


async def consumer_feed(node: Node, subject: str) -> AsyncGenerator[_Page]:
    """Yield the consumer `NAME/NODE`, or `NAME` with failover. Raises the errors of `NodeAdmin.query`."""
    name, _, of_node = subject.partition("/")
    #: A denied query is not repeated, because that would only fill the audit log of the node.
    denial = ""
    while True:
        tasks = await find_consumer(node, name, of_node)
        try:
            rows = await consumer_rows(node, tasks, letters=not denial)
        except GrantDenied as error:
            denial = str(error)
            rows = await consumer_rows(node, tasks)
        consumer = _summary(tasks, rows)
        running = [row for row in rows if row.running]
        drawing = Drawing()
        size = await _draw(node, consumer, running, drawing)
        letters = sorted((letter for row in rows for letter in row.dead_letters), key=lambda row: -row.at_ms)
        absent = "" if running else "The consumer is not running. Start it to see its dead letters."
        yield _Page(
            consumer=consumer,
            drawing=drawing,
            watermark_ms=drawing.watermark_ms,
            replayed=_replayed(tasks, rows),
            repairs=_repairs(rows) if len(running) == len(rows) else None,
            closed_until_ms=max(row.closed_until_ns or 0 for row in rows) // 10**6 or None,
            waiting_for=None if denial or not running else _waiting_for(rows),
            gaps=await _gaps(node, running),
            letters=TaskDeadLetters(
                TaskRef.of(tasks[0], whole=True), consumer.dead, letters[:LETTERS_SHOWN_MAX], denial or absent
            ),
        )
        await asyncio.sleep(max(SLOW_S, STEP_S * len(tasks), interval_after(size)))


def _state_of(row: ConsumerRow) -> _State:
    if not row.running:
        return "stopped" if row.reachable else "unreachable"
    return "retrying" if row.retrying else "rewinding" if row.rewinding else "running"


def _summary(tasks: Sequence[ListedTask], rows: Sequence[ConsumerRow]) -> _Consumer:
    own = [_Task(row.task, row.node, _state_of(row), row.lag, row.dead) for row in rows]
    lags = [row.lag for row in rows if row.lag is not None]
    # Unless the broker filters them, each partition counts the events of all keys.
    is_filtered = any(count.partition for task in tasks for count in task.stored)
    counters = sum((Counter(row.counters) for row in rows), Counter[str]())
    is_running = any(row.running for row in rows)
    return _Consumer(
        name=rows[0].name,
        node=consumer_of(tasks[0]).node,
        kind=rows[0].kind,
        routes=rows[0].routes,
        tasks=own,
        state=min(own, key=lambda task: _WORST_FIRST.index(task.state)).state,
        is_rewinding=any(row.rewinding for row in rows),
        pending=next(filter(None, (row.pending for row in rows)), None),
        lag=None if len(lags) < len(rows) else sum(lags) if is_filtered else max(lags),
        dead=sum(row.dead for row in rows),
        counters=counters if is_running else None,
        dropped=drops_of(counters) if is_running else None,
    )


async def _draw(node: Node, consumer: _Consumer, running: Sequence[ConsumerRow], drawing: Drawing) -> int:
    """Draw the running tasks, and return the number of rows that the nodes have sent."""
    if not running:
        return 0
    if consumer.kind != "pipeline":
        counters: Mapping[str, int] = consumer.counters or {}
        box = Box(consumer.kind, consumer.name, received=counters.get("read", 0))
        box.dropped += Counter({**(consumer.dropped or {}), "dead_letter": consumer.dead})
        box.status = "retrying" if consumer.state == "retrying" else "running"
        if (queue := running[0].queue) is None:
            box.emitted = counters.get("handled", 0)
        else:
            box.emitted = sum(group.acks for group in queue.groups)
            box.state["job"] = queue.depth
        drawing.add(consumer.kind, box)
        for route in consumer.routes:
            drawing.connect(drawing.route(route), consumer.kind)
        return 0
    size = 0
    for row in running:
        size += await draw_graph(node, row.node, f"{row.name}/{row.task}", drawing)
    host = running[0].node
    gateway = (await node.admin.query(GATEWAY_OUTLINE, NOTHING, node=host)).outline
    if gateway is not None and default_name(gateway.name) == consumer.name:
        await draw_gateway(node, host, gateway, drawing)
    return size


def _replayed(tasks: Sequence[ListedTask], rows: Sequence[ConsumerRow]) -> float | None:
    stored = sum((count.events or 0) - count.expired for task in tasks for count in task.stored)
    if stored <= 0 or any(row.lag is None for row in rows) or not any(row.rewinding for row in rows):
        return None
    return max(0.0, 1 - sum(row.lag or 0 for row in rows) / stored)


def _repairs(rows: Sequence[ConsumerRow]) -> _Repairs:
    return _Repairs(
        sum(row.counters.get("repairs_pending", 0) for row in rows),
        max(row.counters.get("repair_wait_seconds", 0) for row in rows),
    )


def _waiting_for(rows: Sequence[ConsumerRow]) -> list[WaitingOrigin]:
    """Return each origin once, the longest wait first."""
    origins: dict[object, WaitingOrigin] = {}
    for origin in sorted((origin for row in rows for origin in row.waiting_for), key=lambda it: it.since_ms):
        origins.setdefault((origin.producer, origin.route, origin.key), origin)
    return list(origins.values())


async def _gaps(node: Node, running: Sequence[ConsumerRow]) -> _Gaps | None:
    """Return each gap once. A user who may not control the consumer gets those in its nodes' reports."""
    summaries = [row.gaps for row in running if row.gaps is not None]
    if not summaries:
        wanted = {(row.node, row.name, row.task, row.failover) for row in running}
        hosts = sorted({row.node for row in running})
        query = ReportQuery(elections=False)
        reports = await all_of(node.admin.query(REPORT, query, node=host) for host in hosts)
        tasks = [
            row
            for host, report in zip(hosts, reports, strict=True)
            for row in report.tasks
            if (host, row.consumer, row.task, row.failover) in wanted
        ]
        if not tasks or len(tasks) < len(wanted):
            return None
        summaries = [task.gaps for task in tasks if task.gaps is not None]
    rows = dict.fromkeys(row for gaps in summaries for row in gaps.rows)
    return _Gaps([(row, row.text) for row in rows], sum(gaps.omitted for gaps in summaries))
