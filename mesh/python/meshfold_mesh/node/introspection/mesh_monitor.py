"""Computes the problems of the mesh and the lag of its consumers, on the leading voter.

It queries the members only on demand, so a mesh that nobody monitors has no such traffic. It never queries
those whose heartbeats say that they are healthy. `status`, the consoles and `/metrics` share the result.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError, NoQuorum, NotLeader, TransportTimeout
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.member.reporting_rate import LOW_RATE_QUERY_S
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.consumer_findings import consumer_findings
from meshfold_mesh.protocol.consumers import ListedTask, TaskProgress
from meshfold_mesh.protocol.field_types import clamp
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.report import (
    HEALTH_AGE_S,
    REPORT,
    ConsumerLag,
    MeshHealth,
    Report,
    ReportQuery,
    TaskRow,
)
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_mesh.voter.store import StoreHandlers
from meshfold_mesh.voter.voter_services import VoterServices
from meshfold_security import Identity

__all__ = ("MeshMonitor",)

#: The number of members that are queried concurrently, and the timeout in seconds for each.
CONCURRENT_QUERIES: Final = 64
QUERY_S: Final = 3.0
#: A result is reused for one second per this many queried members, which bounds the load on the leader.
MEMBERS_PER_S: Final = 50
#: The seconds that a request waits for a new result, before it gets the previous one.
WAIT_S: Final = 4.0
#: A result is not returned any more after this many seconds.
EXPIRED_S: Final = 600.0
_QUERY: Final = ReportQuery(unfiltered=True)


class MeshMonitor:
    """The health of the mesh as one voter sees it.

    :param own_report: returns the report of this voter
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        requester: Requester,
        own_report: Callable[[ReportQuery], Awaitable[Report]],
    ) -> None:
        self._me = me
        self._trust = trust
        self._scope = scope
        self._requester = requester
        self._own_report = own_report
        self._result: MeshHealth | None = None
        self._computed_s = 0.0
        self._queried = 0
        #: the reports of the members with the low reporting rate, by tag, with the time of their arrival
        #: and their summary at that time
        self._cached: dict[bytes, tuple[Report, float, NodeSummary]] = {}
        self._job: asyncio.Task[object] | None = None

    async def health(self, services: VoterServices, age_s: float) -> MeshHealth | None:
        """Return the result, and first compute it again if it is older than `age_s`.

        Return None if there is none yet, or if no majority confirms that this voter leads.
        """
        elapsed_s = self._scope.loop.time() - self._computed_s
        if elapsed_s > EXPIRED_S:
            self._result = None
        if self._result is None or elapsed_s >= max(age_s, self._queried // MEMBERS_PER_S):
            if self._job is None or self._job.done():
                self._job = self._scope.isolate(
                    "monitoring the mesh", self._compute(services, may_reuse=age_s >= HEALTH_AGE_S)
                )
            await asyncio.wait([self._job], timeout=WAIT_S)
        return self._result

    async def _compute(self, services: VoterServices, *, may_reuse: bool) -> None:
        """:param may_reuse: for a metrics scrape, which must not use up the traffic of a metered link"""
        store = services.store
        try:
            # The stored events are counted first, so that those that arrive meanwhile are not taken for lag.
            tasks = await store.tasks()
        except NotLeader, NoQuorum:
            self._result = None
            return
        offline = {member.name for member in services.contacts.offline()}
        healthy: dict[str, NodeSummary] = {}
        others: list[Identity] = []
        async for member in in_turns(list(self._trust.directory.present())):
            if self._me.is_ours(member) or member.name.startswith(OPERATOR) or self._trust.is_retired(member):
                continue
            if (summary := self._trust.directory.healthy(member.tag)) is None:
                others.append(member)
            else:
                healthy[member.name] = summary
        self._queried = len(others)
        reports, silent = await self._reports(services, others, offline, may_reuse=may_reuse)
        rows = _rows_of([task for task in tasks if task.failover or task.node not in offline], reports)
        problems = findings(reports, silent, [voter.name for voter in self._trust.voters], healthy)
        running = [task for task, row in rows if row]
        declared = {name for report in reports.values() for name in report.declares}
        problems += consumer_findings(
            running, [task for task, row in rows if not row], declared, self._me.clock.now_ms()
        )
        problems += await store.losses.problems()
        lags = [await self._lag(store, task, row) for task, row in rows]
        store.backlog_times.end_round()
        self._result = MeshHealth(problems, lags)
        self._computed_s = self._scope.loop.time()

    async def _reports(
        self, services: VoterServices, members: list[Identity], offline: set[str], *, may_reuse: bool
    ) -> tuple[dict[str, Report], list[str]]:
        """Query members that are alive. This voter's own report names those that are silent.

        :param offline: gets the members that do not respond, and may be offline
        """
        now_s = self._scope.loop.time()
        self._cached = {tag: own for tag, own in self._cached.items() if now_s - own[1] < LOW_RATE_QUERY_S}
        trust = self._trust
        reports = {self._me.name: await self._own_report(_QUERY)}
        silent: list[str] = []
        slots = asyncio.Semaphore(CONCURRENT_QUERIES)

        async def query(member: Identity) -> None:
            last = trust.directory.last(member.tag)
            summary = None if last is None else last.summary
            if may_reuse and (cached := self._cached.get(member.tag)) and cached[2] == summary:
                reports[member.name] = cached[0]
                return
            try:
                async with slots:
                    reports[member.name] = await self._requester.ask(member, REPORT, _QUERY, QUERY_S)
            except MeshfoldError as error:
                if isinstance(error, TransportTimeout) and services.control.dormancy.offline_max_ms(member):
                    offline.add(member.name)
                else:
                    silent.append(f"{member.name}: {error!s:.500}")
            else:
                if summary is not None:
                    self._cached[member.tag] = reports[member.name], now_s, summary

        await all_of(map(query, members))
        return dict(sorted(reports.items())), silent

    async def _lag(self, store: StoreHandlers, task: ListedTask, row: TaskRow | None) -> ConsumerLag:
        progress = task.progress
        # The voters have checked only the inputs that the task has registered.
        if row is not None and row.progress is not None and _inputs_of(row.progress) == _inputs_of(progress):
            progress = row.progress
        events = task.lag(progress)
        seconds = None if events is None else 0.0
        if events:
            oldest_ns = await store.backlog_times.oldest_ns(task, progress)
            job_age_s = 0.0 if row is None else row.oldest_job_s
            seconds = (
                None if oldest_ns is None else max(job_age_s, self._me.clock.now_ms() / 1e3 - oldest_ns / 1e9)
            )
        return ConsumerLag(
            consumer=task.name,
            task=task.task,
            kind=task.kind,
            node="" if task.failover else task.node,
            running=row is not None,
            events=None if events is None else clamp(events),
            seconds=seconds,
        )


def _inputs_of(progress: TaskProgress) -> list[str]:
    return [count.route for count in progress.inputs]


def _rows_of(
    tasks: list[ListedTask], reports: Mapping[str, Report]
) -> list[tuple[ListedTask, TaskRow | None]]:
    """Pair each task with its row in the report of the node that registered it, if it is running."""
    rows = {
        (name, row.consumer, row.task, row.failover): row
        for name, report in reports.items()
        for row in report.tasks
    }
    return [(task, rows.get((task.node, task.name, task.task, task.failover))) for task in tasks]
