"""A request, its call, a handler and its retry are one trace."""

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import until
from meshfold.mesh import LocalMesh
from meshfold_mesh.telemetry import TelemetrySettings

pytestmark = pytest.mark.slow

ORDERS = mf.route("shop/sales/orders", int, retention="1d")
QUOTE = mf.call("office/sales/quote", int, int)


async def place_an_order(mesh: LocalMesh, tracer: trace.Tracer, settings: TelemetrySettings) -> list[str]:
    """Return the kinds of the spans that `office` has recorded in the trace of the request."""
    assert mesh.context is not None
    office = mf.Node("office", mesh.context, telemetry=settings)
    attempts: list[int] = []

    @office.serve(QUOTE)
    async def price(count: int) -> int:
        return 10 * count

    @office.on(ORDERS)
    def save(count: int) -> None:
        with tracer.start_as_current_span("insert"):
            attempts.append(count)
        if len(attempts) == 1:
            raise ConnectionError("the database is down")

    async with mesh.node("hub"), mesh.node("shop") as shop, office:
        with tracer.start_as_current_span("POST /orders") as request:
            await shop.publish(ORDERS, await shop.call(QUOTE, 1))
        await until(lambda: save.counters["handled"])
        trace_id = request.get_span_context().trace_id.to_bytes(16)
        return [span.kind for span in parts_of(office).diagnostics.recorder.kept() if span.trace == trace_id]


@pytest.mark.parametrize("recorder", ["application", "node"])
async def test_a_request_its_call_a_handler_and_its_retry_are_one_trace(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, recorder: str
) -> None:
    request.getfixturevalue("simulated_mesh").allow_failures("the database is down")
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider if recorder == "application" else None)
    settings = TelemetrySettings(on=recorder == "node")
    kinds = await place_an_order(mesh, provider.get_tracer("shop"), settings)
    spans = exporter.get_finished_spans()
    assert len({span.context.trace_id for span in spans}) == 1
    if recorder == "node":
        assert kinds == ["serve", "wait", "wait", "handle", "handle"]
        return
    names = {span.context.span_id: span.name for span in spans}
    assert [
        (span.name, span.parent and names.get(span.parent.span_id), span.status.is_ok)
        for span in spans
        if not span.name.startswith("publish")
    ] == [
        ("serve office/sales/quote", "call office/sales/quote", True),
        ("call office/sales/quote", "POST /orders", True),
        ("POST /orders", None, True),
        ("insert", "handle shop/sales/orders", True),
        ("handle shop/sales/orders", "publish shop/sales/orders", False),
        ("insert", "handle shop/sales/orders", True),
        ("handle shop/sales/orders", "publish shop/sales/orders", True),
    ]
