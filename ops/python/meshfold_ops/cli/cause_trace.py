"""Exports a tree of causes as a new trace, in which the children of a span are the causes of its event.

These spans measure no work. They have their own service, so that they distort neither the latencies of the
nodes nor the graph of their dependencies.
"""

import os
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

from meshfold_core.errors import MeshError
from meshfold_core.kernel.active_span import TraceContext
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_mesh.telemetry.otlp import SdkExporter, require_exporter
from meshfold_mesh.telemetry.spans import Value, iso_time
from meshfold_ops.cli.cause_remarks import omission

__all__ = ("cause_spans", "export_causes", "export_settings")

SERVICE: Final = "meshfold why"
#: The characters of a value in the name of a span.
NAME_VALUE_MAX: Final = 40


def export_settings(otlp: str | None) -> TelemetrySettings:
    """Return settings that export to the URL `otlp`, or else as the `OTEL_EXPORTER_OTLP_*` variables say.

    :raises ConfigError: if it is not a URL, or OpenTelemetry is not installed
    """
    require_exporter()
    settings = replace(TelemetrySettings.from_environ(os.environ), exporters=("otlp",))
    return settings if otlp is None else settings.with_endpoint(otlp, "--otlp")


def export_causes(
    tree: Cause, settings: TelemetrySettings, warn: Callable[[str], object], *, values: bool
) -> str:
    """Export a tree, and return the id of the new trace.

    :raises MeshError: if the receiver has not accepted the trace
    """
    trace = os.urandom(16)
    spans = cause_spans(tree, trace, keys=values or settings.keys, values=values)
    exporter = SdkExporter(settings, warn)
    try:
        is_accepted = exporter.export(spans)
    except OSError as error:
        warn(str(error))
        is_accepted = False
    finally:
        exporter.shutdown()
    if not is_accepted:
        raise MeshError(
            f"{settings.endpoint or 'the OTLP receiver'} did not accept the trace",
            fix="pass the URL of a running receiver, as in --otlp http://127.0.0.1:4318,"
            " or check the OTEL_EXPORTER_OTLP_* variables",
        )
    return trace.hex()


def cause_spans(tree: Cause, trace: bytes, *, keys: bool, values: bool) -> list[Any]:
    """Return a span for each event, the root last. It covers the event times of the event and its causes."""
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope

    resource = Resource.create({"service.name": SERVICE})
    scope = InstrumentationScope("meshfold")

    def build(cause: Cause, parent: Any, effect_ns: int) -> Iterator[Any]:
        # An event can occur several times in a tree, so its id cannot be that of the span.
        context = TraceContext(trace, os.urandom(8)).span_context(is_remote=False)
        # OTLP has no times before 1970, and Jaeger's pages omit a span that starts at 0 microseconds.
        own_ns = effect_ns if cause.time is None else max(cause.time // 1000, 1) * 1000
        below = [span for child in cause.causes for span in build(child, context, own_ns)]
        yield from below
        yield ReadableSpan(
            _name(cause, values=values),
            context=context,
            parent=parent,
            resource=resource,
            attributes=_attributes(cause, keys=keys, values=values),
            start_time=min([own_ns, *(span.start_time for span in below)]),
            # Jaeger warns about a span without a duration, and stores microseconds.
            end_time=max([own_ns + 1000, *(span.end_time for span in below)]),
            instrumentation_scope=scope,
        )

    return list(build(tree, None, time.time_ns()))


def _name(cause: Cause, *, values: bool) -> str:
    """A timeline shows only names, so they have what a reader compares between the causes."""
    name = cause.route or "an event"
    if values and cause.value is not None:
        name += f" = {cause.value[:NAME_VALUE_MAX]}{'...' if len(cause.value) > NAME_VALUE_MAX else ''}"
    if not cause.direct:
        name += " (start of the chain)"
    if omission(cause):
        name += " (truncated)" if cause.truncated else " (causes unknown)"
    return name


def _attributes(cause: Cause, *, keys: bool, values: bool) -> dict[str, Value]:
    attributes: dict[str, Value | None] = {
        "meshfold.event.id": cause.event,
        "meshfold.event.time": None if cause.time is None else iso_time(cause.time),
        # A link would name a missing span if the event was not sampled.
        "meshfold.event.trace_id": cause.trace,
        "meshfold.route": cause.route,
        "meshfold.node": cause.node or None,
        "meshfold.task": cause.task,
        "meshfold.operator": cause.operator,
        "meshfold.device": cause.device,
        "meshfold.key": cause.key if keys else None,
        "meshfold.value": cause.value if values else None,
        "meshfold.taints": tuple(cause.taints) or None,
        "meshfold.inputs": cause.parents or None,
        "meshfold.reported_by": cause.reported_by,
        "meshfold.omitted": omission(cause),
    }
    return {name: value for name, value in attributes.items() if value is not None}
