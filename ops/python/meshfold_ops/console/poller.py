"""Polls all nodes, and caches their latest responses for all open pages.

A new node receives all kinds of queries at once, and only a few new nodes are added per step. After that, the
schedule selects the queries of each step. Nothing is polled while no page is open.
"""

import asyncio
import contextlib
import heapq
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.base.clock_offset import ahead_ms
from meshfold_mesh.node import Node
from meshfold_mesh.node.introspection.inspector import Peer
from meshfold_mesh.protocol.call import Responses
from meshfold_mesh.protocol.flow_totals import ACCOUNTING, backlogs_of, readings_of
from meshfold_mesh.protocol.leaders import groups_of
from meshfold_mesh.protocol.links import LINK_SHOW, SiteQuery
from meshfold_mesh.protocol.members import list_members
from meshfold_mesh.protocol.problem import Problem, ProblemKind, lines_of
from meshfold_mesh.protocol.report import REPORT, Report, ReportQuery
from meshfold_mesh.protocol.root_causes import is_voter_outage
from meshfold_mesh.protocol.route_rows import ONLY_MAX, RowsQuery
from meshfold_mesh.route_lookup.declarations import ask_voters
from meshfold_mesh.route_lookup.routes import stored_routes
from meshfold_ops.console.broker_probe import BrokerProbe
from meshfold_ops.console.parts import (
    CatalogPart,
    FlowPart,
    LinksPart,
    MembersPart,
    MeshPart,
    PolledPart,
    StatusPart,
    StoredPart,
    TotalsPart,
    drops_of,
    site_of,
)
from meshfold_ops.console.schedule import PERIODS_S, STEP_S, Part, Schedule, interval_after
from meshfold_ops.lookup.problems import PROBLEMS_S, leader_problems, problems_of

__all__ = ("SLOW_S", "WATCH_S", "MeshPoller")

#: Seconds between queries for the member list and the leaders.
VOTERS_S: Final = 2.0
#: How often the clock of this machine is compared with those of the voters.
CLOCKS_S: Final = 30.0
#: Seconds between queries for the durable routes.
STORED_S: Final = 10.0
#: Seconds between queries for the roles and revisions of the members.
MEMBERS_S: Final = 3.0
#: After this many seconds without a step, the cached responses are too old to show.
PAUSE_S: Final = 10.0
#: Seconds until a watch expires. Pages renew their watches periodically.
WATCH_S: Final = 5.0
WATCHED_MAX: Final = ONLY_MAX
#: The polling interval for visible data that is expensive to compute and changes slowly.
SLOW_S: Final = 1.0
#: The number of new nodes to query per step. Querying a whole fleet at once would delay the responses.
NEW_PER_STEP: Final = 8
#: The number of sites whose outgoing routes are queried. The sites of a fleet usually get the same ones.
DETAILED_SITES_MAX = 4
_NO_BROKER: Final = Problem(
    ProblemKind.BROKER,
    "",
    "",
    "the broker is unreachable",
    "check the NATS server, and the network between it and the console",
    consequences=("the state of the nodes is unknown, and all values are stale",),
)


