"""`meshfold status`: nodes, leaders and problems of a mesh."""

from __future__ import annotations

import asyncio
import shutil
import sys
import textwrap
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer
from msgspec import field

from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.leaders import GroupState, control_of, groups_of
from meshfold_mesh.protocol.members import MEMBER_LIST
from meshfold_mesh.protocol.problem import Problem, lines_of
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


class NodeLine(Record, frozen=True):
    """A node that responded."""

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


@on_mesh
def status(
    call: Invocation,
    checks: Annotated[
        bool,
        typer.Option("--checks", help="check the NATS server, this machine's clock and disk, and the mesh"),
    ] = False,
    monitor: Annotated[
        str | None,
        typer.Option(help="with --checks: the monitoring URL of the NATS server, for its settings"),
    ] = None,
    exceptions: Annotated[
        bool, typer.Option("--exceptions", help="show recent exceptions, with their tracebacks")
    ] = False,
    node: Annotated[
        str | None, typer.Option("--node", help="with --exceptions: query only this node")
    ] = None,
    flow: Annotated[
        bool, typer.Option("--flow", help="account for the events of every route at every reader")
    ] = False,
    expiry: Annotated[
        bool,
        typer.Option("--expiry", help="list when credentials, grants and keys expire, and who renews them"),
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
    """Query all nodes for their status.

    :raises TransportTimeout: if no node responds
    """
    inspector = node.diagnostics.inspector
    responses, _ = await asyncio.gather(inspector.reports(), inspector.compare_clocks())
    reports = require_response(responses).answers
    problems = await mesh_problems(node, responses)
    groups = groups_of(reports, inspector.voters)
    return Status(
        mesh=node.admin.context.mesh,
        nodes=[
            NodeLine(
                report.name,
                report.id,
                report.incarnation,
                report.pid,
                report.rejected,
                report.server,
                report.version,
                report.app,
                report.app_version,
                report.revision,
            )
            for report in reports.values()
        ],
        servers=len(node.admin.context.url.split(",")),
        groups=groups,
        problems=lines_of(problems, "error"),
        warnings=lines_of(problems, "warning"),
        findings=problems,
        silent=responses.silent,
        offline=responses.offline,
        offline_revisions=await _revisions_of(node, responses.offline),
    )


async def _revisions_of(node: Node, names: tuple[str, ...]) -> dict[str, int]:
    try:
        members = (await node.admin.query(MEMBER_LIST, NOTHING)).nodes if names else []
    except MeshfoldError:
        # The other lines report why the voters do not respond.
        return {}
    wanted = (own for own in members if own.name in names and not own.retired)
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
