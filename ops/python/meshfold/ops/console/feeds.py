"""What pages can ask for and do. All of it is a query of the mesh, which the answering node checks against the user's grants."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec
from meshfold.mesh.node import Node
from meshfold.mesh.protocol.call import NOTHING, Record
from meshfold.mesh.protocol.elections import GROUP_STEP_DOWN, StepDown
from meshfold.mesh.protocol.grants import GRANT_LIST
from meshfold.ops.cli.grants import revoke_grant
from meshfold.ops.cli.network_watch import all_rows
from meshfold.ops.cli.trace import find_spans
from meshfold.ops.console.route_feed import RouteFeed
from meshfold.ops.console.schedule import STEP_S, next_step, pause_after
from meshfold.ops.console.survey import Document, Survey

__all__ = ("ACTIONS", "Feed", "feeds_of")

#: Yields the current document about a subject, such as a route, until the page leaves or nothing more can change.
Feed = Callable[[str], AsyncGenerator[Document]]
ROWS_MAX: Final = 1000


def feeds_of(node: Node, survey: Survey) -> dict[str, Feed]:
    """Return the feeds by name."""
    return {
        "mesh": lambda _: _mesh(survey),
        "watch": partial(_watch, survey),
        "route": RouteFeed(node),
        "credit": lambda subject: _every(1.0, partial(_credit, node, subject)),
        "why": partial(_why, node),
        "grants": lambda _: _every(3.0, lambda: _document(node.query(GRANT_LIST, NOTHING))),
        "refusals": lambda _: _every(5.0, partial(node.query, "refusals")),
        "graph": lambda name: _every(STEP_S, partial(_graph, node, name)),
    }


async def _document(answer: Awaitable[Record]) -> Document:
    return dict(msgspec.to_builtins(await answer))


async def _every(seconds: float, ask: Callable[[], Awaitable[Document]]) -> AsyncGenerator[Document]:
    while True:
        document = await ask()
        yield document
        await asyncio.sleep(max(seconds, pause_after(len(document.get("rows", ())))))


async def _mesh(survey: Survey) -> AsyncGenerator[Document]:
    while True:
        survey.step()
        yield survey.parts | {"now": time.monotonic()}
        await next_step()


async def _watch(survey: Survey, subjects: str) -> AsyncGenerator[Document]:
    """This feed ends at once, because a browser opens only six connections to a server."""
    survey.watch(subjects.split())
    yield {}


async def _credit(node: Node, subject: str) -> Document:
    owner, _, route = subject.partition(" ")
    return await node.query("credit_stats", node=owner, route=route, limit=ROWS_MAX)


async def _why(node: Node, event: str) -> AsyncGenerator[Document]:
    tree = await node.why(event)
    yield {"tree": tree}
    yield {"tree": tree, "trace": await find_spans(node, {"event": event})}


async def _graph(node: Node, name: str) -> Document:
    rows: list[Any] = []
    for query in ("topology", "buffer_stats"):
        rows += await all_rows(node, name, query, await node.query(query, node=name, limit=ROWS_MAX))
    return {"rows": rows}


#: The changes that a page can ask the voters for. They refuse without a grant with KEY_ADMIN.
ACTIONS: Final[dict[str, Callable[[Node, str], Awaitable[Document]]]] = {
    "revoke": lambda node, grant: _document(revoke_grant(node, grant)),
    "step-down": lambda node, group: _document(node.query(GROUP_STEP_DOWN, StepDown(group))),
}
