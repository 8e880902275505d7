"""The tracing settings: whether to record spans, and how the engine samples.

The SDK of OpenTelemetry reads all other `OTEL_*` variables. A setting that cannot be honoured is a warning.
"""

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, Self
from urllib.parse import urlsplit

from meshfold_core.errors import ConfigError

__all__ = ("ROOTS_PER_S", "SPANS_PER_S", "TelemetrySettings", "otlp_variable")

#: The traces started per second if `OTEL_TRACES_SAMPLER` is not set.
ROOTS_PER_S: Final = 100
#: Maximum number of spans of one kind in a second. Exporting a span costs as much as sending many events.
SPANS_PER_S: Final = 2000

_SAMPLERS: Final = ("always_on", "always_off", "traceidratio")


@dataclass(frozen=True)
class TelemetrySettings:
    """Settings of traces: whether to record them, how many, and where to export them."""

    #: whether to record traces
    on: bool = False
    #: whether to record them if the process has a tracer provider
    follows_provider: bool = False
    #: the names of the SDK's exporters for a process without a provider. Without any, spans are only kept for
    #: the `trace` query
    exporters: tuple[str, ...] = ()
    #: an OTLP/HTTP URL that is used instead of both
    endpoint: str | None = None
    #: sampling ratio of the traces that begin here, 0 to 1; None: that of the provider, or 1
    ratio: float | None = None
    #: the traces started here per second; None means no limit
    roots_per_s: int | None = ROOTS_PER_S
    #: the maximum spans of one kind per second, including those of traces that started elsewhere
    spans_per_s: int | None = SPANS_PER_S
    #: the default of `service.name`; None: the node's name
    service: str | None = None
    #: whether spans have the keys of events
    keys: bool = False
    #: the variables that are ignored, each with the reason
    warnings: tuple[str, ...] = ()

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> Self:
        """Read the settings from environment variables."""
        chosen = environ.get("OTEL_TRACES_EXPORTER", "").strip().lower()
        follows_provider = chosen != "none" and not _is_true(environ, "OTEL_SDK_DISABLED")
        default = "otlp" if otlp_variable(environ, "ENDPOINT") else ""
        names = (chosen or default).split(",") if follows_provider else []
        exporters = tuple(dict.fromkeys(filter(None, map(str.strip, names))))
        keys = _is_true(environ, "MESHFOLD_TRACE_KEYS")
        settings = cls(on=bool(exporters), follows_provider=follows_provider, exporters=exporters, keys=keys)
        return settings._with_sampler(environ)

    def _with_sampler(self, environ: Mapping[str, str]) -> Self:
        """Every sampler is parent-based: all nodes follow the decision at the start of a trace."""
        name = environ.get("OTEL_TRACES_SAMPLER", "").strip().lower()
        if not name:
            return self
        plain = name.removeprefix("parentbased_")
        if plain not in _SAMPLERS:
            return self._ignoring(f"OTEL_TRACES_SAMPLER={name!r}", "one of " + ", ".join(_SAMPLERS))
        if plain != "traceidratio":
            return replace(
                self, ratio=float(plain == "always_on"), roots_per_s=0 if name == "always_off" else None
            )
        text = environ.get("OTEL_TRACES_SAMPLER_ARG", "").strip() or "1"
        with contextlib.suppress(ValueError):
            if 0 <= (ratio := float(text)) <= 1:
                return replace(self, ratio=ratio, roots_per_s=None)
        return self._ignoring(f"OTEL_TRACES_SAMPLER_ARG={text!r}", "a number from 0 to 1")

    def _ignoring(self, setting: str, allowed: str) -> Self:
        warning = f"{setting} is not supported, so events are sampled at the default rate: use {allowed}"
        return replace(self, warnings=(warning,))

    def with_endpoint(self, base: str, option: str) -> Self:
        """Return a copy that exports to the OTLP/HTTP receiver at `base`, such as http://127.0.0.1:4318.

        :param option: where the URL was given, for the error
        :raises ConfigError: if it is not a URL
        """
        return replace(self, on=True, endpoint=_url(base, option).rstrip("/") + "/v1/traces")


def otlp_variable(environ: Mapping[str, str], name: str) -> str:
    """Return `OTEL_EXPORTER_OTLP_TRACES_NAME`, or else `OTEL_EXPORTER_OTLP_NAME`, or an empty string."""
    own, common = (environ.get(f"OTEL_EXPORTER_OTLP_{part}{name}", "").strip() for part in ("TRACES_", ""))
    return own or common


def _is_true(environ: Mapping[str, str], name: str) -> bool:
    return environ.get(name, "").strip().lower() == "true"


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
