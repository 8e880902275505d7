"""The status report of one node.

`findings` derives problems from it, and the commands, the console and the health pages display it.

Its size does not depend on the number of routes: it contains only their totals and their first problems.
Per-route rows are requested in pages (`route_rows`). A node omits the routes whose metadata the requester may
not read.
"""

from collections import Counter
from collections.abc import Sized
from itertools import accumulate
from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import FIRST_LEVEL, EarlierShape
from meshfold_mesh.protocol.access import Access, Either, HoldsAnyGrant, Voter
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.consumers import ConsumerKind, TaskProgress
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.field_types import (
    TEXT_CHARS_MAX,
    Counts,
    ElectionName,
    FormatLevel,
    Int64,
    Measure,
    Name,
    VersionText,
)
from meshfold_mesh.protocol.flow_totals import FlowTotals
from meshfold_mesh.protocol.gaps import TaskGaps
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.route_rows import Rows, RowsQuery

__all__ = (
    "HEALTH",
    "REPORT",
    "TAGS_MAX",
    "ConnectorRow",
    "ConsumerLag",
    "DiskSpace",
    "MemberRow",
    "MeshHealth",
    "Report",
    "ReportQuery",
    "SavedTask",
    "TaskRow",
    "VoterReport",
    "queries_for",
    "truncated_report",
)

#: The limits of `MeshHealth` in a response: the size of its problems, and the number of its tasks.
HEALTH_BYTES_MAX: Final = 192 * 1024
LAGS_MAX: Final = 256
#: The limits of the lists of a `Report` in a response. A member cannot lead more elections than this.
TASKS_MAX: Final = 256
CONNECTORS_MAX: Final = 1024
ELECTIONS_MAX: Final = 2048
#: The name for `VoterReport.health` among the sections of a node's own report,
#: and the seconds for which it is reused there.
HEALTH: Final = "health"
HEALTH_AGE_S: Final = 10.0


class DiskSpace(Record, frozen=True):
    """The space, in bytes, of the disk that holds a node's state."""

    free: Int64
    total: Int64


class MemberRow(Record, frozen=True):
    """Another member whose heartbeats a node expects, and the age of the last one."""

    name: Name
    alive: bool
    age_s: Measure
    #: whether it is not alive, and the `offline_max` of its roles has not passed
    may_be_offline: bool = False


TAGS_MAX: Final = 8
_Tags = Annotated[list[Annotated[bytes, msgspec.Meta(max_length=8)]], msgspec.Meta(max_length=TAGS_MAX)]


class TaskRow(Record, frozen=True):
    """A task that a node runs. Its counters survive a failover."""

    #: its changelog, or its first input if it has no failover. Only members that may read this route see the
    #: row
    route: Name
    consumer: ElectionName
    task: ElectionName
    counters: Counts
    gauges: Counts
    kind: ConsumerKind = "pipeline"
    failover: bool = True
    #: only in an unfiltered report: its progress, and for a queue the age of its oldest job
    progress: TaskProgress | None = None
    oldest_job_s: Measure = 0.0
    #: the loss counters, such as `invalid`, that have increased in the last 24 hours
    recent_losses: Annotated[list[Name], msgspec.Meta(max_length=8)] = []
    gaps: TaskGaps | None = None
    #: the tags of the first routes that it reads, and that it publishes on
    inputs: _Tags = []
    outputs: _Tags = []


class ConnectorRow(Record, frozen=True):
    """A source or a sink of a node. Only members that may read its route see the row."""

    name: ElectionName
    kind: Literal["source", "sink"]
    route: Name
    #: `standby` while it waits for its lease
    state: Literal["connecting", "connected", "standby"]
    #: counted since the connector started
    counters: Counts
    #: when data was last exchanged with the external system
    worked_ms: Int64 | None = None


class SavedTask(Record, frozen=True):
    """A task that has saved state in the store."""

    #: `CONSUMER/TASK`
    task: Name
    election: Name
    changelog: Name


