"""The report of a node that is well, and rows for other reports."""

from typing import Any

from msgspec.structs import replace

from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.protocol.report import DiskSpace, MemberRow, Report, TaskRow, VoterReport
from meshfold_mesh.protocol.route_rows import BridgeRow, FlowRow, Latencies, QueueRow, Rows

BRIDGE = BridgeRow(
    route="edge/thermal/raw",
    direction="in",
    state="ready",
    events=7,
    frames=2,
    pending=0,
    dropped={"link_loss": 3},
    keys_evicted=0,
    latency=Latencies([0.1, 1.0], [4, 2, 1], 2.5),
    trace="ef" * 16,
)
QUEUE = QueueRow(
    route="edge/thermal/raw",
    reader="hub",
    kind="stream",
    edges=2,
    offered=20,
    delivered=6,
    dropped={"overflow_oldest": 9},
    depth=5,
    waiting=5,
)
FLOW = FlowRow(
    route="edge/host/cpu",
    reader="hub",
    producer="ed",
    producer_name="edge",
    incarnation="11",
    ended=False,
    published=10,
    offered=10,
    delivered=7,
    replayed=0,
    dropped={"link_loss": 1},
    refetched=0,
    pending=2,
    unexplained=0,
    unknown_tail=0,
    rate_hz=4.0,
    latency_ms={"p50": 1.0, "p99": 2.0},
    lag_s=0.0,
    lag_unknown=False,
)
CONTROL = GroupRow("control", "log", "hub", 3, 9, "control:3", ("hub",))
WELL = Report(
    name="hub",
    id="ab",
    incarnation="cd",
    mesh="local",
    site="local",
    host="box",
    pid=4242,
    started_ms=1000,
    now_ms=2000,
    server="nats-1",
    connected=True,
    echo_age_s=0.4,
    delay_ms=0,
    disk=DiskSpace(2**33, 2**34),
    grants=2,
    grants_expire_ms=5000,
    expires_ms={"identity": 365 * 86_400_000},
    denials=1,
    rejected={"sig": 4},
    transport={"published": 3},
    spans={"recorded": 6, "exported": 6, "failed": 0, "dropped": 0},
    members=[MemberRow("edge", True, 0.2)],
    voter=VoterReport([CONTROL], has_elections=True),
    links=[LinkSummary(site="oslo", state="current")],
    rows=Rows(bridges=[BRIDGE], queues=[QUEUE]),
    tasks=[TaskRow("edge/line/orders", "save", "main", {"missed": 0}, {"dead_letters": 0}, "handler", False)],
)


def well(name: str = "hub", **changes: Any) -> Report:
    """The report of the voter `hub`, or of a node that is no voter."""
    return replace(replace(WELL, name=name, voter=WELL.voter if name == "hub" else None), **changes)


def with_bridges(*bridges: BridgeRow, **changes: Any) -> Report:
    """The report of `hub`, with other bridges and no queues."""
    return well(rows=Rows(bridges=list(bridges)), **changes)
