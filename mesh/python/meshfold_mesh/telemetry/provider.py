"""Finds the tracer provider of the application. OpenTelemetry is used only if the process has imported it."""

import re
from functools import lru_cache
from typing import Any

from meshfold_core.kernel.active_span import has_opentelemetry

__all__ = ("application_tracer", "root_ratio", "sdk_tracer")


def application_tracer() -> Any | None:
    """Return a tracer of the process's provider, or None if it has none."""
    if not has_opentelemetry():
        return None
    from opentelemetry import trace

    provider = trace.get_tracer_provider()
    is_unset = isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider)
    return None if is_unset else _tracer_of(provider)


@lru_cache(1)
def _tracer_of(provider: Any) -> Any:
    return provider.get_tracer("meshfold")


def sdk_tracer() -> Any | None:
    """Return that tracer if it is one of the SDK, which has a resource, a sampler and span processors."""
    tracer = application_tracer()
    return tracer if hasattr(tracer, "span_processor") else None


def root_ratio(tracer: Any) -> float:
    """Return the share of new traces that a tracer of the SDK samples, or 1 if that is unknown."""
    description: str = tracer.sampler.get_description().removeprefix("ParentBased{root:")
    if match := re.match(r"TraceIdRatioBased\{([-0-9.e]+)\}", description):
        return float(match[1])
    return 0.0 if description.startswith("AlwaysOff") else 1.0
