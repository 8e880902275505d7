"""What `meshfold why --spans` asks for, and how it draws a trace."""

import logging
from typing import Any

import pytest
from msgspec.structs import replace

from meshfold.core import Graph, Schema, route
from meshfold.core.errors import WiringError
from meshfold_core.kernel.active_span import TraceContext
from meshfold_mesh.protocol.traces import Span, SpanLink, Trace, TraceQuery
from meshfold_ops.cli.support import configure_logs
from meshfold_ops.cli.trace import trace_query, tree

RAW = route("edge", "thermal", "raw", schema=Schema.float())


def span(service: str, name: str, span_id: str, parent: str | None, start_ms: float, **more: Any) -> Span:
    start = int(start_ms * 1e6)
    plain = Span(
        service=service,
        name=name,
        kind="INTERNAL",
        span_id=span_id,
        parent=parent,
        links=[],
        start_ns=start,
        end_ns=start + 500_000,
        event=None,
        route=RAW.text,
        error=None,
        attributes={},
    )
    return replace(plain, **more)


def test_events_traces_and_routes_are_told_apart() -> None:
    event = Graph(name="edge").publish(RAW, 1.0)
    assert trace_query(event.id) == TraceQuery(event=event.id)
    assert trace_query(event.trace.hex()) == TraceQuery(trace=event.trace.hex())
    assert trace_query("edge/thermal/raw") == TraceQuery(route="edge/thermal/raw")
    assert trace_query(RAW.address) == TraceQuery(route="edge/thermal/raw")


@pytest.mark.parametrize("text", ["", "nonsense", "a/b", "a" * 52 + "/"])
def test_what_is_none_of_them_is_refused(text: str) -> None:
    with pytest.raises(WiringError):
        trace_query(text)


def test_spans_stand_under_their_parents() -> None:
    spans = [
        span("edge", "publish edge/thermal/raw", "1", None, 10.0),
        span("edge", "send edge/thermal/raw", "2", "1", 11.0, error="mesh.too_large"),
        span("hub", "process edge/thermal/raw", "3", "1", 12.0),
        span("hub", "pipe hub/thermal/mean", "4", "3", 12.1, links=[SpanLink("a", "b")] * 2),
    ]
    assert tree(Trace("abc", None, spans)) == [
        "trace abc",
        "    0.000 ms     0.500 ms  edge: publish edge/thermal/raw",
        "    1.000 ms     0.500 ms    edge: send edge/thermal/raw  (mesh.too_large)",
        "    2.000 ms     0.500 ms    hub: process edge/thermal/raw",
        "    2.100 ms     0.500 ms      hub: pipe hub/thermal/mean  (2 linked)",
    ]


def test_a_span_whose_parent_nobody_remembers_is_shown_all_the_same() -> None:
    spans = [span("hub", "process edge/thermal/raw", "3", "gone", 12.0)]
    assert len(tree(Trace("abc", None, spans))) == 2
    assert tree(Trace(None, None, [])) == []


def test_spans_that_name_each_other_as_parents_are_each_told_once() -> None:
    parents = {"a": "b", "b": "a", "c": "c", "d": None, "e": "d"}
    spans = [span("n", "s", span_id, parent, 0.0) for span_id, parent in parents.items()]
    assert len(tree(Trace("t", None, spans))) == 1 + len(spans)


@pytest.mark.parametrize("form", ["text", "json"])
def test_a_log_record_has_the_id_of_the_active_trace(
    form: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.WARNING))
    configure_logs(None, form)
    restore = TraceContext(b"\xab" * 16, b"\xcd" * 8).activate()
    logging.root.warning("inside")
    restore()
    logging.root.warning("outside")
    assert ["ab" * 16 in line for line in capsys.readouterr().err.splitlines()] == [True, False]