class MeshPoller:
    """Keeps `parts` up to date: `mesh`, `members`, `stored`, and one `KIND/NODE` entry per response.

    A part is replaced and never mutated, so feeds can detect changes by identity. The part of a failed query
    is removed, except for `totals`, whose counts remain the last known ones while the node is a member.
    """

    def __init__(self, node: Node, scope: Scope) -> None:
        self._scope = scope
        self.parts: dict[str, PolledPart] = {}
        self._node = node
        self._broker = BrokerProbe(node.diagnostics.transport)
        #: the problem that makes queries fail, whichever node they are sent to
        self._outage: Problem | None = None
        self._members: dict[str, Peer] = {}
        self._reports: dict[str, Report] = {}
        self._kinds: dict[str, Callable[[Peer, float], Awaitable[PolledPart | None]]] = {
            "totals": self._totals,
            "status": self._status,
            "flow": self._flow,
            "watched": self._watched_flow,
            "catalog": self._catalog,
            "link": self._link,
        }
        self._schedule = Schedule()
        self._shown: dict[str, float] = {}
        self._reads: dict[str, frozenset[str]] = {}
        self._jobs: dict[Part, asyncio.Task[None]] = {}
        self._errors: dict[Part, str] = {}
        self._silent: list[str] = []
        self._offline: Sequence[str] = ()
        #: the queries whose errors only show that a node is offline, as its role allows
        self._tolerated: set[Part] = set()
        self._of_leader: list[Problem] = []
        self._stepped = self._listed = self._compared = self._monitored = float("-inf")
        self._stored_due = self._recorded_due = float("-inf")

    def step(self) -> None:
        """Send the queries that are due. More than one call in `STEP_S` has no effect."""
        now = time.monotonic()
        if now // STEP_S == self._stepped // STEP_S:
            return
        if now - self._stepped > PAUSE_S:
            self._keep_members({})
            self.parts.clear()
            self._of_leader = []
            self._stored_due = self._recorded_due = now
        self._stepped = now
        if self._broker.check(now) == "unreachable":
            self._lose_broker()
            return
        if now - self._listed >= VOTERS_S:
            self._listed = now
            self._start(("members", ""), self._list_members)
        if now - self._compared >= CLOCKS_S:
            self._compared = now
            self._start(("clocks", ""), self._compare_clocks)
        if now - self._monitored >= PROBLEMS_S and "mesh" in self.parts:
            self._monitored = now
            self._start(("problems", ""), self._ask_leader)
        if now >= self._stored_due:
            self._start(("stored", ""), self._list_stored)
        if now >= self._recorded_due:
            self._start(("recorded", ""), self._list_recorded)
        self._shown = {subject: at for subject, at in self._shown.items() if now - at < WATCH_S}
        self._query_new_members()
        for part in self._schedule.due(now, dict(self._watched()), self._jobs):
            self._start_query(*part)

    def watch(self, subjects: Sequence[str]) -> None:
        """Prefer what a page shows for the next `WATCH_S` seconds: `map`, `health`, or routes."""
        shown = self._shown | dict.fromkeys(subjects, time.monotonic())
        self._shown = dict(heapq.nlargest(WATCHED_MAX, shown.items(), key=lambda item: item[1]))

    def describe(self, error: MeshfoldError) -> str:
        """Return the text of an error, or that of the outage which has caused it."""
        if not error.retryable:
            return str(error)
        outage = _NO_BROKER if self._broker.check(time.monotonic()) == "unreachable" else self._outage
        return str(error) if outage is None else outage.line

    def reports(self) -> dict[str, Report]:
        """Return the latest report of each node that responds."""
        return {name: report for name, report in self._reports.items() if f"status/{name}" in self.parts}

    def _lose_broker(self) -> None:
        if self._outage is not _NO_BROKER or "mesh" not in self.parts:
            self._errors.clear()
            self._publish([_NO_BROKER], {})

    def _watched(self) -> Iterator[tuple[Part, float]]:
        for name, routes in self._reads.items():
            if routes and "map" in self._shown:
                yield ("totals", name), interval_after(len(routes))
            if not routes.isdisjoint(self._shown):
                yield ("watched", name), STEP_S
            if "health" in self._shown:
                yield ("status", name), max(SLOW_S, interval_after(len(routes)))
            if "map" in self._shown and f"link/{name}" in self.parts:
                yield ("link", name), SLOW_S

    def _start(self, key: Part, operation: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if key not in self._jobs:
            self._jobs[key] = self._scope.isolate(f"querying {key[0]}", self._run(key, operation))
            self._jobs[key].add_done_callback(lambda _: self._jobs.pop(key))

    async def _run(self, key: Part, operation: Callable[[], Coroutine[Any, Any, None]]) -> None:
        before = self._errors.get(key)
        first = "/".join(key) not in self.parts
        try:
            await operation()
            if self._errors.pop(key, None):  # the node is back
                for other in self._errors.keys() & {(kind, key[1]) for kind in PERIODS_S}:
                    self._start_query(*other)
        except MeshfoldError as error:
            if self._broker.check(time.monotonic()) != "reachable":
                return  # the node may not be to blame
            if key[0] != "watched":  # this query may never be repeated, so its error would never clear
                self._errors[key] = str(error)
                self._tolerated.discard(key)
                if key[1] in self._members and self._members[key[1]].is_offline_after(error):
                    self._tolerated.add(key)
            if key[0] != "totals":
                self.parts.pop("/".join(key), None)
        changed = key[0] == "status" and (first or key[1] in self._node.diagnostics.inspector.voters)
        if key[0] == "members" or changed or before != self._errors.get(key):
            self._summarize()

    async def _compare_clocks(self) -> None:
        await self._node.diagnostics.inspector.compare_clocks()

    async def _ask_leader(self) -> None:
        self._of_leader = await leader_problems(self._node, self.reports(), PROBLEMS_S / 2)
        self._summarize()

    async def _list_stored(self) -> None:
        self._stored_due = time.monotonic() + STORED_S
        # The page already reports it elsewhere if the voters do not respond.
        with contextlib.suppress(MeshfoldError):
            listed = await stored_routes(self._node)
            self._stored_due += interval_after(len(listed))
            part = StoredPart({Address.parse(route.address).short: route.secrecy for route in listed})
            if part != self.parts.get("stored"):
                self.parts["stored"] = part
        self.parts.setdefault("stored", StoredPart({}))

    async def _list_recorded(self) -> None:
        self._recorded_due = time.monotonic() + MEMBERS_S
        # The page already reports it elsewhere if the voters do not respond.
        with contextlib.suppress(MeshfoldError):
            listed = await list_members(partial(ask_voters, self._node))
            self._recorded_due += interval_after(len(listed))
            part = MembersPart({member.name: member for member in listed if not member.retired})
            if part != self.parts.get("members"):
                self.parts["members"] = part

    async def _list_members(self) -> None:
        peers = await self._node.diagnostics.inspector.peers(follow=True)
        if peers.complete:
            self._silent = peers.silent
            self._offline = peers.offline
            self._keep_members(peers.by_name)
        else:
            self._members = self._members | peers.by_name
        self._query_new_members()
        for voter in self._members.keys() & self._node.diagnostics.inspector.voters:
            self._start_query("status", voter)

    def _query_new_members(self) -> None:
        new = [name for name in self._members if ("totals", name) not in self._schedule.asked]
        for name in new[:NEW_PER_STEP]:
            for kind in PERIODS_S:
                if kind != "link" or name.startswith("link-"):
                    self._start_query(kind, name)

    def _keep_members(self, members: dict[str, Peer]) -> None:
        self._members = members
        for key in [key for key in self._schedule.asked if key[1] not in members]:
            del self._schedule.asked[key]
            self._reads.pop(key[1], None)
            self._reports.pop(key[1], None)
            self._errors.pop(key, None)
            if key[0] != "totals":
                self.parts.pop("/".join(key), None)
            if key in self._jobs:
                self._jobs[key].cancel()
        remaining = {f"totals/{name}" for name in (*members, *self._silent, *self._offline)}
        for name in [name for name in self.parts if name.startswith("totals/") and name not in remaining]:
            del self.parts[name]

    def _start_query(self, kind: str, name: str) -> None:
        self._schedule.asked[kind, name] = time.monotonic()
        self._start((kind, name), partial(self._query, kind, self._members[name]))

    async def _query(self, kind: str, member: Peer) -> None:
        key = f"{kind}/{member.name}"
        part = await self._kinds[kind](member, time.monotonic())
        if part is None:
            self.parts.pop(key, None)
        else:
            self.parts[key] = part

    async def _status(self, member: Peer, at: float) -> StatusPart:
        begun_ms = time.time_ns() // 1_000_000
        report = await member.ask(REPORT, ReportQuery())
        self._reports[member.name] = report
        return StatusPart(
            host=report.host,
            site=report.site,
            disk=report.disk,
            delay_ms=report.delay_ms,
            ahead_ms=-ahead_ms(begun_ms, report.now_ms, time.time_ns() // 1_000_000),
            rejected=report.rejected,
            tasks=report.tasks,
            connectors=report.connectors,
            at=at,
        )

    async def _catalog(self, member: Peer, at: float) -> CatalogPart:
        rows = await member.rows(RowsQuery(("routes",)))
        owned = [row for row in rows.routes if row.direction == "share" or row.stays_on_node]
        return CatalogPart(owned, rows.schemas, at)

    async def _flow(self, member: Peer, at: float) -> FlowPart:
        part = await _flow_of(member, None, at)
        self._reads[member.name] = frozenset(reading.route for reading in part.routes)
        return part

    async def _watched_flow(self, member: Peer, at: float) -> FlowPart:
        return await _flow_of(member, list(self._reads[member.name].intersection(self._shown)), at)

    async def _totals(self, member: Peer, at: float) -> TotalsPart:
        report = await member.ask(REPORT, ReportQuery(elections=False))
        waiting = sorted(
            problem.subject for problem in report.problems if problem.kind == ProblemKind.BACKLOG
        )
        totals = TotalsPart(
            **structs.asdict(report.totals),
            shared=report.shared,
            waiting=waiting,
            tasks=len(report.tasks),
            late=sum(task.counters.get("late", 0) for task in report.tasks),
            dropped=sum(sum(drops_of(task.counters).values()) for task in report.tasks),
            dead_letters=sum(task.gauges.get("dead_letters", 0) for task in report.tasks),
            at=at,
        )
        before = self.parts.get(f"totals/{member.name}")
        if isinstance(before, TotalsPart):
            if _shape(totals) != _shape(before):
                self._schedule.expire(("catalog", member.name))
            if _shape(totals) != _shape(before) or (totals.waiting, totals.lost) != (
                before.waiting,
                before.lost,
            ):
                self._schedule.expire(("flow", member.name))
        return totals

    async def _link(self, member: Peer, at: float) -> LinksPart | None:
        links = (await member.ask(REPORT, ReportQuery(elections=False))).links
        if not links:
            return None  # it is a standby
        before = self.parts.get(f"link/{member.name}")
        known = {site.link.site: site for site in before.sites} if isinstance(before, LinksPart) else {}
        now = time.monotonic()
        leaving: set[str] = set()
        for link in [link for link in links if link.outgoing.routes][:DETAILED_SITES_MAX]:
            channels = (await member.ask(LINK_SHOW, SiteQuery(link.site))).routes
            leaving.update(channel.route for channel in channels if channel.direction == "out")
        return LinksPart([site_of(link, known.get(link.site), now) for link in links], sorted(leaving), at)

    def _summarize(self) -> None:
        if self._broker.check(time.monotonic()) == "unreachable":
            return
        voters = self._node.diagnostics.inspector.voters
        reports = self.reports()
        unheard = [("status", name) for name in voters if name not in reports]
        if any(key in self._schedule.asked and key not in self._errors for key in unheard):
            return  # do not report a voter whose first query is still pending
        errors = {name: "its heartbeats have stopped" for name in self._silent if name not in self._members}
        self._tolerated &= self._errors.keys()
        errors |= {key[1]: error for key, error in self._errors.items() if key not in self._tolerated}
        silent = tuple(f"{name or 'the voters'}: {error}" for name, error in errors.items())
        problems = problems_of(self._node, Responses(reports, silent), self._of_leader)
        # A command lists these nodes in lines of their own.
        absent = ", ".join(sorted(errors.keys() & voters))
        fix = f"start {absent}, or check the network" if absent else ""
        self._publish(
            [structs.replace(own, fix=fix) if is_voter_outage(own) else own for own in problems], errors
        )

    def _publish(self, problems: Sequence[Problem], errors: Mapping[str, str]) -> None:
        inspector = self._node.diagnostics.inspector
        has_broker = _NO_BROKER not in problems
        self._outage = next(filter(is_voter_outage, problems), None) if has_broker else _NO_BROKER
        offline = {*self._offline, *(name for _, name in self._tolerated)} - errors.keys()
        # Another problem says more about most nodes that do not respond.
        explained = {"", *inspector.voters, *(own.node for own in problems if own.kind == ProblemKind.SILENT)}
        self.parts["mesh"] = MeshPart(
            name=self._node.admin.context.mesh,
            user=self._node.name,
            administers=inspector.administers,
            broker_lost_at=None if has_broker else self._broker.heard_at,
            nodes=sorted({*self._members, *self._silent} - offline),
            offline=sorted(offline),
            silent=sorted({*self._silent, *errors} - {""}),
            voters=inspector.voters,
            groups=groups_of(self.reports(), inspector.voters),
            problems=lines_of(problems, "error")
            + [f"no response from {name}" for name in sorted(errors.keys() - explained)],
            warnings=lines_of(problems, "warning"),
            consequences={problem.line: problem.consequences for problem in problems if problem.consequences},
            troubled=sorted({problem.node for problem in problems if problem.severity == "error"}),
        )


async def _flow_of(member: Peer, only: list[str] | None, at: float) -> FlowPart:
    rows = await member.rows(RowsQuery(ACCOUNTING, only))
    return FlowPart(readings_of(rows.flow, rows.queues, by_task=False), backlogs_of({member.name: rows}), at)


def _shape(totals: TotalsPart) -> object:
    """Return a value that changes when a node starts or stops sharing or reading a route."""
    return totals.shared, totals.routes, {name: traffic.routes for name, traffic in totals.producers.items()}
