"""Counts the spans that an OTLP receiver rejects in a successful response ("Partial Success" of OTLP).

The exporters of the SDK discard that response, and have no hook for it. So this wraps their private clients,
and counts nothing for an exporter that has other ones.
"""

import contextlib
from collections.abc import Callable
from typing import Any

__all__ = ("observe_rejections",)


def observe_rejections(exporter: Any, on_rejected: Callable[[int], object]) -> None:
    """Call a function with the number of spans that each response to an exporter rejects."""
    with contextlib.suppress(AttributeError):
        _observe_http(exporter._client._transport, on_rejected)
    with contextlib.suppress(AttributeError):
        make_stub = exporter._stub
        # It creates another stub after a lost connection.
        exporter._stub = lambda channel: _observe_grpc(make_stub(channel), on_rejected)
        _observe_grpc(exporter._client, on_rejected)


def _observe_http(transport: Any, on_rejected: Callable[[int], object]) -> None:
    send = transport.request

    def request(*arguments: Any, **options: Any) -> Any:
        from google.protobuf.message import DecodeError
        from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

        result = send(*arguments, **options)
        if result.status_code == 200:
            with contextlib.suppress(DecodeError):
                on_rejected(
                    ExportTraceServiceResponse.FromString(result.content()).partial_success.rejected_spans
                )
        return result

    object.__setattr__(transport, "request", request)


def _observe_grpc(stub: Any, on_rejected: Callable[[int], object]) -> Any:
    send = stub.Export

    def export(*arguments: Any, **options: Any) -> Any:
        response = send(*arguments, **options)
        on_rejected(response.partial_success.rejected_spans)
        return response

    stub.Export = export
    return stub
