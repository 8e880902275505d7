"""`meshfold status`: nodes, leaders and problems of a mesh."""

import asyncio
import shutil
import sys
import textwrap
from collections import Counter
from typing import TYPE_CHECKING, Annotated, Final, NoReturn

import typer
from msgspec import field

from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_mesh.protocol.call import Record, Responses
from meshfold_mesh.protocol.leaders import GroupState, control_of, groups_of
from meshfold_mesh.protocol.members import list_members
from meshfold_mesh.protocol.problem import Problem, lines_of
from meshfold_mesh.protocol.report import Report
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_mesh.route_lookup.responses import require_response
from meshfold_ops.cli.audit_flow import show_flow
from meshfold_ops.cli.exceptions import show_exceptions
from meshfold_ops.cli.expiry import show_expiry
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.lookup.problems import mesh_problems, problem_lines

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("NodeLine", "Status", "screen_of", "status", "status_of")

#: Up to this many healthy nodes are queried anyway, because one that has just failed counts as healthy until
#: its heartbeat is overdue.
HEALTHY_QUERIED_MAX: Final = 16


class NodeLine(Record, frozen=True):
    """A node that responded, or whose heartbeats say that it is healthy."""

    name: str
    id: str
    incarnation: str
    pid: int
    rejected: dict[str, int]
    server: str
    #: the version of Meshfold. This field and the next two are empty if they are unknown
    version: str = ""
    app: str = ""
    app_version: str = ""
    #: the revision of the rules whose gateway file it runs
    revision: int | None = None


class Status(Record, frozen=True, kw_only=True):
    """The output of `meshfold status`."""

    mesh: str
    nodes: list[NodeLine]
    servers: int
    groups: list[GroupState]
    #: the lines of the `findings` that are errors, and of those that are warnings
    problems: list[str]
    warnings: list[str]
    findings: list[Problem]
    silent: tuple[str, ...]
    #: the nodes that are offline within the `offline_max` of their roles
    offline: tuple[str, ...] = ()
    #: the revision that each of them has last reported
    offline_revisions: dict[str, int] = field(default_factory=dict[str, int])
    #: the readings that each producer has withdrawn, as far as the running nodes have seen that
    withdrawals: dict[str, int] = field(default_factory=dict[str, int])


@on_mesh
def status(
    call: Invocation,
    checks: Annotated[
        bool,
        typer.Option(
            "--checks", description="check the NATS server, this machine's clock and disk, and the mesh"
        ),
    ] = False,
    monitor: Annotated[
        str | None,
        typer.Option(description="with --checks: the monitoring URL of the NATS server, for its settings"),
    ] = None,
    exceptions: Annotated[
        bool, typer.Option("--exceptions", description="show recent exceptions, with their tracebacks")
    ] = False,
    node: Annotated[
        str | None, typer.Option("--node", description="with --exceptions: query only this node")
    ] = None,
    flow: Annotated[
        bool, typer.Option("--flow", description="account for the events of every route at every reader")
    ] = False,
    expiry: Annotated[
        bool,
        typer.Option(
            "--expiry", description="list when credentials, grants and keys expire, and who renews them"
        ),
    ] = False,
) -> None:
    """Show the nodes, leaders and open problems of the mesh.

    Exits with 1 if there is a problem, a node does not respond, or the voters have no leader. Warnings are
    printed too, but do not affect the exit code. Neither does a node that is offline within the
    `offline_max` of its role.

    An exception can contain any value, so --exceptions requires permission to read all routes or to
    administer the mesh. --flow checks that offered = delivered + dropped + dead letters + pending, and exits
    with 1 if events are unexplained.

    Example: meshfold status
    """
    checks |= monitor is not None
    if checks + exceptions + flow + expiry > 1:
        raise ConfigError("--checks, --exceptions, --flow and --expiry cannot be combined", fix="pass one")
    if node is not None and not exceptions:
        raise ConfigError("--node applies only to exceptions", fix="add --exceptions", item="--node")
    if checks:
        _show_checks(call, monitor)
    if exceptions:
        show_exceptions(call, node)
    if flow:
        show_flow(call)
    if expiry:
        show_expiry(call)
    state = call.run(status_of, needs_keys=False)
    call.emit(state, _on_screen if sys.stdout.isatty() else _lines)
    holds = control_of(state.groups).leader is not None and not state.problems
    raise typer.Exit(exit_code(state.silent, holds=holds))


def _show_checks(call: Invocation, monitor: str | None) -> NoReturn:
    from meshfold_ops.cli.checks import run_checks

    checks = run_checks(call, monitor)
    call.emit({"checks": checks}, lambda _: [check.line for check in checks])
    raise typer.Exit(0 if all(check.ok for check in checks) else 1)


