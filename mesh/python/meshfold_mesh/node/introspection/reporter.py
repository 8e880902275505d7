"""Builds the `Report` of a node, filtered by the grants of the requester."""

import os
import shutil
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from itertools import filterfalse
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import structs

from meshfold_core.concurrency.problem_log import REJECTED
from meshfold_core.concurrency.scope import Scope
from meshfold_core.model.problems import Problems
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_mesh.base.memory import memory_use
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.authorization import administers
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.own_files import OwnFile, own_files
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.introspection.grant_filter import GrantFilter
from meshfold_mesh.node.introspection.route_tables import RouteTables
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold_mesh.presence.heartbeats import Heartbeats
from meshfold_mesh.protocol.field_types import as_version_text
from meshfold_mesh.protocol.findings import backlog_problems, bridge_problem
from meshfold_mesh.protocol.flow_totals import ACCOUNTING, FlowTotals, totals_of
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.protocol.problem import (
    FAILED,
    Problem,
    ProblemKind,
    Severity,
    shortlist,
    without_free_text,
)
from meshfold_mesh.protocol.report import (
    DiskSpace,
    MemberRow,
    MeshHealth,
    Report,
    ReportQuery,
    SavedTask,
    TaskRow,
    VoterReport,
    queries_for,
    truncated_report,
)
from meshfold_mesh.protocol.route_rows import RowsQuery
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.voter.voter_role import VoterRole
from meshfold_native import VERSION
from meshfold_security import Identity, Opener

if TYPE_CHECKING:
    from meshfold_mesh.connectors.registry import ConnectorRegistry
    from meshfold_mesh.node.introspection.mesh_monitor import MeshMonitor

__all__ = ("Reporter",)

#: The part of its memory limit at which a node with consumers warns.
MEMORY_WARNING_PART: Final = 0.75
#: From this number of rows, their totals are cached, for one second per this many rows. Otherwise a console
#: that polls every few seconds would use most of the node's CPU time.
MANY_ROWS: Final = 1000


class _Sums(NamedTuple):
    """The totals of the route rows in a report."""

    totals: FlowTotals
    backlogs: list[Problem]
    #: When the cached totals expire, by the node's monotonic clock.
    until_ms: int


