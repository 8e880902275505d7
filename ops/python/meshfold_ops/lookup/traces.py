"""The spans that all nodes have of a trace."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshfold_mesh.protocol.traces import TRACE, Trace, TraceQuery, merge_spans
from meshfold_ops.lookup.answers import require_answer

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("MeshTrace", "find_spans")


class MeshTrace(Trace, frozen=True):
    """A trace, and the nodes whose spans may be missing."""

    silent: tuple[str, ...]


async def find_spans(node: Node, asked: TraceQuery) -> MeshTrace:
    """Return the newest trace that matches, with the spans of all nodes.

    :raises TransportTimeout: if no node answers
    """
    first = require_answer(await node.admin.query_all(TRACE, asked))
    # For a route, several nodes may answer with different events. Take the newest.
    traces = (trace for trace in first.answers.values() if trace.spans)
    newest = max(traces, key=lambda trace: trace.spans[0].start_ns, default=None)
    if newest is None or newest.trace_id is None:
        return MeshTrace(None, None, [], first.silent)
    everyone = require_answer(await node.admin.query_all(TRACE, TraceQuery(newest.trace_id)))
    return MeshTrace(newest.trace_id, newest.event, merge_spans(everyone.answers.values()), everyone.silent)
