"""The Kafka source with a schema registry. The broker is the one that librdkafka has built in."""

import asyncio
import io
import json
import struct
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import fastavro
import pytest
from confluent_kafka import Producer

import meshfold as mf
from connectors.tests.support.direct import declared, opened, read_until
from connectors.tests.support.http_server import Answer, HttpServer, Request
from meshfold.connectors import KafkaSource, Reading
from meshfold.core.errors import ConfigError
from meshfold_connectors import avro_schema, schema_registry
from meshfold_connectors.avro_schema import AvroSchema

pytestmark = pytest.mark.slow


def record(name: str, /, **fields: Any) -> dict[str, Any]:
    return {
        "type": "record",
        "name": name,
        "fields": [{"name": own, "type": kind} for own, kind in fields.items()],
    }


def array(items: Any) -> dict[str, Any]:
    return {"type": "array", "items": items}


def avro(schema: Any, value: object) -> bytes:
    data = io.BytesIO()
    fastavro.schemaless_writer(data, schema, value)
    return data.getvalue()


def framed(schema_id: int, data: bytes) -> bytes:
    return struct.pack(">BI", 0, schema_id) + data


@dataclass
class Level:
    tank: str
    metres: float
    note: str | None = None


LEVELS = mf.route("hub/tank/levels", Level)
LEVEL = record("Level", tank="string", metres="double")
NORTH = avro(LEVEL, {"tank": "north", "metres": 2.5})
DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}
LARGE_DECIMAL = DECIMAL | {"type": "fixed", "name": "Large", "size": 999}


class Registry(HttpServer):
    def __init__(self) -> None:
        super().__init__()
        self.documents: dict[str, dict[str, Any]] = {}
        self.answer = self.respond
        self.add("schemas/ids/7", LEVEL)

    def add(self, path: str, schema: Any, **members: Any) -> None:
        self.documents[f"/{path}"] = {"schema": json.dumps(schema), **members}

    def respond(self, request: Request) -> Answer:
        if request.target in self.documents:
            return 200, self.documents[request.target], {}
        return 404, {"error_code": 40403, "message": "Schema not found"}, {}


class Broker:
    def __init__(self) -> None:
        self._producer = Producer({"test.mock.num.brokers": 1, "log_level": 0})
        (broker,) = self._producer.list_topics(timeout=60).brokers.values()
        self._url = f"kafka://{broker.host}:{broker.port}"

    async def send(self, *payloads: bytes | None) -> None:
        for payload in payloads:
            self._producer.produce("levels", payload, key="north", partition=0)
        assert not await asyncio.to_thread(self._producer.flush, 60)

    def source(self, **settings: Any) -> KafkaSource:
        return KafkaSource(self._url, topics=["levels"], **settings)


@pytest.fixture
def broker() -> Iterator[Broker]:
    yield Broker()


@pytest.fixture
async def registry() -> AsyncIterator[Registry]:
    await (server := Registry()).start()
    yield server
    server.kill()


async def read(source: KafkaSource, count: int, route: mf.Route[Any] = LEVELS) -> list[Reading]:
    async with opened(source, route):
        return await read_until(source, lambda items: len(items) >= count)


async def test_each_message_is_read_with_its_own_version_of_the_schema(
    broker: Broker, registry: Registry
) -> None:
    second = record("Level", note=["null", "string"], metres="int", tank="Tank", added="long")
    tank = {"type": "enum", "name": "Tank", "symbols": ["north", "south"]}
    registry.add("schemas/ids/8", second, references=[{"name": "Tank", "subject": "a/tank", "version": 2}])
    registry.add("subjects/a%2Ftank/versions/2", tank)
    second["fields"][2]["type"] = tank
    await broker.send(
        framed(7, NORTH),
        *(
            framed(8, avro(second, {"note": note, "metres": 3, "tank": "south", "added": 1}))
            for note in (None, "low")
        ),
        b'{"tank": "east", "metres": 1}',
        framed(7, NORTH),
    )
    url = registry.url.replace("//", "//gateway@")
    readings = await read(broker.source(schema_registry=url, schema_registry_password="sesame"), 5)
    north = Level("north", 2.5)
    assert [item.value for item in readings] == [
        north,
        Level("south", 3),
        Level("south", 3, "low"),
        Level("east", 1),
        north,
    ]
    assert [request.headers["Authorization"] for request in registry.requests] == [
        "Basic Z2F0ZXdheTpzZXNhbWU="
    ] * 3


