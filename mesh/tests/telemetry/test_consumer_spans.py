"""The spans of consumers, as the tracer provider of an application gets them."""

import time
from collections.abc import Iterator, Sequence
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.core import ManualClock
from meshfold.testing import SimulatedMesh
from meshfold_core.kernel.active_span import active_span
from meshfold_mesh.telemetry import Recorder, TelemetrySettings

pytestmark = pytest.mark.slow

CARDS = mf.route("edge/sales/cards", str, retention="1d")
COPIES = mf.route("office/sales/copies", str, retention="1d")
NUMBERS = mf.route("office/sales/numbers", int, retention="1d")
SECRET = "card-4111"


class Spans(InMemorySpanExporter):
    def named(self, prefix: str, event: mf.Event[Any] | None = None) -> list[Any]:
        spans: Sequence[Any] = self.get_finished_spans()
        own = (span for span in spans if event is None or span.context.trace_id.to_bytes(16) == event.trace)
        return [span for span in own if span.name.startswith(prefix)]

    def check(self) -> None:
        """Ids are unique, every reference has a span, there is one resource, and no span has the value."""
        spans = self.named("")
        ids = {(span.context.trace_id, span.context.span_id) for span in spans}
        assert len(ids) == len(spans)
        for span in spans:
            causes = filter(None, [span.parent, *(link.context for link in span.links)])
            assert {(cause.trace_id, cause.span_id) for cause in causes} <= ids, span.name
            assert span.resource is spans[0].resource or span.name.startswith("forward")
            assert SECRET not in span.to_json()


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[Spans]:
    exporter = Spans()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    yield exporter
    exporter.check()


def seconds(span: Any) -> float:
    return float(span.end_time - span.start_time) / 1e9


def parse(text: str) -> int:
    trace.get_tracer("shop").start_span("lookup").end()
    return int(text)


class Parse(Actor):
    text = In(str)
    out = Out(int)

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=parse(tick[self.text]))


class Table:
    async def open(self, setup: object) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        for event in events:
            parse(event.value)

    async def close(self) -> None:
        pass


def consume(node: mf.Node, kind: str, cards: mf.Route[str] = CARDS) -> None:
    retry = mf.Retry(2)

    def build(graph: mf.Graph) -> None:
        # A rollback gives the id of this result to another event.
        graph.pipe(cards).into(COPIES)
        if kind == "map":
            graph.pipe(COPIES).map(parse).into(NUMBERS)
            return
        net = Network(graph, "cards")
        net.add("parse", Parse, run="thread" if kind == "thread" else "inline")
        net.start()
        graph.connect(cards, net.route("parse.text"))
        graph.connect(net.route("parse.out"), NUMBERS)

    async def handle(text: str) -> None:
        await node.publish(NUMBERS, parse(text))

    if kind == "handler":
        node.on(cards, name="cards", retry=retry)(handle)
    elif kind == "sink":
        node.sink("cards", Table(), of=cards, retry=retry)
    else:
        node.pipeline("cards", retry=retry)(build)


@pytest.mark.soak_variants
@pytest.mark.parametrize("kind", ["map", "inline", "thread", "handler", "sink"])
async def test_each_attempt_is_a_span_and_a_dead_letter_is_marked(
    simulated_mesh: SimulatedMesh, spans: Spans, kind: str
) -> None:
    simulated_mesh.allow_failures(SECRET)
    edge, office = await simulated_mesh.start("edge", "office")
    consume(office, kind)
    office.on(NUMBERS, name="numbers")(lambda number: None)
    office.pipe(CARDS).map(len).into(mf.route("office/sales/lengths", int, retention="1d"), name="lengths")
    bad = await edge.publish(CARDS, SECRET, key=SECRET, device="till-7")
    await simulated_mesh.until(lambda: spans.named("dead letter"))
    with trace.get_tracer("shop").start_as_current_span("request"):
        request = active_span()
        assert request is not None
        restore = request._replace(state="shop=1").activate()
        good = await edge.publish(CARDS, "7")
        restore()
    await simulated_mesh.advance(5)

    by_id = {span.context.span_id: span for span in spans.named("")}
    attempts = [by_id[span.parent.span_id] for span in spans.named("lookup", bad)]
    assert [span.status.description for span in attempts] == ["ValueError"] * 3
    (letter,) = spans.named("dead letter", bad)
    assert (letter.attributes["meshfold.dead_letter"], letter.attributes["meshfold.attempt"]) == (True, 3)
    for span in (letter, *attempts):
        assert span.attributes["meshfold.device"] == "till-7"
        assert span.attributes["messaging.consumer.group.name"] == "cards"
    assert len(spans.named("wait store edge", bad)) == 2
    assert all(span.status.is_ok for span in spans.named("", good))
    assert [span.context.trace_state.to_header() for span in spans.named("lookup", good)] == ["shop=1"]


