"""The feeds that pages can subscribe to, and the actions that they can trigger.

Each one is a query to the mesh, which the responding node checks against the user's grants.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias

import msgspec

from meshfold_core.errors import WiringError
from meshfold_core.query.rows import QueryResponse
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.elections import GROUP_STEP_DOWN, StepDown
from meshfold_mesh.protocol.grants import GrantList, list_grants
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.link_report import LinkReport
from meshfold_mesh.protocol.links import LINK_SHOW, SiteQuery
from meshfold_mesh.protocol.node_queries import GRAPH, REFUSALS, GraphQueryRequest, RecentDenials
from meshfold_mesh.protocol.traces import TraceQuery
from meshfold_ops.console.consumer_feed import consumer_feed, consumers_feed
from meshfold_ops.console.dead_letters import dead_letter_feed, dead_letters_feed, redrive
from meshfold_ops.console.exceptions_feed import exceptions_feed
from meshfold_ops.console.history_feed import history_feed
from meshfold_ops.console.node_feed import local_values, node_feed
from meshfold_ops.console.poller import WATCH_S, MeshPoller
from meshfold_ops.console.route_feed import RouteFeed
from meshfold_ops.console.rules_feed import rules_feed
from meshfold_ops.console.schedule import interval_after, next_step
from meshfold_ops.lookup.event_versions import EventVersion, find_versions
from meshfold_ops.lookup.grants import revoke_grant
from meshfold_ops.lookup.links import list_links
from meshfold_ops.lookup.result_flaws import Remark, find_flaws
from meshfold_ops.lookup.result_marks import Mark, find_marks
from meshfold_ops.lookup.traces import MeshTrace, find_spans

__all__ = ("ACTIONS", "Document", "Feed", "feeds_of")

#: A struct, or parts by name. A page is sent the fields or parts that have changed.
Document: TypeAlias = msgspec.Struct | dict[str, Record | float]
#: Yields the current document about a subject, such as a route,
#: until the page leaves or nothing more can change.
Feed = Callable[[str], AsyncGenerator[Document]]
ROWS_MAX: Final = 1000
#: The entries of each list of late events or missing rows.
REMARKED_MAX: Final = 200


class _Why(Record, frozen=True):
    tree: Cause
    #: by event id
    marks: dict[str, list[Mark]]
    versions: list[EventVersion]
    #: each with the number of its events that are omitted. These two fields are None until they are known
    remarks: list[tuple[Remark, int]] | None = None
    trace: MeshTrace | None = None


class _Denials(Record, frozen=True):
    answers: dict[str, RecentDenials]
    silent: tuple[str, ...]


def feeds_of(node: Node, poller: MeshPoller) -> dict[str, Feed]:
    """Return the feeds by name."""
    return {
        "mesh": lambda _: _mesh(poller),
        "watch": partial(_watch, poller),
        "route": RouteFeed(node),
        "history": partial(history_feed, node),
        "exceptions": lambda _: exceptions_feed(node, poller),
        "letters": lambda _: dead_letters_feed(node, poller),
        "letter": partial(dead_letter_feed, node),
        "rules": lambda _: rules_feed(node),
        "sites": lambda _: _every(2.0, partial(list_links, node)),
        "link": lambda subject: _every(2.0, partial(_link, node, subject)),
        "credit": lambda subject: _every(1.0, partial(_credit, node, subject)),
        "why": partial(_why, node),
        "grants": lambda _: _every(3.0, partial(_grants, node)),
        "denials": lambda _: _every(5.0, partial(_denials, node)),
        "consumers": partial(consumers_feed, node),
        "consumer": partial(consumer_feed, node),
        "node": partial(node_feed, node),
        "local": lambda subject: _every(1.0, partial(local_values, node, subject)),
    }


async def _every(seconds: float, fetch: Callable[[], Awaitable[msgspec.Struct]]) -> AsyncGenerator[Document]:
    while True:
        document = await fetch()
        yield document
        await asyncio.sleep(
            max(seconds, interval_after(len(document.rows) if isinstance(document, QueryResponse) else 0))
        )


async def _mesh(poller: MeshPoller) -> AsyncGenerator[Document]:
    while True:
        poller.step()
        yield {**poller.parts, "now": time.monotonic()}
        await next_step()


async def _watch(poller: MeshPoller, subjects: str) -> AsyncGenerator[Document]:
    """Have the poller prefer what a page shows."""
    while True:
        poller.watch(subjects.split())
        yield NOTHING
        await asyncio.sleep(WATCH_S / 2)


async def _credit(node: Node, subject: str) -> QueryResponse:
    owner, _, route = subject.partition(" ")
    request = GraphQueryRequest("credit_stats", {"route": route}, ROWS_MAX)
    try:
        return await node.admin.query(GRAPH, request, node=owner)
    except WiringError:
        # A consumer publishes the route from its own graph, and so waits for no reader.
        return QueryResponse([])


async def _link(node: Node, subject: str) -> LinkReport:
    runner, _, site = subject.partition(" ")
    return await node.admin.query(LINK_SHOW, SiteQuery(site), node=runner)


async def _grants(node: Node) -> GrantList:
    return GrantList(await list_grants(node.admin.query))


async def _denials(node: Node) -> _Denials:
    responses = await node.admin.query_all(REFUSALS, NOTHING)
    return _Denials(responses.answers, responses.silent)


async def _why(node: Node, subject: str) -> AsyncGenerator[Document]:
    event, _, offset = subject.partition(" ")
    tree = await node.diagnostics.why(event, offset=int(offset[:18]) if offset.isdecimal() else 0)
    marks = await find_marks(node, [tree])
    versions = await find_versions(node, tree)
    yield _Why(tree, marks, versions)
    remarks = [
        (Remark(text, events[:REMARKED_MAX]), len(events[REMARKED_MAX:]))
        for text, events in (await find_flaws(node, tree, marks.get(event, ()))).remarks(REMARKED_MAX)
    ]
    yield _Why(tree, marks, versions, remarks)
    yield _Why(tree, marks, versions, remarks, await find_spans(node, TraceQuery(event=event)))


#: The actions that a page can trigger. The node that performs one checks the user's permission.
ACTIONS: Final[dict[str, Callable[[Node, str], Awaitable[Record]]]] = {
    "redrive": redrive,
    "revoke": revoke_grant,
    "step-down": lambda node, group: node.admin.query(GROUP_STEP_DOWN, StepDown(group)),
}
