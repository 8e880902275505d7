"""Converts span records to OpenTelemetry spans, and exports them.

Records are converted directly to `ReadableSpan` objects, because their ids are given, and the SDK's tracer
costs ten times as much per span. They go to the span processors of the process's provider. Without one, the
SDK's exporters get them directly, because its batch processor drops spans without counting them.
"""

import contextlib
import importlib
import os
import socket
from collections.abc import Callable, Sequence
from functools import lru_cache
from importlib import metadata
from typing import Any, Final, Protocol

from meshfold_core.errors import ConfigError
from meshfold_core.extras import install_hint
from meshfold_core.kernel.active_span import TraceContext
from meshfold_core.kernel.tracing import SpanRecord
from meshfold_mesh.telemetry.partial_success import observe_rejections
from meshfold_mesh.telemetry.provider import sdk_tracer
from meshfold_mesh.telemetry.settings import TelemetrySettings, otlp_variable
from meshfold_mesh.telemetry.spans import SpanAttributes, Value, describe

__all__ = ("SdkExporter", "SpanExporter", "SpanFactory", "require_exporter")

_OTLP: Final = {"http/protobuf": "otlp_proto_http", "grpc": "otlp_proto_grpc"}


class SpanExporter(Protocol):
    """Exports spans. `export` is called by one thread and may block for seconds."""

    @property
    def has_receiver(self) -> bool:
        """Whether there is anything to export to."""
        ...

    def export(self, spans: Sequence[Any]) -> int:
        """Export spans. Return how many the receiver has accepted."""
        ...

    def shutdown(self) -> None:
        """Cancel a running export. May be called from another thread."""
        ...