class ConsumerLag(Record, frozen=True, kw_only=True):
    """The backlog of a task. That of a stopped task is measured from its last report to the voters."""

    consumer: ElectionName
    task: ElectionName
    kind: ConsumerKind
    #: empty for a consumer with failover
    node: Name
    running: bool
    #: the stored events that it has not processed, and the age of the oldest; None if not known
    events: Int64 | None
    seconds: Measure | None


class MeshHealth(Record, frozen=True):
    """The state of the whole mesh, as the leading voter has computed it."""

    #: errors first
    problems: list[Problem]
    lags: list[ConsumerLag]

    def truncated(self) -> MeshHealth:
        """Return as much as fits in a response. Nodes get equal shares, so that none displaces the others."""
        used = Counter[str]()
        queue: list[tuple[int, int, int]] = []
        for position, problem in enumerate(self.problems):
            size = len(f"{problem!r}".encode())
            used[problem.node] += size
            queue.append((used[problem.node], position, size))
        queue.sort()
        count = sum(total <= HEALTH_BYTES_MAX for total in accumulate(size for *_, size in queue))
        kept = {position for _, position, _ in queue[:count]}
        problems = [
            msgspec.structs.replace(problem, text=problem.text[:TEXT_CHARS_MAX])
            for position, problem in enumerate(self.problems)
            if position in kept
        ]
        return MeshHealth(problems, self.lags[:LAGS_MAX])


class VoterReport(Record, frozen=True):
    """The part of a report that only a voter can provide."""

    #: the control log, and the elections that have a leader
    groups: list[GroupRow]
    #: False if the elections were not requested, this voter is not the leader, or no majority responded to it
    has_elections: bool = False
    #: empty unless this voter leads
    saved_tasks: list[SavedTask] = []
    #: when its newest scheduled backup was written; None if it has none
    backup_ms: Int64 | None = None
    #: None unless it was requested, and this voter leads
    health: MeshHealth | None = None


class _ReportOfLevel4(Record, frozen=True, kw_only=True):
    name: Name
    #: in hex
    id: Name
    incarnation: Name
    mesh: Name
    site: Name
    host: Name
    pid: Int64
    started_ms: Int64
    now_ms: Int64
    #: the Meshfold version. This and the next two fields are empty if they are not known
    version: VersionText = ""
    app: VersionText = ""
    app_version: VersionText = ""
    #: the revision of the rules whose gateway file it runs
    revision: Int64 | None = None
    #: the format level at which it writes, and the newest one that it can read
    format_level: FormatLevel = FIRST_LEVEL
    newest_level: FormatLevel = FIRST_LEVEL

    #: the name of its NATS server, and whether it is connected
    server: Name
    connected: bool
    #: how long ago one of its heartbeats came back through the broker; None if none has yet
    echo_age_s: Measure | None
    #: the longest time between two of its heartbeats
    heartbeat_s: Measure = 4.0
    #: the maximum delay of its event loop in the last few seconds
    delay_ms: Int64
    #: None if its folder is not accessible
    disk: DiskSpace | None
    #: the number of grants that it holds, and when the first one expires
    grants: Int64
    grants_expire_ms: Int64 | None
    #: when the first credential of each kind expires
    expires_ms: Counts
    #: when its connection credentials expire: its `login`, and `nats_credentials` and `tls_certificate` if
    #: they are configured
    connection_ends_ms: Counts = {}

    #: the problems that the node itself has detected. `findings` adds those that follow from the metrics
    problems: Annotated[list[Problem], msgspec.Meta(max_length=1024)] = []
    #: the number of exceptions in observers and operators, including those of its tasks
    failures: Int64 = 0
    #: the number of exceptions with a recorded traceback: from handlers, served calls, connectors, links and
    #: bridges
    exceptions: Int64 = 0
    #: the actions that were denied for lack of a grant, and the rejected frames by reason
    denials: Int64 = 0
    rejected: Counts = {}
    #: the counters of its connection, and of its spans
    transport: Counts = {}
    spans: Counts = {}

    #: the number of routes that it shares, and the totals of those that it reads. These and the backlog
    #: problems can be stale by one second per thousand routes
    shared: Int64 = 0
    totals: FlowTotals = FlowTotals()
    #: the tasks that it runs. A response has a limited number, starting with those that have dead letters
    #: or losses
    tasks: Annotated[list[TaskRow], msgspec.Meta(max_length=TASKS_MAX)] = []
    connectors: Annotated[list[ConnectorRow], msgspec.Meta(max_length=CONNECTORS_MAX)] = []
    #: the names of the consumers that it declares, whether they are running, waiting or failed
    declares: Annotated[list[ElectionName], msgspec.Meta(max_length=ELECTIONS_MAX)] = []
    #: the elections in which it is a candidate, with the seconds since it last knew of a leader,
    #: and those that it leads
    campaigns: Annotated[dict[ElectionName, Measure], msgspec.Meta(max_length=ELECTIONS_MAX)] = {}
    leads: Annotated[list[ElectionName], msgspec.Meta(max_length=ELECTIONS_MAX)] = []

    #: its state directory, if it runs without a mesh
    standalone: Annotated[str, msgspec.Meta(max_length=4096)] = ""

    # Optional sections.
    members: list[MemberRow] = []
    voter: VoterReport | None = None
    #: set only by the node that runs the links
    links: Annotated[list[LinkSummary], msgspec.Meta(max_length=1024)] = []
    #: empty in a response. A requester that needs rows fetches their pages and adds them
    rows: Rows = msgspec.field(default_factory=Rows)