class Reporter:
    """Collects the state of one node from its components."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        opener: Opener,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        tables: RouteTables,
        bridges: Bridges,
        heartbeats: Heartbeats,
        receiver: HeartbeatReceiver,
        clock_check: ClockCheck,
        voter: VoterRole,
        consumer_runtime: ConsumerRuntime,
        requester: Requester,
        scope: Scope,
    ) -> None:
        self._requester = requester
        self._scope = scope
        self._me = me
        self._trust = trust
        self._opener = opener
        self._connection = connection
        self._diagnostics = diagnostics
        self._tables = tables
        self._bridges = bridges
        self._heartbeats = heartbeats
        self._receiver = receiver
        self._clock_check = clock_check
        self._voter = voter
        self._consumer_runtime = consumer_runtime
        #: Keyed by the requester's tag and the state of its grants.
        self._sums: dict[object, _Sums] = {}
        self._host = socket.gethostname()
        self._links: Callable[[Identity], list[LinkSummary]] | None = None
        #: None until the node has a source or a sink
        self.connectors: ConnectorRegistry | None = None
        #: See `Report.revision`.
        self.revision: int | None = None

    @property
    def server(self) -> str:
        """See `Report.server`."""
        return str(self._connection.transport.server.get("server_name") or "")[:256]

    @property
    def has_links(self) -> bool:
        """Whether this node has run links."""
        return self._links is not None

    def show_links(self, section: Callable[[Identity], list[LinkSummary]]) -> None:
        """Add the links that this node runs to its reports. `section` receives the requester."""
        self._links = section

    async def own(self, sections: tuple[str, ...]) -> Report:
        """Return the whole report with some sections of rows, for this process.

        Only the section `HEALTH` waits for other nodes.
        """
        identity = self._me.identity
        asked, tables = queries_for(sections)
        rows = await self._tables.whole(GrantFilter(self._me, self._trust, identity), tables)
        report = await self.report(identity, asked)
        return structs.replace(report, rows=rows)

    async def respond(self, sender: Identity, asked: ReportQuery) -> Report:
        """Handle the query `REPORT`. It raises the errors of `report`."""
        return truncated_report(await self.report(sender, asked))

    async def report(self, sender: Identity, asked: ReportQuery) -> Report:
        """Return all that the sender may see."""
        me = self._me
        connection = self._connection
        diagnostics = self._diagnostics
        is_unfiltered = asked.unfiltered and sender.tag in self._trust.voters_by_tag
        viewer = me.identity if is_unfiltered else sender
        authorizer = GrantFilter(me, self._trust, viewer)
        sums = await self._sums_for(viewer, authorizer)
        voter = await self._voter_report(sender, authorizer, asked)
        waiting = await self._consumer_runtime.waiting.problems(self._consumer_runtime.current_graphs())
        members = await self._member_rows() if asked.members else []
        sees_grants = is_unfiltered or administers(self._trust.book, sender)
        files = list(own_files(me.context))
        endings = await self._endings(files, of_others=sees_grants)
        echo_age_s = self._receiver.echo_age_s()
        grant_ends = (link.not_after_ms for grant in me.grants.values() for link in grant.links)
        connectors = [] if self.connectors is None else self.connectors.rows()
        tasks = self._consumer_runtime.task_rows(with_progress=is_unfiltered)
        return Report(
            name=me.name,
            id=me.identity.tag.hex(),
            incarnation=me.graph.incarnation.hex(),
            mesh=me.context.mesh,
            site=connection.subjects.site,
            host=self._host,
            pid=os.getpid(),
            started_ms=me.started_ms,
            now_ms=me.clock.now_ms(),
            version=VERSION,
            format_level=me.format_level,
            newest_level=NEWEST_LEVEL,
            app=as_version_text(me.context.app),
            app_version=as_version_text(me.context.app_version),
            revision=self.revision,
            server=self.server,
            connected=connection.transport.connected,
            standalone=str(me.context.state_dir) if me.context.standalone else "",
            echo_age_s=None if echo_age_s is None else round(echo_age_s, 3),
            heartbeat_s=self._heartbeats.interval_s,
            delay_ms=max(self._heartbeats.delays_ms),
            disk=self._disk(),
            grants=len(me.grants),
            grants_expire_ms=min(grant_ends, default=None),
            expires_ms={"identity": me.identity.not_after_ms, **self._voter.expires_ms},
            connection_ends_ms=self._connection_ends_ms(files),
            problems=self._problems(authorizer, [*sums.backlogs, *endings, *_late_events(me), *waiting]),
            # Failures of consumers are reported as problems while they are retried, and then as dead letters.
            failures=me.graph.failures()[0],
            exceptions=diagnostics.exceptions.count,
            denials=diagnostics.refusals.denials,
            rejected=dict(diagnostics.refusals.rejected),
            withdrawals={
                author: count
                for author, count in diagnostics.refusals.withdrawals.counts().items()
                if sees_grants or author == me.name
            },
            transport=dict(connection.transport.counters()),
            spans=diagnostics.recorder.counters(),
            shared=sum(
                authorizer.may_read_address(bridge.route.addr) for bridge in self._bridges.outgoing.values()
            ),
            totals=sums.totals,
            tasks=[_visible(row, authorizer.may_read) for row in tasks if authorizer.may_read(row.route)],
            connectors=[row for row in connectors if authorizer.may_read(row.route)],
            declares=self._consumer_runtime.declared(),
            campaigns=self._consumer_runtime.electorate.campaigns(),
            leads=self._consumer_runtime.electorate.leads(),
            members=members,
            voter=voter,
            links=[] if self._links is None else self._links(viewer),
        )

    async def _sums_for(self, sender: Identity, authorizer: GrantFilter) -> _Sums:
        me = self._me
        now_ms = me.clock.mono_ms()
        self._sums = {key: sums for key, sums in self._sums.items() if now_ms < sums.until_ms}
        key = (sender.tag, self._trust.book.standing_of(sender.tag))
        if key in self._sums:
            return self._sums[key]
        rows = await self._tables.whole(authorizer, RowsQuery(ACCOUNTING))
        count = len(rows.flow) + len(rows.queues)
        until_ms = me.clock.mono_ms() + 1000 * (count // MANY_ROWS)
        sums = _Sums(totals_of(rows.flow, rows.queues), backlog_problems(me.name, rows), until_ms)
        if count >= MANY_ROWS:
            self._sums[key] = sums
        return sums

    def _connection_ends_ms(self, files: list[OwnFile]) -> dict[str, int]:
        ends_ms = {file.kind: file.ends_ms for file in files}
        expires_s = self._connection.transport.login_expires_s
        if expires_s is not None and self._me.context.login is None:
            ends_ms["login"] = expires_s * 1000
        return ends_ms

    async def _endings(self, files: list[OwnFile], *, of_others: bool) -> list[Problem]:
        """Return the problems about upcoming expiries.

        :param of_others: whether to include those of other members' grants
        """
        now_ms = self._me.clock.now_ms()
        problems = [problem for file in files for problem in file.problems(self._me.name, now_ms)]
        control = self._voter.control
        if control is not None and control.leads and of_others:
            from meshfold_mesh.voter.grants.expiring_permissions import expiring_permissions

            problems += await expiring_permissions(control, now_ms)
        return problems

    def _disk(self) -> DiskSpace | None:
        try:
            usage = shutil.disk_usage(self._me.context.state_dir)
        except OSError:
            return None
        return DiskSpace(usage.free, usage.total)

    async def _voter_report(
        self, sender: Identity, authorizer: GrantFilter, asked: ReportQuery
    ) -> VoterReport | None:
        control = self._voter.control
        if control is None:
            return None
        services = self._voter.services
        backup_ms = None if services is None else services.backups.newest_ms()
        health = None if asked.health_age_s is None else await self._health(sender, asked.health_age_s)
        led = await control.elections() if asked.elections else None
        if led is None:
            return VoterReport([control.status()], backup_ms=backup_ms, health=health)
        saved = [
            SavedTask(task.text, task.election, changelog)
            for changelog in self._voter.changelogs()
            if (task := TaskName.of_changelog(changelog)) is not None and authorizer.may_read(changelog)
        ]
        return VoterReport([control.status(), *led], True, saved, backup_ms, health)

    async def _health(self, sender: Identity, age_s: float) -> MeshHealth | None:
        services = self._voter.services
        is_own = self._me.is_ours(sender)
        if (
            services is None
            or not services.control.leads
            or not (is_own or administers(self._trust.book, sender))
        ):
            return None
        health = await self._monitor.health(services, age_s)
        return health if is_own or health is None else health.truncated()

    @cached_property
    def _monitor(self) -> MeshMonitor:
        from meshfold_mesh.node.introspection.mesh_monitor import MeshMonitor

        return MeshMonitor(
            self._me, self._trust, self._scope, self._requester, partial(self.report, self._me.identity)
        )

    async def _member_rows(self) -> list[MemberRow]:
        rows = list(self._members())
        if all(row.alive for row in rows):
            return rows
        if (services := self._voter.services) is not None:
            offline = {member.name for member in services.contacts.offline()}
        else:
            offline = await self._consumer_runtime.waiting.offline()
        return [structs.replace(row, may_be_offline=not row.alive and row.name in offline) for row in rows]

    def _members(self) -> Iterator[MemberRow]:
        trust = self._trust
        for member in trust.directory.members():
            identity = trust.directory.lookup(bytes.fromhex(member.id))
            if identity and not (member.left or self._me.is_ours(identity) or trust.is_retired(identity)):
                yield MemberRow(member.name, member.alive, member.age_ms / 1000)
        if (expected := self._voter.expected) is not None:
            for unheard in expected.unheard():
                yield MemberRow(unheard.name, False, expected.listened_s)

    def _problems(self, authorizer: GrantFilter, further: list[Problem]) -> list[Problem]:
        graphs = self._consumer_runtime.graphs()
        sources = [(ProblemKind.NODE, self._diagnostics.problems)]
        sources += ((ProblemKind.APP, graph.problems) for graph in graphs)
        problems = [
            *(problem for kind, source in sources for problem in self._reported(kind, source)),
            *self._clock_check.problems(),
            *self._control_log_problems(),
            *self._memory_problems(),
            *self._member_problems(),
            *self._bridge_problems(authorizer),
            *self._me.budgets.problems(),
            *self._diagnostics.producers.problems(graphs),
            *further,
        ]
        forgotten = Counter[tuple[str, Severity]]()
        for kind, source in sources:
            for severity, count in source.evicted.items():
                forgotten[kind, severity] += count
        listed = shortlist(self._me.name, problems, forgotten)
        return listed if authorizer.may_read_free_text() else without_free_text(self._me.name, listed)

    def _reported(self, kind: ProblemKind, problems: Problems) -> Iterator[Problem]:
        """Yield the open problems, oldest first, because older ones are more likely to be the root cause."""
        name = self._me.name
        for subject, text, fix, severity in problems.open():
            own_kind = ProblemKind.DECLARATION if subject.endswith(REJECTED) else kind
            yield Problem(own_kind, name, subject.removesuffix(REJECTED), f"{name}: {text}", fix, severity)

    def _memory_problems(self) -> Iterator[Problem]:
        """Warn before the state of consumers outgrows the memory. Without failover, nothing limits it."""
        use = memory_use() if self._consumer_runtime.is_used else None
        if use is not None and use.used_bytes >= MEMORY_WARNING_PART * use.limit_bytes:
            name = self._me.name
            text = f"{name} uses {use.used_bytes >> 20} of its {use.limit_bytes >> 20} MiB of memory"
            fix = "give it more, let the keys of its pipelines `expire`, or move consumers to other nodes"
            yield Problem(ProblemKind.NODE, name, "memory", text, fix, "warning")

    def _control_log_problems(self) -> Iterator[Problem]:
        """Report a voter whose control log is impaired, so that the mesh cannot lose its majority
        unnoticed.
        """
        name = self._me.name
        control = self._voter.control
        if control is not None and (trouble := control.log.trouble()) is not None:
            fix = "make room, or replace the disk" if control.log.disk_trouble() else ""
            yield Problem(
                ProblemKind.CONTROL_LOG, name, "", f"voter {name} is not participating: {trouble}", fix
            )

    def _member_problems(self) -> Iterator[Problem]:
        trust = self._trust
        silent = {member.tag: member for member in self._voter.silent_members()}
        for member in filterfalse(trust.is_retired, trust.directory.not_upgraded()):
            severity: Severity = "error" if silent.pop(member.tag, None) else "warning"
            text = f"{member.name} runs Meshfold 0.4, so it counts as offline"
            yield Problem(ProblemKind.VERSIONS, member.name, "", text, "upgrade it", severity)
        for member in silent.values():
            name = member.name
            if failure := trust.directory.failure(member.tag):
                text = f"{name} has failed and stopped: {failure}"
                yield Problem(ProblemKind.SILENT, name, FAILED, text, "see its log, and start it again")
                continue
            votes = any(voter.name == name for voter in trust.voters)
            command = f"voter replace {name} NEW --key-file FILE" if votes else f"node retire {name}"
            text = f"{name} is silent: check its process and its network"
            yield Problem(
                ProblemKind.SILENT, name, "", text, f"if it is permanently gone: `meshfold {command}`"
            )
        if self._voter.services is not None:
            yield from self._voter.services.restores.problems()
            yield from self._voter.services.control.dormancy.problems()
            yield from self._voter.services.rollout.problems()
            yield from self._voter.services.creations.problems()
        for tag, why in self._opener.starts.fenced.items():
            name = trust.directory.name_of(tag)
            text = f"ALARM: two copies of {name}, both refused: {why}"
            fix = f"choose the copy to keep: meshfold node decide {name} INCARNATION"
            yield Problem(ProblemKind.CLONE, name, "", text, fix)

    def _bridge_problems(self, authorizer: GrantFilter) -> Iterator[Problem]:
        name = self._me.name
        bridges = [
            *(
                (bridge.route.text, "out", bridge.state, bridge.stalled_s())
                for bridge in self._bridges.outgoing.values()
            ),
            *((bridge.route.text, "in", bridge.state, 0.0) for bridge in self._bridges.readers()),
        ]
        for route, direction, state, stalled_s in bridges:
            problem = bridge_problem(name, f"bridge {direction} {route}", state, stalled_s)
            if problem is not None and authorizer.may_read(route):
                yield problem


def _late_events(me: ThisNode) -> list[Problem]:
    """Report late events. This is only a warning, because the count never decreases."""
    late = sum(operator.dropped.get("late", 0) for operator in me.graph.operators())
    text = f"{me.name}: events that its operators have dropped as late since the start: {late}"
    fix = (
        "see `meshfold status --flow`; if their producer publishes out of order, correct its clock or"
        " increase `out_of_orderness`"
    )
    return [Problem(ProblemKind.NODE, me.name, "late events", text, fix, "warning")] if late else []


def _visible(row: TaskRow, may_read: Callable[[str], bool]) -> TaskRow:
    """Return a row whose gaps name only the routes that the requester may read, and their devices."""
    if row.gaps is None:
        return row
    gaps = [
        gap if gap.route and may_read(gap.route) else structs.replace(gap, route="", device="")
        for gap in row.gaps.rows
    ]
    return structs.replace(row, gaps=structs.replace(row.gaps, rows=gaps))
