"""The tracing settings, from the standard `OTEL_*` variables.

Tracing is enabled if an endpoint is set. The exporter reads further variables itself (headers, timeout,
compression, certificates).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Self
from urllib.parse import unquote, urlsplit

from meshfold_core.errors import ConfigError

__all__ = ("ROOTS_PER_S", "SPANS_PER_S", "TelemetrySettings")

#: The maximum traces started per second if `OTEL_TRACES_SAMPLER` is not set.
ROOTS_PER_S: Final = 100
#: Maximum number of spans of a node in a second. Exporting a span costs as much as sending many events.
SPANS_PER_S: Final = 2000
#: How often records are read from the ring buffer if `OTEL_BSP_SCHEDULE_DELAY` is not set.
INTERVAL_S: Final = 0.1
BATCH_SPANS: Final = 512
ATTRIBUTES_MAX: Final = 128
HTTP: Final = "http/protobuf"
GRPC: Final = "grpc"

_ENDPOINTS: Final = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
_PROTOCOLS: Final = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
_SAMPLERS: Final = ("always_on", "always_off", "traceidratio")


@dataclass(frozen=True)
class TelemetrySettings:
    """Settings of traces: whether to record them, how many, and where to export them."""

    #: whether to record traces
    on: bool = False
    #: URL to which spans are posted; None: they are only kept for the `trace` query
    endpoint: str | None = None
    #: `http/protobuf` or `grpc`
    protocol: str = HTTP
    #: sampling ratio of the traces that begin here, 0 to 1
    ratio: float = 1.0
    #: the maximum traces started here per second; None means no limit
    roots_per_s: int | None = ROOTS_PER_S
    #: the maximum spans per second, including those of traces that started elsewhere
    spans_per_s: int | None = SPANS_PER_S
    #: `service.name`; None: the node's name
    service: str | None = None
    #: additional resource attributes
    resource: Mapping[str, str] = field(default_factory=dict[str, str])
    interval_s: float = INTERVAL_S
    batch_spans: int = BATCH_SPANS

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> Self:
        """Read the settings from environment variables.

        :raises ConfigError: for an invalid variable
        """
        ratio, roots_per_s = _sampler(environ)
        chosen = environ.get("OTEL_TRACES_EXPORTER", "otlp").strip() or "otlp"
        if chosen not in ("otlp", "mesh", "none"):
            raise _refused("OTEL_TRACES_EXPORTER", chosen, "otlp, mesh or none")
        disabled = environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true" or chosen == "none"
        endpoint = None if disabled or chosen == "mesh" else _endpoint(environ)
        delay_ms = _number(environ, "OTEL_BSP_SCHEDULE_DELAY", INTERVAL_S * 1000, 1, 60_000)
        return cls(
            on=endpoint is not None or (chosen == "mesh" and not disabled),
            endpoint=endpoint,
            protocol=_protocol(environ) if endpoint else HTTP,
            ratio=ratio,
            roots_per_s=roots_per_s,
            service=environ.get("OTEL_SERVICE_NAME") or None,
            resource=_resource(environ.get("OTEL_RESOURCE_ATTRIBUTES", "")),
            interval_s=delay_ms / 1000,
            batch_spans=int(_number(environ, "OTEL_BSP_MAX_EXPORT_BATCH_SIZE", BATCH_SPANS, 1, 8192)),
        )

    def with_endpoint(self, base: str, option: str) -> Self:
        """Return a copy that exports to the OTLP/HTTP receiver at `base`, such as http://127.0.0.1:4318.

        :param option: where the URL was given, for the error
        :raises ConfigError: if it is not a URL
        """
        return replace(self, on=True, protocol=HTTP, endpoint=_url(base, option).rstrip("/") + "/v1/traces")


def _refused(variable: str, value: str, allowed: str) -> ConfigError:
    return ConfigError(f"{variable}={value!r} cannot be used", fix=f"write {allowed}", item=variable)


def _url(value: str, name: str) -> str:
    try:
        parts = urlsplit(value)
        usable = parts.scheme in ("http", "https") and bool(parts.hostname) and (parts.port or 1) > 0
    except ValueError:
        usable = False
    else:
        usable = usable and not (parts.username or parts.password)
    if not usable:
        raise _refused(name, value, "the URL of an OTLP/HTTP receiver, such as http://127.0.0.1:4318")
    return value


def _endpoint(environ: Mapping[str, str]) -> str | None:
    traces, base = (environ.get(name, "").strip() for name in _ENDPOINTS)
    if not traces and not base:
        return None
    path = "" if _protocol(environ) == GRPC else "/v1/traces"
    return _url(traces, _ENDPOINTS[0]) if traces else _url(base, _ENDPOINTS[1]).rstrip("/") + path


def _protocol(environ: Mapping[str, str]) -> str:
    for name in _PROTOCOLS:
        if protocol := environ.get(name, "").strip():
            if protocol not in (HTTP, GRPC):
                raise _refused(name, protocol, f"{HTTP} (usually port 4318) or {GRPC} (usually port 4317)")
            return protocol
    return HTTP


def _sampler(environ: Mapping[str, str]) -> tuple[float, int | None]:
    """Return the sampling ratio, and the maximum number of traces started per second.

    Every sampler is parent-based: all nodes follow the decision that was made where the trace started.
    """
    variable = "OTEL_TRACES_SAMPLER"
    name = environ.get(variable, "").strip()
    if not name:
        return 1.0, ROOTS_PER_S
    plain = name.removeprefix("parentbased_")
    if plain not in _SAMPLERS:
        raise _refused(
            variable, name, "one of " + ", ".join(f"[parentbased_]{sampler}" for sampler in _SAMPLERS)
        )
    if plain == "traceidratio":
        return _number(environ, "OTEL_TRACES_SAMPLER_ARG", 1.0, 0, 1), None
    return (1.0 if plain == "always_on" else 0.0), None


def _number(environ: Mapping[str, str], variable: str, default: float, low: float, high: float) -> float:
    text = environ.get(variable, "").strip()
    if not text:
        return default
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not low <= value <= high:
        raise _refused(variable, text, f"a number from {low:g} to {high:g}")
    return value


def _resource(text: str) -> dict[str, str]:
    """Parse `key=value,key=value`. Values are percent-encoded."""
    attributes: dict[str, str] = {}
    for pair in filter(None, (part.strip() for part in text.split(","))):
        key, equals, value = pair.partition("=")
        if not equals or not key.strip():
            raise _refused("OTEL_RESOURCE_ATTRIBUTES", pair, "key=value pairs joined by commas")
        attributes[key.strip()] = unquote(value.strip())
    if len(attributes) > ATTRIBUTES_MAX:
        raise _refused(
            "OTEL_RESOURCE_ATTRIBUTES", f"{len(attributes)} attributes", f"at most {ATTRIBUTES_MAX}"
        )
    return attributes
