"""What pages can ask for and do. All of it is a query of the mesh, which the answering node checks against the user's grants."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Any, Final

from meshfold.mesh.cli.console.route_feed import RouteFeed
from meshfold.mesh.cli.console.survey import STEP_S, Survey
from meshfold.mesh.cli.grants import revoke_grant
from meshfold.mesh.cli.trace import find_spans
from meshfold.mesh.cli.voters import ask_voters
from meshfold.mesh.node import Node

__all__ = ("ACTIONS", "Feed", "feeds_of")

Document = dict[str, Any]
#: Yields the current document about a subject, such as a route, until the page leaves or nothing more can change.
Feed = Callable[[str], AsyncGenerator[Document]]
ROWS_MAX: Final = 1000


def feeds_of(node: Node, survey: Survey) -> dict[str, Feed]:
    """Return the feeds by name."""
    return {
        "mesh": lambda _: _mesh(survey),
        "route": RouteFeed(node),
        "credit": lambda subject: _every(1.0, partial(_credit, node, subject)),
        "why": partial(_why, node),
        "grants": lambda _: _every(3.0, partial(ask_voters, node, "grants")),
        "refusals": lambda _: _every(5.0, partial(node.query, "refusals")),
        "graph": lambda name: _every(1.0, partial(_graph, node, name)),
    }


async def _every(seconds: float, ask: Callable[[], Awaitable[Document]]) -> AsyncGenerator[Document]:
    while True:
        yield await ask()
        await asyncio.sleep(seconds)


async def _mesh(survey: Survey) -> AsyncGenerator[Document]:
    while True:
        survey.step()
        yield dict(survey.parts)
        await asyncio.sleep(STEP_S)


async def _credit(node: Node, subject: str) -> Document:
    owner, _, route = subject.partition(" ")
    return await node.query("credit_stats", node=owner, route=route, limit=ROWS_MAX)


async def _why(node: Node, event: str) -> AsyncGenerator[Document]:
    tree = await node.why(event)
    yield {"tree": tree}
    yield {"tree": tree, "trace": await find_spans(node, {"event": event})}


async def _graph(node: Node, name: str) -> Document:
    topology = await node.query("topology", node=name, limit=ROWS_MAX)
    edges = await node.query("buffer_stats", node=name, limit=ROWS_MAX)
    return {"rows": topology["rows"] + edges["rows"], "cut": bool(topology.get("next") or edges.get("next"))}


#: The changes that a page can ask the voters for. They refuse without a grant with KEY_ADMIN.
ACTIONS: Final[dict[str, Callable[[Node, str], Awaitable[Document]]]] = {
    "revoke": revoke_grant,
    "step-down": lambda node, group: ask_voters(node, "group_step_down", {"group": group}),
}
