"""Collects the spans of a trace from all nodes."""

from typing import TYPE_CHECKING

from meshfold_mesh.protocol.traces import TRACE, Trace, TraceQuery, merge_spans
from meshfold_mesh.route_lookup.responses import require_response

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("MeshTrace", "find_spans")


class MeshTrace(Trace, frozen=True):
    """A trace, and the nodes whose spans may be missing."""

    silent: tuple[str, ...]


async def find_spans(node: Node, request: TraceQuery) -> MeshTrace:
    """Return the newest trace that matches, with the spans of all nodes.

    :raises TransportTimeout: if no node responds
    """
    first = require_response(await node.admin.query_all(TRACE, request))
    # For a route, several nodes may return different events, so use the newest.
    traces = (trace for trace in first.answers.values() if trace.spans)
    newest = max(traces, key=lambda trace: trace.spans[0].start_ns, default=None)
    if newest is None or newest.trace_id is None:
        return MeshTrace(None, None, [], first.silent)
    responses = require_response(await node.admin.query_all(TRACE, TraceQuery(newest.trace_id)))
    return MeshTrace(newest.trace_id, newest.event, merge_spans(responses.answers.values()), responses.silent)
