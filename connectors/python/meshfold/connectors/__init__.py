"""Sources and sinks for other systems. Give one to `Node.source` or `Node.sink`.

Each is imported when it is first used. If its library is missing, that raises `ConfigError` with the command that installs it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshfold.connectors.catalog import load_class
from meshfold.connectors.tls import Tls
from meshfold.core.ports.connectors import Reading, Readings, Sink, Source
from meshfold.core.ports.connectors import Setup as Setup

if TYPE_CHECKING:
    from meshfold.connectors.can_bus import CanBus
    from meshfold.connectors.influx import Influx
    from meshfold.connectors.kafka import KafkaSink, KafkaSource
    from meshfold.connectors.modbus import Modbus
    from meshfold.connectors.mqtt import MqttSink, MqttSource
    from meshfold.connectors.nats import NatsSink, NatsSource
    from meshfold.connectors.opcua import OpcUa
    from meshfold.connectors.parquet import Parquet
    from meshfold.connectors.postgres import Postgres
    from meshfold.connectors.serial_lines import SerialLines
    from meshfold.connectors.web_feed import WebFeed

__all__ = (
    "CanBus",
    "Influx",
    "KafkaSink",
    "KafkaSource",
    "Modbus",
    "MqttSink",
    "MqttSource",
    "NatsSink",
    "NatsSource",
    "OpcUa",
    "Parquet",
    "Postgres",
    "Reading",
    "Readings",
    "SerialLines",
    "Sink",
    "Source",
    "Tls",
    "WebFeed",
)

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return load_class(name)
