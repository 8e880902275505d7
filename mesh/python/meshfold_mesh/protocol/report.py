"""`Report`: the state of one node.

`findings` judges it, and the commands, the console and the health pages show it.

Its size does not depend on the number of routes: it has their totals and their first problems. Their rows are
asked for in pages (`route_rows`). A node leaves out the routes whose metadata the asker may not read.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.consumers import ConsumerKind
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.field_types import Counts, ElectionName, Int64, Measure, Name, VersionText
from meshfold_mesh.protocol.flow_totals import FlowTotals
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.protocol.problem import Problem
from meshfold_mesh.protocol.route_rows import Rows

__all__ = (
    "REPORT",
    "ConnectorRow",
    "DiskSpace",
    "MemberRow",
    "Report",
    "ReportQuery",
    "SavedTask",
    "TaskRow",
    "VoterReport",
)


class DiskSpace(Record, frozen=True):
    """The bytes of the disk that has the state of a node."""

    free: Int64
    total: Int64


class MemberRow(Record, frozen=True):
    """Another member whose heartbeats a node expects, and how long ago it heard one."""

    name: Name
    alive: bool
    age_s: Measure


class TaskRow(Record, frozen=True):
    """A task that a node runs. Its counters outlast a takeover."""

    #: its changelog, or without failover its first input. Only members that may read that see the row
    route: Name
    consumer: ElectionName
    task: ElectionName
    counters: Counts
    gauges: Counts
    kind: ConsumerKind = "pipeline"
    failover: bool = True


class ConnectorRow(Record, frozen=True):
    """A source or a sink of a node. Only members that may read its route see the row."""

    name: ElectionName
    kind: Literal["source", "sink"]
    route: Name
    #: `standby` while it waits for its lease
    state: Literal["connecting", "connected", "standby"]
    #: since it was started
    counters: Counts
    #: when its peer last gave or took something
    worked_ms: Int64 | None = None


class SavedTask(Record, frozen=True):
    """A task of which the store has a state."""

    #: `CONSUMER/TASK`
    task: Name
    election: Name
    changelog: Name


class VoterReport(Record, frozen=True):
    """What only a voter knows."""

    #: the control log, and the elections that have a leader
    groups: list[GroupRow]
    #: False if the elections were not asked for, or this voter does not lead, or no majority answered it
    has_elections: bool = False
    #: empty unless this voter leads
    saved_tasks: list[SavedTask] = []


class Report(Record, frozen=True, kw_only=True):
    """The state of one node. Times that end in `_ms` are Unix times, except for `delay_ms`."""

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
    #: of Meshfold. These three are empty if they are not known
    version: VersionText = ""
    app: VersionText = ""
    app_version: VersionText = ""

    #: the name of its NATS server, and whether it is connected
    server: Name
    connected: bool
    #: how long ago one of its heartbeats came back through the broker; None if none did yet
    echo_age_s: Measure | None
    #: how late its event loop was at worst, in the last seconds
    delay_ms: Int64
    #: None if its folder cannot be reached
    disk: DiskSpace | None
    #: how many it holds, and when the first one expires
    grants: Int64
    grants_expire_ms: Int64 | None
    #: when the first credential of each kind expires
    expires_ms: Counts
    #: when what it connects with ends: its `login`,
    #: and `nats_credentials` and a `tls_certificate` if it was given any
    connection_ends_ms: Counts = {}

    #: what the node itself has noticed. `findings` adds what follows from the figures
    problems: Annotated[list[Problem], msgspec.Meta(max_length=1024)] = []
    #: exceptions in observers and operators, also of its tasks
    failures: Int64 = 0
    #: those whose tracebacks it has noted: of handlers, served calls, connectors, links and bridges
    exceptions: Int64 = 0
    #: actions that were refused for lack of a grant, and refused frames by reason
    denials: Int64 = 0
    rejected: Counts = {}
    #: the counters of its connection, and of its spans
    transport: Counts = {}
    spans: Counts = {}

    #: the number of routes that it shares, and the sums of those that it reads.
    #: These and the backlogs among its problems can be a second old for each thousand routes
    shared: Int64 = 0
    totals: FlowTotals = FlowTotals()
    #: the tasks that it runs. Another member gets a limited number, those with dead letters or losses first
    tasks: list[TaskRow] = []
    connectors: list[ConnectorRow] = []
    #: the names of the consumers that it declares, whether they run, wait or have failed
    declares: list[ElectionName] = []
    #: the elections in which it is a candidate, with the seconds since it last knew of a leader,
    #: and those that it leads
    campaigns: dict[ElectionName, Measure] = {}
    leads: list[ElectionName] = []

    # Optional sections.
    members: list[MemberRow] = []
    voter: VoterReport | None = None
    #: of the node that runs the links
    links: Annotated[list[LinkSummary], msgspec.Meta(max_length=1024)] = []
    #: empty in an answer. An asker that wants rows adds their pages
    rows: Rows = msgspec.field(default_factory=Rows)


class ReportQuery(Record, frozen=True):
    """Says which of the costly sections are wanted."""

    #: a voter has to ask the others for them
    elections: bool = True
    members: bool = False


REPORT: Final = Call(
    "status", ReportQuery, Report, answered_by="node", timeout_s=5.0, repeatable=True, changes_mesh=False
)