class Report(_ReportOfLevel4, frozen=True, kw_only=True):
    """The status of one node. Fields that end in `_ms` are Unix times, except `delay_ms`."""

    #: the withdrawals of readings that it has published or read since its start, by their authors. Only
    #: administrators get those of other nodes
    withdrawals: Counts = {}


def truncated_report(report: Report) -> Report:
    """Return a report within the limits of a response, with a warning for each list that was truncated."""
    tasks = sorted(
        report.tasks,
        key=lambda row: (not row.gauges.get("dead_letters"), not (row.gaps or row.recent_losses)),
    )
    campaigns = sorted(report.campaigns.items(), key=lambda campaign: -campaign[1])
    lists: dict[str, Sized] = {
        "tasks": tasks[:TASKS_MAX],
        "connectors": report.connectors[:CONNECTORS_MAX],
        "declares": report.declares[:ELECTIONS_MAX],
        "campaigns": dict(campaigns[:ELECTIONS_MAX]),
        "leads": report.leads[:ELECTIONS_MAX],
    }
    for field, kept in lists.items():
        if len(kept) < (total := len(getattr(report, field))):
            text = f"{report.name}: its report lists only {len(kept)} of {total} entries in `{field}`"
            warning = Problem(ProblemKind.NODE, report.name, f"truncated {field}", text, "", "warning")
            report = msgspec.structs.replace(report, problems=[*report.problems, warning], **{field: kept})
    return report


class ReportQuery(Record, frozen=True):
    """Selects the expensive sections of a report."""

    #: expensive because the voter must query the other voters
    elections: bool = True
    members: bool = False
    #: requests `VoterReport.health` of at most this age in seconds. Only administrators get it
    health_age_s: Measure | None = None
    #: requests a report that is not filtered by grants. Only voters get it, because they have all keys anyway
    unfiltered: bool = False


def queries_for(sections: tuple[str, ...]) -> tuple[ReportQuery, RowsQuery]:
    """Return the queries for the report of a health page, with these sections."""
    asked = ReportQuery(
        elections=False, members=True, health_age_s=HEALTH_AGE_S if HEALTH in sections else None
    )
    return asked, RowsQuery(tuple(section for section in sections if section != HEALTH))


REPORT: Final = Call(
    "status",
    ReportQuery,
    Report,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    work=1000,
    response_since=CORRECTIONS_LEVEL,
    earlier_responses=[EarlierShape(FIRST_LEVEL, _ReportOfLevel4)],
    access=Access(
        Either(Voter(), HoldsAnyGrant("query this mesh")),
        scope="Unless the sender is a voter, the response has only what it may read",
    ),
)
