"""Traces of a mesh as a receiver of OTLP sees them, and what the variables say."""

import asyncio
import os
import threading
from collections.abc import Sequence
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.otlp_sink import OtlpSink, Seen
from meshfold.core import Event, Graph, Schema, Tracing, event_span, route
from meshfold.core.errors import ConfigError, GrantDenied
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.traces import NO_TRACE, TRACE, TraceQuery
from meshfold_mesh.telemetry import Recorder, TelemetrySettings

pytestmark = [pytest.mark.slow, pytest.mark.real_server("a real OTLP receiver")]

WAIT_S = 30.0
RAW = route("edge", "thermal", "raw", schema=Schema.float("Celsius"))
MEAN = route("hub", "thermal", "mean", schema=Schema.float("Celsius"))
OTHER = route("edge", "thermal", "other", schema=Schema.float("Celsius"))


@pytest.fixture(autouse=True)
def patient_flushes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine must not make a recorder give up its last export."""
    monkeypatch.setattr("meshfold_mesh.telemetry.recorder.FLUSH_S", WAIT_S)


@pytest.fixture
def sink(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A receiver, named as users name theirs."""
    with OtlpSink() as running:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", running.url)
        yield running


async def joined(mesh: LocalMesh, hub: Node, edge: Node, *routes: Any) -> None:
    for r in routes:
        owner, reader = (edge, hub) if r.addr.owner == "edge" else (hub, edge)
        await owner.bridge.share(r).ready(WAIT_S)
        await reader.bridge.read(r).ready(WAIT_S)


async def until_latest(node: Node, r: Any) -> Event[Any]:
    async with asyncio.timeout(WAIT_S):
        async for event in node.bridge.graph.stream(r):
            return event
    raise AssertionError("unreachable")


async def waited(sink: OtlpSink, *names: str, trace: str = "") -> dict[str, Seen]:
    """Spans by `SERVICE NAME`, once all named ones are there."""

    def found(spans: list[Seen]) -> dict[str, Seen] | None:
        by_name = {f"{span.service} {span.name}": span for span in spans if trace in ("", span.trace)}
        return by_name if set(names) <= set(by_name) else None

    result: dict[str, Seen] = await asyncio.to_thread(sink.wait, found, ", ".join(names))
    return result


async def test_one_trace_goes_from_the_edge_over_the_hub_and_back(mesh: LocalMesh, sink: OtlpSink) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await joined(mesh, hub, edge, RAW, MEAN)
        hub.bridge.graph.pipe(RAW).map(lambda value: value / 2).into(MEAN)
        event = edge.bridge.graph.publish(RAW, 870.0, correlation="batch-7")
        derived = await until_latest(edge, MEAN)
        spans = await waited(
            sink,
            "edge publish edge/thermal/raw",
            "edge send edge/thermal/raw",
            "nats forward edge/thermal/raw",
            "hub process edge/thermal/raw",
            "hub pipe hub/thermal/mean",
            "hub send hub/thermal/mean",
            "edge process hub/thermal/mean",
            trace=event.trace.hex(),
        )
    published = spans["edge publish edge/thermal/raw"]
    sent = spans["edge send edge/thermal/raw"]
    processed = spans["hub process edge/thermal/raw"]
    step = spans["hub pipe hub/thermal/mean"]
    assert derived.trace == event.trace
    assert published.parent == ""
    assert published.span == event_span(event.id).hex()
    assert sent.parent == published.span
    assert spans["nats forward edge/thermal/raw"].parent == sent.span
    assert processed.parent == published.span
    assert step.parent == processed.span
    assert spans["hub send hub/thermal/mean"].parent == step.span
    assert spans["edge process hub/thermal/mean"].parent == step.span
    assert [span.kind for span in (published, sent, processed, step)] == [
        "PRODUCER",
        "CLIENT",
        "CONSUMER",
        "INTERNAL",
    ]
    assert not any(span.links for span in spans.values())
    assert all(span.start <= span.end for span in spans.values())


async def test_spans_carry_the_attributes_of_their_event(mesh: LocalMesh, sink: OtlpSink) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await joined(mesh, hub, edge, RAW)
        event = edge.bridge.graph.publish(
            RAW, 1.0, correlation="batch-7", taints=("TIME_ESTIMATED",), time=10**9, key="a"
        )
        spans = await waited(sink, "edge publish edge/thermal/raw", "hub process edge/thermal/raw")
        subject = parts_of(hub).connection.subjects.route("d", RAW.addr)
    published = spans["edge publish edge/thermal/raw"]
    assert published.attributes == {
        "meshfold.event.id": event.id,
        "meshfold.event.time": "1970-01-01T00:00:01+00:00",
        "meshfold.node": "edge",
        "meshfold.route": "edge/thermal/raw",
        "meshfold.taints": ("TIME_ESTIMATED",),
        "messaging.system": "nats",
        "messaging.operation.name": "publish",
        "messaging.operation.type": "create",
        "messaging.destination.template": "edge/thermal/raw",
        "messaging.message.id": event.id,
        "messaging.message.body.size": 8,
        "messaging.message.conversation_id": "batch-7",
    }
    processed = spans["hub process edge/thermal/raw"].attributes
    assert processed["meshfold.principal"] == "edge"
    assert len(processed["meshfold.grant.id"]) == 64
    assert processed["meshfold.crypto.suite"] == "AES-256-GCM"
    assert processed["messaging.destination.name"] == subject
    resource = spans["hub process edge/thermal/raw"].resource
    assert resource["service.name"] == "hub"
    assert resource["service.namespace"] == mesh.name
    assert resource["service.instance.id"] == "hub"
    assert resource["meshfold.incarnation"] == hub.incarnation


