"""`meshfold status`: nodes, leaders and problems of a mesh."""

from __future__ import annotations

import asyncio
import shutil
import sys
import textwrap
from typing import TYPE_CHECKING

import typer

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.leaders import GroupState, control_of, groups_of
from meshfold_mesh.protocol.problem import Problem, lines_of
from meshfold_ops.cli.ask_all import exit_code, unanswered
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.lookup.answers import require_answer
from meshfold_ops.lookup.consumer_warnings import consumer_warnings
from meshfold_ops.lookup.problems import problem_lines, problems_of

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("NodeLine", "Status", "screen_of", "status", "status_of")


class NodeLine(Record, frozen=True):
    """A node that has answered."""

    name: str
    id: str
    incarnation: str
    pid: int
    rejected: dict[str, int]
    server: str
    #: of Meshfold. These three are empty if they are not known
    version: str = ""
    app: str = ""
    app_version: str = ""


class Status(Record, frozen=True, kw_only=True):
    """What `meshfold status` prints."""

    mesh: str
    nodes: list[NodeLine]
    servers: int
    groups: list[GroupState]
    #: the lines of the `findings` that are errors, and of those that are warnings
    problems: list[str]
    warnings: list[str]
    findings: list[Problem]
    silent: tuple[str, ...]


@on_mesh
def status(call: Invocation) -> None:
    """Who is here, who leads, and the problems that somebody has to solve;
    exit code 1 if there is one, a node did not answer, or no voter leads.

    Warnings are printed too, but do not change the exit code.

    Example: meshfold status
    """
    state = call.run(status_of, needs_keys=False)
    call.emit(state, _on_screen if sys.stdout.isatty() else _lines)
    holds = control_of(state.groups).leader is not None and not state.problems
    raise typer.Exit(exit_code(state.silent, holds=holds))


async def status_of(node: Node) -> Status:
    """Ask all nodes.

    :raises TransportTimeout: if none answers
    """
    inspector = node.diagnostics.inspector
    everyone, _ = await asyncio.gather(inspector.reports(), inspector.compare_clocks())
    reports = require_answer(everyone).answers
    problems = problems_of(node, everyone)
    groups = groups_of(reports, inspector.voters)
    if control_of(groups).leader is not None:
        problems += await consumer_warnings(node, {report.name for report in reports.values()})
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
            )
            for report in reports.values()
        ],
        servers=len(node.admin.context.url.split(",")),
        groups=groups,
        problems=lines_of(problems, "error"),
        warnings=lines_of(problems, "warning"),
        findings=problems,
        silent=everyone.silent,
    )


def screen_of(state: Status, width: int, height: int) -> list[str]:
    """Return the lines for a terminal, broken between words.
    If they are too many, nodes get only their names. Problems are last.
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
    return [
        f"mesh {state.mesh}",
        *(
            f"{node.name:<{width}} {node.id}  pid {node.pid}"
            + (f"  server {node.server[:24]}" if clustered else "")
            + (f"  meshfold {node.version or 'unknown'}" if mixed else "")
            + (f"  {node.app or 'app'} {node.app_version}" if node.app_version else "")
            for node in state.nodes
        ),
        *(_group(group, answering) for group in state.groups),
        *problem_lines(state.problems, state.warnings),
        *unanswered(state.silent),
    ]


def _group(group: GroupState, answering: set[str]) -> str:
    # A member chooses the name, and other lines begin with these words.
    name = f"election {group.group}" if group.group in ("problem", "warning") else group.group
    if group.candidates:
        return f"{name}: leader unknown, waiting to lead: {', '.join(group.candidates)}"
    leader = f"leader {group.leader}" if group.leader is not None else "leader unknown"
    if group.kind == "election" and group.leader not in (None, *answering):
        leader += " (does not answer; it leads until its lease ends)"
    voters = f", voters {', '.join(group.voters)}" if len(group.voters) > 1 else ""
    return f"{name}: {leader}, term {group.term}{voters}"
