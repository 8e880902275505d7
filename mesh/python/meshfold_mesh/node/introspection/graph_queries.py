"""Serves queries from other nodes about the local graph, with the commands and rows of `Graph.query`.

Each response is filtered by the grants of the sender.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec import structs

from meshfold_core.errors import TooLarge, WiringError
from meshfold_core.graph import Graph
from meshfold_core.query.commands import Audit, Catalog, Latest, Request, Trace, Watch, command_of
from meshfold_core.query.direct import watch as answer_watch
from meshfold_core.query.rows import PayloadRow, ProblemRow, QueryResponse
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.introspection.grant_filter import GrantFilter
from meshfold_mesh.protocol.node_queries import GRAPH, GraphQueryRequest
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.transport.broker.jwt import RESPONSE_S
from meshfold_security import Identity

__all__ = ("answer_graph_queries",)

#: Commands for which the mesh has dedicated calls, whose responses are checked against the responder's
#: grants.
_OWN_CALLS: Final[dict[type, str]] = {Audit: "AUDIT", Catalog: "ROWS", Latest: "LATEST", Trace: "WHY"}
#: The maximum duration of a watch. The response must be sent while the server still permits it.
WATCH_S_MAX: Final = RESPONSE_S - 10.0


def answer_graph_queries(
    me: ThisNode, trust: MeshTrust, responder: Responder, graph_of: Callable[[str | None], Graph]
) -> None:
    """Register the handler of `GRAPH`.

    :param graph_of: returns the graph of a task, or the node's own graph for None
    """

    async def answer(sender: Identity, asked: GraphQueryRequest) -> QueryResponse:
        command = command_of(asked.command, dict(asked.fields))
        if type(command) in _OWN_CALLS:
            raise WiringError(
                f"a node does not support `{asked.command}` as a graph query",
                fix=f"use the call {_OWN_CALLS[type(command)]}",
                item="command",
            )
        graph = graph_of(asked.task)
        authorizer = GrantFilter(me, trust, sender)
        if isinstance(command, Watch):
            # Run in the event loop, because many waiting watches would exhaust the threads.
            return await answer_watch(
                graph, authorizer, Request(command, asked.limit, "", asked.deadline_ms), WATCH_S_MAX
            )
        # Run in a thread, so that a long response does not delay the bridges.
        page = await asyncio.to_thread(
            graph.query,
            command,
            limit=asked.limit,
            after=asked.after,
            authorizer=authorizer,
            deadline_ms=asked.deadline_ms,
        )
        _refuse_large_payloads(page)
        return page if authorizer.may_read_free_text() else _without_free_text(page)

    responder.serve(GRAPH, answer)


def _without_free_text(page: QueryResponse) -> QueryResponse:
    """Redact everything but the kind of each problem, because the rest can contain any route or value."""
    withheld = "withheld: it needs a grant to read all routes"
    rows = [ProblemRow(row.kind, "", withheld) if isinstance(row, ProblemRow) else row for row in page.rows]
    return structs.replace(page, rows=rows)


def _refuse_large_payloads(page: QueryResponse) -> None:
    """Raise `TooLarge` for a payload that cannot be sent, before any time is spent on encoding it."""
    for row in page.rows:
        if isinstance(row, PayloadRow) and len(row.payload) > VALUE_BYTES_MAX:
            raise TooLarge(
                f"the payload has {len(row.payload)} bytes, but a response is limited to {VALUE_BYTES_MAX}",
                fix="read the route",
                item=row.event,
            )