async def test_inputs_of_two_traces_are_links_of_a_new_one(mesh: LocalMesh, sink: OtlpSink) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await joined(mesh, hub, edge, RAW, OTHER)
        edge.bridge.graph.publish(RAW, 1.0)
        edge.bridge.graph.publish(OTHER, 2.0)
        arrived = await until_latest(hub, RAW)
        two = await until_latest(hub, OTHER)
        both = hub.bridge.graph.publish(MEAN, 1.5, parents=(arrived, two))
        spans = await waited(
            sink,
            "hub process edge/thermal/raw",
            "hub process edge/thermal/other",
            "hub publish hub/thermal/mean",
        )
    derived = spans["hub publish hub/thermal/mean"]
    inputs = [spans["hub process edge/thermal/raw"], spans["hub process edge/thermal/other"]]
    assert derived.trace == both.trace.hex() not in {span.trace for span in inputs}
    assert derived.parent == ""
    assert derived.links == tuple((span.trace, span.span) for span in inputs)
    assert derived.attributes["meshfold.inputs"] == 2


async def test_a_refusal_is_a_span_with_an_error(mesh: LocalMesh, sink: OtlpSink) -> None:
    async with mesh.node("hub"), mesh.node("outsider", granted=False) as outsider:
        with pytest.raises(GrantDenied):
            outsider.bridge.read(RAW)
        spans = await waited(sink, "outsider deny META_READ")
    refused = spans["outsider deny META_READ"]
    assert refused.error == "grant_denied"
    assert refused.attributes == {
        "error.type": "grant_denied",
        "meshfold.route": "edge/thermal/raw",
        "meshfold.action": "META_READ",
        "meshfold.principal": "outsider",
    }


