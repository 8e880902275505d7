"""The checks of `meshfold status --checks` for the NATS server and for this machine's connection to the mesh.

Each check is a pure function of the state that `inspect_mesh` collects.
"""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median_low
from typing import TYPE_CHECKING, Any, Final

from meshfold_mesh.base.clock_offset import FAIL_MS, WARN_MS, ahead_ms, offset_text
from meshfold_mesh.protocol.problem import Problem
from meshfold_mesh.protocol.report import Report
from meshfold_mesh.protocol.route_rows import RowsQuery
from meshfold_mesh.protocol.store import is_clustered
from meshfold_ops.cli.check import CheckResult, check
from meshfold_ops.cli.store_check import StoreState, assess_store, inspect_store
from meshfold_ops.lookup.problems import mesh_problems
from meshfold_security import CLOCK_MS_MAX

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = (
    "MeshState",
    "clock_check",
    "inspect_mesh",
    "login_check",
    "permission_check",
    "plaintext_check",
    "server_check",
    "store_check",
)

#: Messages can be as large as 512 KiB, and the login of a node with many grants is long.
PAYLOAD_BYTES_MIN: Final = 1_048_576


@dataclass(frozen=True, slots=True)
class MeshState:
    """The state of a mesh as seen by one of its nodes."""

    #: the INFO that the server sends when a client connects
    server: Mapping[str, Any]
    max_payload_bytes: int
    #: whether the server rejected a subscription that no grant allows
    fenced: bool
    reports: Mapping[str, Report]
    problems: list[Problem]
    #: the local time before and after the query, in Unix ms
    queried_ms: tuple[int, int]
    #: the routes that are not encrypted
    plaintext: list[str]
    #: weaknesses of this machine's login
    login_faults: tuple[str, ...]
    #: names of the voters
    voters: list[str]
    #: how far the clock of this machine is ahead of each voter's, ms
    clock_offsets: Mapping[str, int]
    store: StoreState


async def inspect_mesh(node: Node) -> MeshState:
    """Collect the state of the mesh from a node."""
    inspector = node.diagnostics.inspector
    begun_ms = time.time_ns() // 1_000_000
    # Run the queries concurrently, because each of them waits for the nodes that are down.
    responses, plaintext, clock_offsets = await asyncio.gather(
        inspector.reports(),
        inspector.rows(RowsQuery(("routes",), only_plaintext=True)),
        inspector.compare_clocks(),
    )
    ended_ms = time.time_ns() // 1_000_000
    routes = (row for rows in plaintext.answers.values() for row in rows.routes)
    problems = await mesh_problems(node, responses)
    return MeshState(
        server=node.diagnostics.transport.server,
        max_payload_bytes=node.diagnostics.transport.max_payload_bytes,
        fenced=await inspector.is_fenced(),
        reports=responses.answers,
        # The clock of this machine has a check of its own.
        problems=[problem for problem in problems if problem not in inspector.clock_problems()],
        store=await inspect_store(node),
        queried_ms=(begun_ms, ended_ms),
        clock_offsets=clock_offsets,
        plaintext=sorted({row.route for row in routes if row.secrecy == "none"}),
        login_faults=tuple(node.diagnostics.transport.login_faults),
        voters=inspector.voters,
    )


def server_check(state: MeshState) -> CheckResult:
    """Check the NATS server: version, name and maximum message size."""
    said = state.server
    detail = (
        f"nats-server {said.get('version')} {said.get('server_name')},"
        f" max payload {state.max_payload_bytes} bytes"
    )
    if is_clustered(said):
        detail += f", cluster {said['cluster']}"
    return check(
        "broker",
        state.max_payload_bytes >= PAYLOAD_BYTES_MIN,
        detail,
        f"set max_payload to {PAYLOAD_BYTES_MIN} or more",
    )


def store_check(state: MeshState) -> CheckResult:
    """Report which failures durable routes survive. A mesh works without JetStream, so this only warns."""
    detail, fix = assess_store(state.server, state.store)
    return check("store", True, detail, fix, warn=bool(fix))


def permission_check(state: MeshState) -> CheckResult:
    """Report whether the NATS server enforces permissions. Frames are encrypted and signed in any case."""
    if state.fenced:
        return check(
            "permissions",
            True,
            "the server's permissions follow the grants, and every frame is encrypted and signed",
        )
    return check(
        "permissions",
        True,
        (
            "only the nodes enforce grants: the server lets every login subscribe to everything."
            " Frames are still encrypted and signed, but anyone who can connect sees subjects,"
            " sizes and timing. With the configuration that `meshfold init` writes,"
            " the server enforces grants too"
        ),
    )


def login_check(state: MeshState) -> CheckResult:
    """Check that the login at the server is bound to its holder and expires."""
    return check(
        "login",
        not state.login_faults,
        f"the login at the server {' and '.join(state.login_faults)}"
        if state.login_faults
        else "the login at the server is bound to its holder and expires",
        "mint a user JWT with an expiry, and not as a bearer token",
    )


def clock_check(state: MeshState) -> CheckResult:
    """Compare the clock of this machine with those of the voters and the other nodes."""
    if not state.clock_offsets and not state.reports:
        return check("clocks", False, "not compared: no voter responds", "check that a voter is running")
    offsets = dict(state.clock_offsets)
    for name, report in state.reports.items():
        # Both are lower bounds of the offset, so the larger one is closer to it.
        offset_ms = ahead_ms(state.queried_ms[0], report.now_ms, state.queried_ms[1])
        offsets[name] = max(offset_ms, offsets.get(name, 0), key=abs)
    # If this clock differs from most others, this one is wrong.
    ours = median_low(state.clock_offsets.values() or offsets.values())
    where, worst = max(offsets.items(), key=lambda offset: abs(offset[1]))
    wrong = f"the clock of {where}"
    if abs(ours) >= WARN_MS:
        wrong = "this machine's clock"
        worst = ours
        detail = f"this machine's clock is {offset_text(ours)} the voters'"
    elif abs(worst) >= WARN_MS:
        detail = f"this machine's clock is {offset_text(worst)} that of {where}"
    else:
        detail = f"at most {abs(worst)} ms apart" + (f", {where}" if worst else "")
    fix = (
        f"set {wrong}, preferably with NTP: published events are rejected if clocks differ by more than"
        f" {CLOCK_MS_MAX // 1000} s"
    )
    return check("clocks", abs(worst) < FAIL_MS, detail, fix, warn=abs(worst) >= WARN_MS)


def plaintext_check(state: MeshState) -> CheckResult:
    """List the routes that are declared as plaintext. They are allowed."""
    return check("plaintext", True, ", ".join(state.plaintext) or "no route")
