"""`why --export` sends the causes of an event to an OTLP receiver."""

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from msgspec import structs
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

import meshfold as mf
from mesh.tests.support.linked_total import SPAN_NAMES, total_and_reading
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.lineage import PAGE_CAUSES, unknown_event
from meshfold_ops.cli.cause_trace import cause_spans

pytestmark = pytest.mark.slow

CARDS = mf.route("till/sales/cards", str, retention="1d")
ALARMS = mf.route("till/sales/alarm", bool, retention="1d")


@pytest.fixture
def receiver() -> Iterator[tuple[str, list[Any]]]:
    """The URL of a receiver, and the spans of its last request."""
    spans: list[Any] = []

    class Receive(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            spans[:] = ExportTraceServiceRequest.FromString(body).resource_spans[0].scope_spans[0].spans
            self.send_response(200 if self.path == "/v1/traces" else 404)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receive) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}", spans
        server.shutdown()
        thread.join()


async def test_an_unsampled_event_of_an_offline_producer_is_exported_with_values_only_on_request(
    simulated_mesh: SimulatedMesh, receiver: tuple[str, list[Any]]
) -> None:
    url, spans = receiver
    till = await simulated_mesh.start("till")
    cards = [await till.publish(CARDS, "secret-value", key="secret-key") for _ in range(70)]
    alarm = await till.publish(ALARMS, True, parents=cards, until="broker")
    await simulated_mesh.stop(till)
    command = f"why {alarm.id} --otlp {url}"

    text = (await simulated_mesh.command(f"{command} --jaeger http://jaeger")).out
    *causes, root = spans
    assert f"http://jaeger/trace/{root.trace_id.hex()}" in text and root.trace_id != alarm.trace
    assert [span.parent_span_id for span in causes] == [root.span_id] * PAGE_CAUSES
    assert root.name == "till/sales/alarm (truncated)" and "followed 64 of 70 causes" in str(root)
    assert "secret" not in str(spans)

    await simulated_mesh.command(f"{command} --values --offset 64")
    assert [span.name for span in spans[:-1]] == ['till/sales/cards = "secret-value"'] * 6
    assert "secret-key" in str(spans[0]) and cards[64].id in str(spans[0])

    for wrong, message in (
        (f"{command}/wrong", "did not accept"),
        (f"why {alarm.id} --values", "add --export"),
        (f"why --route {ALARMS.text} --export", "one event"),
        (f"why {'a' * 52} --otlp {url}", "nothing was exported"),
    ):
        result = await simulated_mesh.command(wrong, check=False)
        assert result.code and message in result.out + result.err and "exported as" not in result.out


def test_repeated_denied_and_very_old_causes_are_valid_spans() -> None:
    denied = structs.replace(unknown_event("a"), missing="denied")
    tree = structs.replace(unknown_event("b"), known=True, time=-5, causes=[denied, denied])
    spans = cause_spans(tree, b"1" * 16, keys=True, values=True)
    assert len({span.context.span_id for span in spans}) == 3
    assert all(0 < span.start_time < span.end_time for span in spans)
    assert dict(spans[0].attributes) == {
        "meshfold.event.id": "a",
        "meshfold.omitted": "causes unknown: reading its route is not granted",
    }


async def test_one_trace_leads_from_a_total_at_the_centre_to_a_reading_at_an_edge(
    simulated_mesh: SimulatedMesh, receiver: tuple[str, list[Any]]
) -> None:
    url, spans = receiver
    total, reading = await total_and_reading(simulated_mesh)
    await simulated_mesh.command(f"why {total} --otlp {url} --values")
    assert [span.name for span in spans] == SPAN_NAMES
    assert [span.parent_span_id for span in spans] == [spans[2].span_id] * 2 + [spans[3].span_id, b""]
    assert len({span.trace_id for span in spans}) == 1 and reading in str(spans[1])
