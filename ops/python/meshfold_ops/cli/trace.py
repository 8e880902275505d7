"""`meshfold why --spans`: show a trace from the spans that the nodes retain, without a collector."""

import re
from typing import NoReturn

import typer

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_mesh.protocol.traces import Span, Trace, TraceQuery
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation
from meshfold_ops.lookup.traces import find_spans

__all__ = ("show_spans", "trace_query", "tree")


def trace_query(text: str) -> TraceQuery:
    """Return the request for a trace id, an event id or a route.

    :raises WiringError: if `text` is none of these
    """
    if re.fullmatch("[0-9a-f]{32}", text):
        return TraceQuery(trace=text)
    try:
        parse_event_id(text)
        return TraceQuery(event=text)
    except WiringError:
        return TraceQuery(route=Address.parse(text).short)


def show_spans(call: Invocation, what: str) -> NoReturn:
    """Print the spans of an event, a trace, or the newest traced event of a route, and exit."""
    request = trace_query(what)
    document = call.run(lambda node: find_spans(node, request))
    silent = document.silent
    nobody = f"no node {'that responded ' if silent else ''}retains a trace of {what}"
    call.emit(document, lambda _: [*(tree(document) or [nobody]), *no_response_lines(silent)])
    raise typer.Exit(exit_code(silent, holds=bool(document.spans)))


def tree(document: Trace) -> list[str]:
    """Return the spans as a tree of lines. Times are relative to the start of the trace."""
    spans = document.spans
    known = {span.span_id for span in spans}
    begin = min((span.start_ns for span in spans), default=0)
    children: dict[str | None, list[Span]] = {}
    for span in spans:
        # A span whose parent is unknown is a root.
        children.setdefault(span.parent if span.parent in known else None, []).append(span)
    lines: list[str] = []
    while children:
        # Spans can form a cycle of parents. In that case, treat one of them as a root.
        waiting = [
            (span, 0) for span in reversed(children.pop(None if None in children else next(iter(children))))
        ]
        while waiting:
            span, depth = waiting.pop()
            lines.append(_line(span, depth, begin))
            waiting += [(below, depth + 1) for below in reversed(children.pop(span.span_id, ()))]
    return [f"trace {document.trace_id}", *lines] if spans else []


def _line(span: Span, depth: int, begin: int) -> str:
    at_ms = (span.start_ns - begin) / 1e6
    took_ms = (span.end_ns - span.start_ns) / 1e6
    notes = [f"{len(span.links)} linked"] if span.links else []
    notes += [span.error] if span.error else []
    said = f"  ({', '.join(notes)})" if notes else ""
    return f"{at_ms:9.3f} ms  {took_ms:8.3f} ms  {'  ' * depth}{span.service}: {span.name}{said}"
