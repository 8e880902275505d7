"""The registry of connectors, by the names that gateway files use.

It contains the built-in connectors and those of other packages. A package registers a connector class with an
entry point in the group `meshfold.sources` or `meshfold.sinks`.
"""

import importlib
from importlib import metadata
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from meshfold_actors.packages.loading import load_entry_point
from meshfold_core.errors import ConfigError, SchemaMismatch
from meshfold_core.extras import install_hint
from meshfold_core.model.arguments import suggestion

__all__ = ("Kind", "extra_of", "find_class", "load_class")

Kind: TypeAlias = Literal["source", "sink"]


class _BuiltIn(NamedTuple):
    extra: str | None
    #: each as `MODULE.CLASS`
    source: str | None
    sink: str | None


_BUILT_IN: Final = {
    "can": _BuiltIn("can", "can_bus.CanBus", None),
    "file": _BuiltIn(None, "file_source.FileSource", None),
    "http": _BuiltIn("http", "http_source.HttpSource", "http_sink.HttpSink"),
    "influx": _BuiltIn("influx", None, "influx.Influx"),
    "input": _BuiltIn("input", "input_device.InputDevice", None),
    "kafka": _BuiltIn("kafka", "kafka.KafkaSource", "kafka.KafkaSink"),
    "modbus": _BuiltIn("modbus", "modbus.Modbus", None),
    "mqtt": _BuiltIn("mqtt", "mqtt.MqttSource", "mqtt.MqttSink"),
    "nats": _BuiltIn(None, "nats.NatsSource", "nats.NatsSink"),
    "opcua": _BuiltIn("opcua", "opcua.OpcUa", None),
    "parquet": _BuiltIn("arrow", None, "parquet.Parquet"),
    "postgres": _BuiltIn("postgres", "postgres_source.PostgresSource", "postgres.Postgres"),
    "serial": _BuiltIn("serial", "serial_lines.SerialLines", None),
}
#: It is loaded like a connector, but is neither a source nor a sink.
_API: Final = _BuiltIn("ui", "api.server.HttpApi", None)


def extra_of(use: str) -> str | None:
    """Return the extra that a built-in connector needs."""
    return _BUILT_IN[use].extra if use in _BUILT_IN else None


def load_class(name: str) -> Any:
    """Return a built-in connector, or `HttpApi`, by the name of its class.

    :raises ConfigError: if its library is not installed
    """
    paths = ((entry, path) for entry in (*_BUILT_IN.values(), _API) for path in (entry.source, entry.sink))
    entry, path = next((entry, path) for entry, path in paths if path and path.endswith(f".{name}"))
    try:
        return getattr(importlib.import_module(f"meshfold_connectors.{path.rpartition('.')[0]}"), name)
    except (ImportError, SchemaMismatch) as error:
        library = error.name if isinstance(error, ImportError) else error.fields["expected"]
        raise ConfigError(
            f"{name} needs {library}, which is not installed",
            fix=install_hint(str(entry.extra)),
            item=entry.extra,
        ) from None


def find_class(kind: Kind, use: str) -> Any:
    """Return the class of a source or a sink. A built-in connector takes precedence over an entry point.

    :raises ConfigError: if there is none, or the library of a built-in connector is not installed
    :raises EffectDenied, WiringError: in the same cases as `load_entry_point`
    """
    built_in = {name: getattr(entry, kind) for name, entry in _BUILT_IN.items() if getattr(entry, kind)}
    if use in built_in:
        return load_class(built_in[use].rpartition(".")[2])
    added = metadata.entry_points(group=f"meshfold.{kind}s")
    if use not in added.names:
        known = sorted({*built_in, *added.names})
        raise ConfigError(f"there is no {kind} {use!r:.80}", fix=suggestion(use, known), item=use)
    return load_entry_point(added[use], kind)
