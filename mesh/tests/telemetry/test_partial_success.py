"""Spans that a receiver rejects in a successful response are not counted as exported."""

import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.trace import SpanContext

from meshfold_mesh.telemetry.otlp import SdkExporter
from meshfold_mesh.telemetry.settings import TelemetrySettings

pytestmark = pytest.mark.slow

RESPONSE = trace_service_pb2.ExportTraceServiceResponse(partial_success={"rejected_spans": 2})


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(200)
        self.send_header("Content-Length", str(RESPONSE.ByteSize()))
        self.end_headers()
        self.wfile.write(RESPONSE.SerializeToString())


class Service(trace_service_pb2_grpc.TraceServiceServicer):
    def Export(self, request: Any, context: Any) -> Any:
        return RESPONSE


def accepted_of_five(monkeypatch: pytest.MonkeyPatch, protocol: str, port: int) -> int:
    monkeypatch.setattr("meshfold_mesh.telemetry.otlp.sdk_tracer", lambda: None)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{port}")
    exporter = SdkExporter(TelemetrySettings(exporters=("otlp",)), pytest.fail)
    try:
        return exporter.export([ReadableSpan("work", SpanContext(1, 1, False), start_time=1, end_time=2)] * 5)
    finally:
        exporter.shutdown()


def test_over_http(monkeypatch: pytest.MonkeyPatch) -> None:
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        assert accepted_of_five(monkeypatch, "http/protobuf", server.server_port) == 3


def test_over_grpc(monkeypatch: pytest.MonkeyPatch) -> None:
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(Service(), server)  # type: ignore[no-untyped-call] # it is generated
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            assert accepted_of_five(monkeypatch, "grpc", port) == 3
        finally:
            server.stop(None).wait()
