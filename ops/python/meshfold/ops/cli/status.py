"""`meshfold status`: nodes, leaders and problems of a mesh."""

from __future__ import annotations

import asyncio
import shutil
import sys
import textwrap
from typing import Any

import typer
from meshfold.mesh.protocol.subjects import GROUP
from meshfold.ops.cli.ask_all import ask_status, exit_code, unanswered
from meshfold.ops.cli.groups import groups_of, problems_of
from meshfold.ops.cli.options import Call, on_mesh

__all__ = ("screen_of", "status")


@on_mesh
def status(call: Call) -> None:
    """Who is here, who leads, and the problems that somebody has to solve; exit code 1 if there is one, a node did not answer, or no voter leads.

    Example: meshfold status
    """
    document = call.run(_status, needs_keys=False)
    call.emit(document, _on_screen if sys.stdout.isatty() else _lines)
    control = next(group for group in document["groups"] if group["group"] == GROUP)
    holds = control["leader"] is not None and not document["problems"]
    raise typer.Exit(exit_code(document["silent"], holds=holds))


async def _status(node: Any) -> dict[str, Any]:
    everyone, _ = await asyncio.gather(ask_status(node), node.session.clock_check.compare())
    answers = everyone.require_answer().answers
    voters = [voter.name for voter in node.session.runtime.voters]
    groups, wrong = groups_of(answers, voters)
    wrong += filter(None, (node.session.clock_check.problem(),))
    return {
        "mesh": node.session.runtime.context.mesh,
        "nodes": [
            {key: found[key] for key in ("name", "id", "incarnation", "pid", "rejected")}
            | {"server": found.get("server", "")}
            for found in answers.values()
        ],
        "servers": len(node.session.runtime.context.url.split(",")),
        "groups": groups,
        "problems": sorted(problems_of(answers, voters) | set(wrong)),
        "silent": list(everyone.silent),
    }


def screen_of(document: dict[str, Any], width: int, height: int) -> list[str]:
    """Return the lines for a terminal, broken between words. If they are too many, nodes get only their names. Problems are last."""
    wrapper = textwrap.TextWrapper(width, subsequent_indent="  ", break_on_hyphens=False)
    lines = _lines(document)
    nodes = document["nodes"]
    if sum(len(wrapper.wrap(line)) for line in lines) >= height:
        lines[1 : 1 + len(nodes)] = [f"nodes ({len(nodes)}): {', '.join(node['name'] for node in nodes)}"]
    return [part for line in lines for part in wrapper.wrap(line)]


def _on_screen(document: dict[str, Any]) -> list[str]:
    return screen_of(document, *shutil.get_terminal_size())


def _lines(document: dict[str, Any]) -> list[str]:
    clustered = document.get("servers", 1) > 1 or len({node.get("server") for node in document["nodes"]}) > 1
    width = max([12, *(len(node["name"]) for node in document["nodes"])])
    return [
        f"mesh {document['mesh']}",
        *(
            f"{node['name']:<{width}} {node['id']}  pid {node['pid']}"
            + (f"  server {node['server'][:24]}" if clustered else "")
            for node in document["nodes"]
        ),
        *(_group(group, {node["name"] for node in document["nodes"]}) for group in document["groups"]),
        *(f"problem: {problem}" for problem in document["problems"]),
        *unanswered(document["silent"]),
    ]


def _group(group: dict[str, Any], answering: set[str]) -> str:
    if "candidates" in group:
        return f"{group['group']}: leader unknown, waiting to lead: {', '.join(group['candidates'])}"
    leader = f"leader {group['leader']}" if group["leader"] is not None else "leader unknown"
    if group.get("kind") == "election" and group["leader"] not in (None, *answering):
        leader += " (does not answer; it leads until its lease ends)"
    voters = group.get("voters", ())
    return f"{group['group']}: {leader}, term {group['term']}" + (
        f", voters {', '.join(voters)}" if len(voters) > 1 else ""
    )