class SdkExporter:
    """Exports to the endpoint of the settings, or else to the provider, or else as the variables say.

    :param warn: gets the reason for each setting that is ignored
    """

    def __init__(self, settings: TelemetrySettings, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._has_endpoint = settings.endpoint is not None
        self._exporters: list[Any] = []
        #: the spans that each receiver has rejected in the running export
        self._rejected: list[int] = []
        if self._has_endpoint:
            self._add(_OTLP["http/protobuf"], endpoint=settings.endpoint)
        elif sdk_tracer() is None:
            for name in settings.exporters:
                self._add(self._otlp_name() if name == "otlp" else name)
        if self._exporters and (
            unused := sorted(name for name in os.environ if name.startswith("OTEL_BSP_"))
        ):
            warn(f"the node batches its own spans, and ignores {', '.join(unused)}")

    def _otlp_name(self) -> str:
        protocol = otlp_variable(os.environ, "PROTOCOL")
        if protocol and protocol not in _OTLP:
            self._warn(f"OTEL_EXPORTER_OTLP_PROTOCOL={protocol!r} is not supported, so http/protobuf is used")
        return _OTLP.get(protocol, _OTLP["http/protobuf"])

    def _add(self, name: str, **options: object) -> None:
        points = metadata.entry_points(group="opentelemetry_traces_exporter")
        if name not in points.names:
            self._warn(
                f"the trace exporter {name!r} is not installed: install it, or set OTEL_TRACES_EXPORTER"
            )
            return
        try:
            exporter = points[name].load()(**options)
            observe_rejections(exporter, self._rejected.append)
            self._exporters.append(exporter)
        except Exception as error:  # noqa: BLE001 - a plugin can raise anything, and must not stop the node
            self._warn(f"cannot create the trace exporter {name!r}: {error}; check its OTEL_* variables")

    @property
    def has_receiver(self) -> bool:
        """See `SpanExporter.has_receiver`."""
        return bool(self._exporters) or (not self._has_endpoint and sdk_tracer() is not None)

    def export(self, spans: Sequence[Any]) -> int:
        """See `SpanExporter.export`."""
        from opentelemetry.sdk.trace.export import SpanExportResult

        # An application may set its provider after the node has started.
        if not self._has_endpoint and (tracer := sdk_tracer()) is not None:
            for span in spans:
                tracer.span_processor.on_end(span)
            return len(spans)
        self._rejected.clear()
        if {exporter.export(spans) for exporter in self._exporters} != {SpanExportResult.SUCCESS}:
            return 0
        return max(0, len(spans) - max([0, *self._rejected]))

    def shutdown(self) -> None:
        """See `SpanExporter.shutdown`. The provider belongs to the application, and keeps running."""
        for exporter in self._exporters:
            exporter.shutdown()


def _missing(error: ImportError) -> ConfigError:
    return ConfigError(
        f"traces need OpenTelemetry, which is not installed: {error}", fix=install_hint("otel"), item="OTEL"
    )


def require_exporter() -> None:
    """Check that OpenTelemetry can be imported.

    :raises ConfigError: if OpenTelemetry is not installed
    """
    for module in ("opentelemetry.sdk", "opentelemetry.exporter.otlp.proto.http"):
        try:
            importlib.import_module(module)
        except ImportError as error:
            raise _missing(error) from error


def _host_address() -> str:
    """Return an IPv4 address of this host, without a DNS query, which could block."""
    import psutil

    with contextlib.suppress(OSError):
        for addresses in psutil.net_if_addrs().values():
            for entry in addresses:
                if entry.family == socket.AF_INET and not entry.address.startswith("127."):
                    return entry.address
    return "127.0.0.1"


class SpanFactory:
    """Converts records of a node to `ReadableSpan` objects.

    Their resource is that of the process's provider. Without one, the variables override these defaults:

    :param node: `service.instance.id`, and `service.name` unless the settings have one
    :param namespace: `service.namespace`, the name of the mesh
    :param incarnation: `meshfold.incarnation`
    :raises ConfigError: if OpenTelemetry is not installed
    """

    def __init__(
        self,
        settings: TelemetrySettings,
        extra: SpanAttributes,
        *,
        node: str,
        namespace: str,
        incarnation: str,
    ) -> None:
        try:
            from opentelemetry.sdk.resources import OTELResourceDetector, Resource
            from opentelemetry.sdk.util.instrumentation import InstrumentationScope
        except ImportError as error:
            raise _missing(error) from error
        self._extra = extra
        self._namespace = namespace
        attributes: dict[str, Value] = {
            "service.namespace": namespace,
            "service.instance.id": node,
            "meshfold.incarnation": incarnation,
            "host.name": socket.gethostname(),
            # Without this tag, Jaeger suspects clock skew even between the spans of one host.
            "ip": _host_address(),
            "service.name": settings.service or node,
        }
        self._resource = Resource.create(attributes).merge(OTELResourceDetector().detect())
        self._scope = InstrumentationScope("meshfold")

    def spans(self, records: Sequence[SpanRecord]) -> list[Any]:
        """Return a span for each record."""
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import ReadableSpan
        from opentelemetry.trace import Link, SpanKind, Status, StatusCode

        tracer = sdk_tracer()
        resource = self._resource if tracer is None else tracer.resource

        def context(trace: bytes, span: bytes, state: str | None = None, *, remote: bool) -> Any:
            return TraceContext(trace, span, state=state).span_context(is_remote=remote)

        @lru_cache
        def of_server(name: str) -> Resource:
            return Resource(
                {"service.namespace": self._namespace, "service.name": "nats", "service.instance.id": name}
            )

        def build(record: SpanRecord) -> ReadableSpan:
            seen = describe(record, self._extra)
            remote = record.kind == "process"
            return ReadableSpan(
                seen.name,
                context=context(record.trace, record.span, record.state, remote=False),
                parent=None if record.parent is None else context(record.trace, record.parent, remote=remote),
                resource=resource if seen.server is None else of_server(seen.server),
                attributes=seen.attributes,
                links=[Link(context(trace, span, remote=False)) for trace, span in record.links],
                kind=SpanKind[seen.kind],
                status=Status(StatusCode.ERROR, seen.error) if seen.error else Status(),
                start_time=record.start,
                # Jaeger warns about a span without a duration.
                end_time=max(record.end, record.start + 1),
                instrumentation_scope=self._scope,
            )

        return [build(record) for record in records]
