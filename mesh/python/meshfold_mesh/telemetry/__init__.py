"""The telemetry of a node: spans of sampled events over OTLP, and metrics and health checks over HTTP."""

from meshfold_mesh.telemetry.otlp import require_exporter
from meshfold_mesh.telemetry.recorder import Recorder
from meshfold_mesh.telemetry.settings import TelemetrySettings
from meshfold_mesh.telemetry.spans import SpanAttributes
from meshfold_mesh.telemetry.traces import find_trace, spans_of

__all__ = (
    "Recorder",
    "SpanAttributes",
    "TelemetrySettings",
    "find_trace",
    "require_exporter",
    "spans_of",
)