@dataclass
class Delivery:
    at: datetime
    day: date
    price: Decimal
    litres: float
    id: UUID
    seal: bytes


async def test_logical_types_and_tombstones(broker: Broker, registry: Registry) -> None:
    schema = record(
        "Delivery",
        at={"type": "long", "logicalType": "timestamp-micros"},
        day={"type": "int", "logicalType": "date"},
        price=["null", DECIMAL],
        litres=DECIMAL | {"type": "fixed", "name": "Litres", "size": 13},
        id={"type": "string", "logicalType": "uuid"},
        seal="bytes",
    )
    registry.add("schemas/ids/9", schema)
    at = datetime(2024, 1, 31, 12, 0, 0, 5, tzinfo=UTC)
    sent = Delivery(at, at.date(), Decimal("-1234567890123456789012345678.90"), 2.5, UUID(int=7), b"\xff\0")
    await broker.send(framed(9, avro(schema, vars(sent) | {"litres": Decimal("2.50")})), None)
    source = broker.source(schema_registry=registry.url, fields={"time": "coalesce(at, message_time)"})
    delivery, _ = await read(source, 2, mf.route("hub/tank/deliveries", Delivery))
    assert (delivery.value, delivery.time) == (sent, int(at.timestamp()) * 10**9 + 5000)
    source = broker.source(schema_registry=registry.url, group="other")
    _, tombstone = await read(source, 2, declared({"litres": "float"}, nullable=True))
    assert (tombstone.key, tombstone.value, tombstone.quality) == ("north", None, "good")


async def test_the_source_waits_for_the_registry_and_loses_nothing(
    broker: Broker, registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry.add("schemas/ids/8", LEVEL)
    await broker.send(framed(7, NORTH))
    async with opened(source := broker.source(schema_registry=registry.url), LEVELS):
        await source.read()
        registry.kill()
        await broker.send(framed(7, NORTH), framed(8, NORTH))
        cached = await source.read()
        assert len(cached.items) == 1
        with pytest.raises(ConnectionError):
            await source.read()
        await registry.start()
        for status, body, error in (
            (503, b"", ConnectionError),
            (401, {"error_code": 401}, ConfigError),
            (404, {"error_code": 404, "message": "HTTP 404 Not Found"}, ConfigError),
            (404, b"default backend", ConfigError),
            (200, b"<html>", ConfigError),
        ):
            registry.answer = lambda _, answer=(status, body, {}): answer  # type: ignore[misc]  # binds the loop's values
            with pytest.raises(error):
                await source.read()
        registry.answer = registry.respond
        registry.pause()
        with monkeypatch.context() as patch, pytest.raises(ConnectionError, match="does not respond"):
            patch.setattr(schema_registry, "TIMEOUT_S", 0.01)
            await source.read()
        registry.resume()
    async with opened(source, LEVELS, cached.offset):
        (reading,) = (await source.read()).items
    assert (reading.value, reading.position) == (Level("north", 2.5), ("levels/0", 2))


async def test_unusable_messages_are_rejected_and_evict_no_schema(
    broker: Broker, registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema_registry, "SCHEMAS_MAX", 2)
    monkeypatch.setattr(schema_registry, "LOOKUPS_MAX", 4)
    monkeypatch.setattr(schema_registry, "UNUSABLE_S", 1e9)
    registry.add("schemas/ids/8", "syntax", schemaType="PROTOBUF")
    loop = [{"name": "Loop", "subject": "loop", "version": 1}]
    for path in ("schemas/ids/9", "subjects/loop/versions/1"):
        registry.add(path, "Loop", references=loop)
    reasons = {
        framed(7, NORTH[:-1]): "ends within a value",
        framed(7, NORTH + b"\0"): "1 bytes follow",
        framed(8, NORTH): "only Avro",
        framed(9, NORTH): "Loop",
        framed(2**31, NORTH): "no registry has such an id",
        **{framed(unknown, NORTH): f"does not have schemas/ids/{unknown}" for unknown in range(100, 120)},
    }
    await broker.send(*reasons, *reasons, framed(7, NORTH))
    *refused, good = await read(broker.source(schema_registry=registry.url), 2 * len(reasons) + 1)
    assert [item.raw for item in refused] == [*reasons, *reasons]
    for item in refused:
        assert item.quality == "refused" and reasons[item.raw or b""] in item.reason
    assert good.value == Level("north", 2.5)
    targets = [request.target for request in registry.requests]
    assert len(targets) == len(set(targets))


@pytest.mark.parametrize("fields", [None, {"value": "metres"}])
async def test_without_a_registry_the_error_names_the_setting(broker: Broker, fields: Any) -> None:
    await broker.send(framed(7, NORTH), b"{")
    route = LEVELS if fields is None else declared("float")
    framed_one, other = await read(broker.source(fields=fields), 2, route)
    assert "set schema_registry" in framed_one.reason and "registry" not in other.reason


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"schema_registry": "registry:8081"}, "http://HOST:PORT"),
        ({"schema_registry": "http://a:sesame@registry"}, "schema_registry_password"),
        ({"schema_registry": "http://a@registry"}, "schema_registry_password"),
        ({"schema_registry_password": "sesame"}, "need its URL"),
    ],
)
def test_wrong_settings_are_rejected(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text) as raised:
        KafkaSource("kafka://broker", topics=["levels"], **settings)
    assert "sesame" not in str(raised.value)


