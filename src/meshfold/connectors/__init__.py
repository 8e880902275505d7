"""Source and sink connectors for external systems such as MQTT, Kafka, Modbus and PostgreSQL.

Pass a source to `Node.source` to ingest data into a route, or a sink to `Node.sink` to write a route to an
external system. Each connector is imported on first use. If its client library is not installed, the import
raises `ConfigError` with the name of the extra that installs it.
"""

from typing import TYPE_CHECKING

from meshfold_connectors.connector_classes import load_class
from meshfold_connectors.tls import Tls
from meshfold_core.ports.connectors import CollectsReadings, Reading, Readings, Sink, Source
from meshfold_core.ports.connectors import Setup as Setup
from meshfold_core.ports.message_budget import MessageBudget

if TYPE_CHECKING:
    from meshfold_connectors.api.server import HttpApi
    from meshfold_connectors.can_bus import CanBus
    from meshfold_connectors.file_source import FileSource
    from meshfold_connectors.http_sink import HttpSink
    from meshfold_connectors.http_source import HttpSource
    from meshfold_connectors.influx import Influx
    from meshfold_connectors.input_device import InputDevice
    from meshfold_connectors.kafka import KafkaSink, KafkaSource
    from meshfold_connectors.modbus import Modbus
    from meshfold_connectors.mqtt import MqttSink, MqttSource
    from meshfold_connectors.nats import NatsSink, NatsSource
    from meshfold_connectors.opcua import OpcUa
    from meshfold_connectors.parquet import Parquet
    from meshfold_connectors.postgres import Postgres
    from meshfold_connectors.postgres_source import PostgresSource
    from meshfold_connectors.serial_lines import SerialLines

__all__ = (
    "CanBus",
    "CollectsReadings",
    "FileSource",
    "HttpApi",
    "HttpSink",
    "HttpSource",
    "Influx",
    "InputDevice",
    "KafkaSink",
    "KafkaSource",
    "MessageBudget",
    "Modbus",
    "MqttSink",
    "MqttSource",
    "NatsSink",
    "NatsSource",
    "OpcUa",
    "Parquet",
    "Postgres",
    "PostgresSource",
    "Reading",
    "Readings",
    "SerialLines",
    "Sink",
    "Source",
    "Tls",
)

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return load_class(name)