@pytest.mark.parametrize("kind", ["map", "handler"])
async def test_a_trace_shows_how_long_each_event_has_waited_in_the_outbox_and_the_store(
    simulated_mesh: SimulatedMesh, spans: Spans, kind: str
) -> None:
    edge, office = await simulated_mesh.start("edge", "office")
    early = []
    for _ in range(8):
        early.append(await edge.publish(CARDS, "1", until="broker"))
        await simulated_mesh.advance(2)
    with simulated_mesh.disconnect("edge"):
        late = await edge.publish(CARDS, "2", time=1)
        await simulated_mesh.advance(30)
    await simulated_mesh.advance(30)
    consume(office, kind)
    await simulated_mesh.advance(5)
    for event in (*early, late):
        outbox, store = spans.named("wait", event)
        assert (outbox.name, store.name) == (f"wait outbox {CARDS.text}", f"wait store {CARDS.text}")
        assert seconds(outbox) >= 30 if event is late else seconds(outbox) < 1
        assert outbox.start_time == pytest.approx(spans.named("publish edge", event)[0].start_time, abs=5e8)
        assert store.end_time == pytest.approx(spans.named("lookup", event)[0].start_time, abs=5e8)
    assert not spans.named("send edge")


async def test_a_trace_shows_the_wait_on_a_link(simulated_mesh: SimulatedMesh, spans: Spans) -> None:
    ship = await simulated_mesh.add_site("ship")
    await simulated_mesh.link(ship, back=["edge/>"])
    edge = await ship.start("edge")
    consume(await simulated_mesh.start("office"), "handler", CARDS.at_site("ship"))
    with simulated_mesh.disconnect("relay"):
        event = await edge.publish(CARDS, "1")
        await simulated_mesh.advance(20)
    await simulated_mesh.until(lambda: spans.named("publish office", event))
    (link,) = spans.named("wait link", event)
    assert seconds(link) >= 20


async def test_appends_continue_a_trace_up_to_the_rate_limit(
    simulated_mesh: SimulatedMesh, spans: Spans
) -> None:
    edge = await simulated_mesh.start("edge")
    with trace.get_tracer("shop").start_as_current_span("request"):
        events = [event for _ in range(5) for event in await edge.bridge.append(CARDS, [("1", {})] * 100)]
    assert sum(event.sampled for event in events) in (100, 200)


@pytest.fixture
def graph(spans: Spans) -> Iterator[tuple[mf.Graph, Recorder]]:
    """A recorded graph whose clock stands still, as that of a task does during a step."""
    with mf.Graph(clock=ManualClock()) as own:
        recorder = Recorder(own, TelemetrySettings.from_environ({}), node="rig", mesh="test")
        recorder.start()
        yield own, recorder
        recorder.close()


def test_spans_cover_the_time_of_a_function_and_name_a_failed_expression(
    graph: tuple[mf.Graph, Recorder], spans: Spans
) -> None:
    own, recorder = graph
    times: list[int] = []

    def note(text: str) -> bool:
        times.append(time.time_ns())
        return True

    own.pipe(CARDS).filter(note).map(mf.value * 2 - 1).into(NUMBERS)
    own.publish(CARDS, SECRET)
    recorder.close()
    (function,), (published,) = spans.named("filter"), spans.named("publish")
    assert published.start_time < function.start_time <= times[0] <= function.end_time < published.end_time
    assert [span.status.description for span in spans.named("map")] == ["stage_failed"]


class Introspect(Actor):
    text = In(str)
    out = Out(str)

    def run(self, tick: Tick[None]) -> None:
        if tick[self.text] == SECRET:
            tick.fail(SECRET)
        else:
            tick.done(out=span.span.hex() if (span := active_span()) else "")


@pytest.mark.soak_variants
@pytest.mark.parametrize("run", ["inline", "loop", "process"])
def test_a_sampled_tick_runs_in_its_span(graph: tuple[mf.Graph, Recorder], spans: Spans, run: Any) -> None:
    own, _ = graph
    seen: list[str] = []
    net = Network(own, "cards")
    net.add("look", Introspect, run=run)
    net.start()
    own.observe(net.route("look.out"), lambda event: seen.append(event.value))
    for text in ("", "", "sampled", "", SECRET, ""):
        own.publish(
            net.route("look.text"), text, traceparent=None if text else f"00-{'ab' * 16}-{'cd' * 8}-00"
        )
    net.drain()
    net.close()
    done, failed = spans.named("tick")
    assert seen == ["", "", f"{done.context.span_id:016x}", "", ""]
    assert (done.status.is_ok, failed.status.description) == (True, "Failed")