def test_only_a_registry_needs_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fastavro", None)
    KafkaSource("kafka://broker", topics=["levels"])
    with pytest.raises(ConfigError, match="the extra `avro`"):
        KafkaSource("kafka://broker", topics=["levels"], schema_registry="http://registry")


def doubling(levels: int) -> Any:
    return record("R0") if not levels else record(f"R{levels}", a=doubling(levels - 1), b=f"R{levels - 1}")


#: Each record is defined at a small depth, and uses the one before it.
CHAIN = [record("R0", a="int"), *(record(f"R{level}", a=f"R{level - 1}") for level in range(1, 99))]


@pytest.mark.parametrize(
    ("schema", "text"),
    [
        (array("null"), "take no bytes"),
        (array(record("Empty", a={"type": "fixed", "name": "F", "size": 0})), "size must be a positive"),
        (array(record("Empty", a="null")), "take no bytes"),
        (record("List", next=["null", "List"]), "contains itself"),
        (doubling(30), "one byte can stand for"),
        (CHAIN, "nested more than"),
        (record("Long", **{"a" * 999: "int"}), "at most 255"),
        ({"type": "record"}, "name"),
    ],
)
def test_a_schema_that_lets_few_bytes_cost_much_is_rejected(schema: Any, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        AvroSchema(json.dumps(schema))


@pytest.mark.parametrize(
    ("schema", "data", "text"),
    [
        (array("int"), avro("long", 2**60), "ends within"),
        ("string", avro("long", 2**60), "ends within"),
        ("string", avro("long", -5) + b"abc", "ends within"),
        (array(record("Item", a="boolean", b="null")), avro("long", 500) + bytes(501), "too many values"),
        (DECIMAL, avro("bytes", b"\x7f" * 999), "a decimal has more"),
        (
            record("Two", a=["null", record("One", a=["null", LARGE_DECIMAL], b="Large")], b="One"),
            bytes(1001),
            "a decimal has more",
        ),
        ({"type": "long", "logicalType": "timestamp-millis"}, avro("long", 2**62), "Overflow"),
    ],
    ids=["count", "length", "negative", "values", "decimal", "named", "time"],
)
def test_a_costly_or_damaged_message_is_rejected(
    schema: Any, data: bytes, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(avro_schema, "VALUES_MAX", 1000)
    with pytest.raises(ValueError, match=text):
        AvroSchema(json.dumps(schema)).to_json(data)