async def status_of(node: Node) -> Status:
    """Query the nodes for their status. In a fleet, the heartbeats of healthy devices stand in for them.

    :raises TransportTimeout: if no node responds
    """
    inspector = node.diagnostics.inspector
    lines: dict[str, NodeLine] = {}
    healthy: dict[str, NodeSummary] = {}

    async def query() -> Responses[Report]:
        peers = await inspector.peers()
        if len(peers.healthy) <= HEALTHY_QUERIED_MAX:
            return await inspector.reports(peers)
        for name in peers.healthy.keys() & peers.by_name.keys():
            healthy[name] = peers.healthy[name]
            lines[name] = _line_of(name, peers.by_name[name].identity.tag.hex(), healthy[name], {})
        return await inspector.reports(peers.without_healthy())

    responses, _ = await asyncio.gather(query(), inspector.compare_clocks())
    reports = require_response(responses).answers
    lines |= {name: _line_of(own.name, own.id, own, own.rejected) for name, own in reports.items()}
    problems = await mesh_problems(node, responses, healthy=healthy)
    groups = groups_of(reports, inspector.voters)
    withdrawals = Counter[str]()
    for report in reports.values():
        withdrawals |= Counter(report.withdrawals)
    return Status(
        mesh=node.admin.context.mesh,
        nodes=[lines[name] for name in sorted(lines)],
        servers=len(node.admin.context.url.split(",")),
        groups=groups,
        problems=lines_of(problems, "error"),
        warnings=lines_of(problems, "warning"),
        findings=problems,
        silent=responses.silent,
        offline=responses.offline,
        offline_revisions=await _revisions_of(node, responses.offline),
        withdrawals=dict(withdrawals.most_common()),
    )


def _line_of(name: str, node_id: str, own: Report | NodeSummary, rejected: dict[str, int]) -> NodeLine:
    versions = own.version, own.app, own.app_version, own.revision
    return NodeLine(name, node_id, own.incarnation, own.pid, rejected, own.server, *versions)


async def _revisions_of(node: Node, names: tuple[str, ...]) -> dict[str, int]:
    try:
        members = await list_members(node.admin.query) if names else []
    except MeshfoldError:
        # The other lines report why the voters do not respond.
        return {}
    offline = set(names)
    wanted = (own for own in members if own.name in offline and not own.retired)
    return {own.name: own.revision for own in wanted if own.revision is not None}


def screen_of(state: Status, width: int, height: int) -> list[str]:
    """Return the output wrapped to the width of a terminal.

    If it does not fit the height, the nodes are reduced to a list of names. Problems come last, so that they
    stay visible.
    """
    wrapper = textwrap.TextWrapper(width, subsequent_indent="  ", break_on_hyphens=False)
    lines = _lines(state)
    nodes = state.nodes
    if sum(len(wrapper.wrap(line)) for line in lines) >= height:
        lines[1 : 1 + len(nodes)] = [f"nodes ({len(nodes)}): {', '.join(node.name for node in nodes)}"]
    return [part for line in lines for part in wrapper.wrap(line)]


def _on_screen(state: Status) -> list[str]:
    return screen_of(state, *shutil.get_terminal_size())


def _lines(state: Status) -> list[str]:
    clustered = state.servers > 1 or len({node.server for node in state.nodes}) > 1
    mixed = len({node.version for node in state.nodes}) > 1
    width = max([12, *(len(node.name) for node in state.nodes)])
    answering = {node.name for node in state.nodes}
    revisions = state.offline_revisions
    offline = [
        f"{name} (revision {revisions[name]})" if name in revisions else name for name in state.offline
    ]
    withdrawals = [f"{count} by {name}" for name, count in state.withdrawals.items()]
    return [
        f"mesh {state.mesh}",
        *(
            f"{node.name:<{width}} {node.id}  pid {node.pid}"
            + (f"  server {node.server[:24]}" if clustered else "")
            + (f"  meshfold {node.version or 'unknown'}" if mixed else "")
            + (f"  {node.app or 'app'} {node.app_version}" if node.app_version else "")
            + ("" if node.revision is None else f"  revision {node.revision}")
            for node in state.nodes
        ),
        *([f"offline, as their roles allow: {', '.join(offline)}"] if offline else []),
        *([f"withdrawals of readings: {', '.join(withdrawals)}"] if withdrawals else []),
        *(_group(group, answering) for group in state.groups),
        *problem_lines(state.problems, state.warnings, state.findings),
        *no_response_lines(state.silent),
    ]


def _group(group: GroupState, answering: set[str]) -> str:
    # A member chooses the election's name, so it must not be able to imitate a problem or warning line.
    name = f"election {group.group}" if group.group in ("problem", "warning") else group.group
    if group.candidates:
        return f"{name}: leader unknown, waiting to lead: {', '.join(group.candidates)}"
    leader = f"leader {group.leader}" if group.leader is not None else "leader unknown"
    if group.kind == "election" and group.leader not in (None, *answering):
        leader += " (does not respond; it leads until its lease expires)"
    voters = f", voters {', '.join(group.voters)}" if len(group.voters) > 1 else ""
    return f"{name}: {leader}, term {group.term}{voters}"