async def test_the_trace_of_an_event_can_be_asked_for_without_a_receiver(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    on = TelemetrySettings(on=True)
    hub = Node("hub", mesh.context, telemetry=on)  # type: ignore[arg-type] # a running mesh has one
    edge = Node("edge", mesh.context, telemetry=on)  # type: ignore[arg-type] # a running mesh has one
    async with hub, edge:
        await joined(mesh, hub, edge, RAW)
        event = edge.bridge.graph.publish(RAW, 1.0)
        await until_latest(hub, RAW)
        async with asyncio.timeout(WAIT_S):
            trace = NO_TRACE
            while not trace.spans:
                trace = await edge.admin.query(TRACE, TraceQuery(event=event.id), node="hub")
        by_trace = await edge.admin.query(TRACE, TraceQuery(trace=event.trace.hex()), node="edge")
        with pytest.raises(GrantDenied):
            async with mesh.node("outsider", granted=False) as outsider:
                await outsider.admin.query(TRACE, TraceQuery(event=event.id), node="hub")
    assert trace.trace_id == by_trace.trace_id == event.trace.hex()
    assert [(span.service, span.kind) for span in trace.spans] == [("hub", "CONSUMER")]
    assert trace.spans[0].parent == by_trace.spans[0].span_id


async def test_without_a_variable_nothing_is_sampled(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        assert not hub.bridge.graph.publish(MEAN, 1.0).sampled
        assert parts_of(hub).diagnostics.recorder.counters() == {
            "recorded": 0,
            "exported": 0,
            "failed": 0,
            "dropped": 0,
        }


def recorder(url: str, **options: Any) -> tuple[Graph, Recorder]:
    graph = Graph(name="rig")
    settings = TelemetrySettings(roots_per_s=None, spans_per_s=None).with_endpoint(url, "url")
    return graph, Recorder(graph, settings, node="rig", mesh="test", **options)


def test_closing_exports_what_is_there() -> None:
    with OtlpSink() as sink:
        graph, running = recorder(sink.url)
        running.start()
        for value in range(700):
            graph.publish(RAW, float(value))
        running.close()
        running.close()
        assert len(sink.spans) == 700
        assert running.counters() == {"recorded": 700, "exported": 700, "failed": 0, "dropped": 0}
        assert not graph.publish(RAW, 1.0).sampled


def test_the_variables_of_the_exporter_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20letmein")
    with OtlpSink() as sink:
        graph, running = recorder(sink.url)
        running.start()
        graph.publish(RAW, 1.0)
        running.close()
        assert len(sink.spans) == 1
        assert sink.headers["content-encoding"] == "gzip"
        assert sink.headers["authorization"] == "Bearer letmein"


def test_a_producer_that_samples_everything_costs_its_readers_a_bounded_number_of_spans() -> None:
    with OtlpSink() as sink:
        flood = Graph(name="edge")
        Tracing(flood).start()
        tap = flood.links.tap(RAW)
        for value in range(6000):
            flood.publish(RAW, float(value))
        settings = TelemetrySettings().with_endpoint(sink.url, "url")
        graph = Graph(name="rig", clock=Stopped())
        running = Recorder(graph, settings, node="rig", mesh="test")
        running.start()
        inlet = graph.links.inlet(RAW)
        while (batch := tap.drain()) is not None:
            inlet.push(batch.meta, batch.payload, producer=flood.producer, incarnation=flood.incarnation)
        running.close()
        assert running.counters() == {"recorded": 6000, "exported": 2000, "failed": 0, "dropped": 4000}


class Stopped:
    """A clock that stands."""

    def now(self) -> tuple[int, int]:
        return 1_000_000_000, 1_000_000_000


def test_spans_that_a_receiver_refuses_are_counted() -> None:
    with OtlpSink(status=400) as sink:
        graph, running = recorder(sink.url)
        running.start()
        graph.publish(RAW, 1.0)
        sink.wait_requests(1)
        running.close()
        assert running.counters() == {"recorded": 1, "exported": 0, "failed": 1, "dropped": 0}


class Stuck:
    """An exporter that waits for its shutdown."""

    has_receiver = True

    def __init__(self) -> None:
        self.released = threading.Event()
        self.entered = threading.Event()

    def export(self, spans: Sequence[Any]) -> bool:
        self.entered.set()
        self.released.wait(WAIT_S)
        return False

    def shutdown(self) -> None:
        self.released.set()


def test_a_stuck_exporter_costs_spans_and_not_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_mesh.telemetry.recorder.FLUSH_S", 0.05)
    stuck = Stuck()
    graph, running = recorder("http://127.0.0.1:9", exporter=lambda settings, warn: stuck)
    running.start()
    graph.publish(RAW, 0.0)
    assert stuck.entered.wait(WAIT_S)
    for value in range(9000):
        graph.publish(RAW, float(value))
    assert running.counters()["dropped"] == 9000 - 8192
    running.close()
    assert running.counters()["failed"] > 0


def test_refusals_above_the_limit_are_only_counted() -> None:
    with OtlpSink() as sink:
        _, running = recorder(sink.url, now_ns=lambda: 5)
        running.start()
        for _ in range(50):
            running.rejected("sig", RAW.text)
        running.close()
        assert {span.name for span in sink.spans} == {"reject frame"}
        assert len(sink.spans) == 20
        assert running.counters()["dropped"] == 30


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, {"on": False, "follows_provider": True}),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "https://c/x"}, {"on": True, "exporters": ("otlp",)}),
        ({"OTEL_TRACES_EXPORTER": "otlp, console"}, {"on": True, "exporters": ("otlp", "console")}),
        (
            {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c", "OTEL_SDK_DISABLED": "true"},
            {"on": False, "follows_provider": False},
        ),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c", "OTEL_TRACES_EXPORTER": "none"}, {"on": False}),
        ({"OTEL_TRACES_SAMPLER": "always_on"}, {"ratio": 1.0, "roots_per_s": None}),
        ({"OTEL_TRACES_SAMPLER": "parentbased_always_off"}, {"ratio": 0.0}),
        (
            {"OTEL_TRACES_SAMPLER": "parentbased_traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.25"},
            {"ratio": 0.25, "roots_per_s": None},
        ),
    ],
)
def test_the_standard_variables_are_the_settings(environ: dict[str, str], expected: dict[str, Any]) -> None:
    settings = TelemetrySettings.from_environ(environ)
    assert {name: getattr(settings, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("OTEL_TRACES_SAMPLER", "parentbased_jaeger_remote"),
        ("OTEL_TRACES_SAMPLER_ARG", "nan"),
        ("OTEL_TRACES_EXPORTER", "zipkin,otlp"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
        ("OTEL_BSP_SCHEDULE_DELAY", "250"),
    ],
)
def test_a_variable_that_cannot_be_used_is_a_warning_and_the_others_apply(
    sink: OtlpSink, monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.name=kiln, hall=x%20y")
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "traceidratio")
    monkeypatch.setenv("MESHFOLD_TRACE_KEYS", "true")
    monkeypatch.setenv(variable, value)
    graph = Graph(name="rig")
    running = Recorder(graph, TelemetrySettings.from_environ(os.environ), node="rig", mesh="test")
    running.start()
    graph.publish(RAW, 1.0, key="a")
    running.close()
    (warning,) = running.warnings
    (span,) = sink.spans
    assert variable in warning
    assert (span.service, span.resource["hall"], span.attributes["meshfold.key"]) == ("kiln", "x y", "a")


def test_an_option_that_is_not_a_url_is_named() -> None:
    with pytest.raises(ConfigError, match="--otlp"):
        TelemetrySettings().with_endpoint("nonsense", "--otlp")
