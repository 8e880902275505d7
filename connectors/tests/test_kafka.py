"""Kafka in and out against Apache Kafka."""

import asyncio
import json
import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import (
    EXPANDING,
    check_expanding_backlog,
    check_trace_round_trip,
    declared,
    events_of,
    opened,
    read_until,
)
from connectors.tests.support.origins import check_slower_origin
from connectors.tests.support.real_peers import Server, program
from mesh.tests.support.versions import replace, withdraw
from meshfold.connectors import KafkaSink, KafkaSource, Sink, Source
from meshfold.connectors.conformance import SinkConformance, SourceConformance
from meshfold.core import Graph
from meshfold_connectors.conformance.harness import NUMBERS, Harness, until

pytestmark = pytest.mark.peers


class Kafka(Server):
    is_exactly_once = False

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        jars = os.environ.get("MESHFOLD_TEST_KAFKA") or program("kafka")
        self._java = [
            program("java"),
            "-XX:TieredStopAtLevel=1",
            "-XX:+UseSerialGC",
            "-Xmx512m",
            "-cp",
            f"{jars}/*",
        ]
        self.command = [*self._java, "kafka.Kafka", "settings"]
        self.url = f"kafka://127.0.0.1:{self.port}"
        self.client: dict[str, Any] = {"bootstrap.servers": f"127.0.0.1:{self.port}", "log_level": 0}
        # Nothing listens at the first port yet, so it can be offered again.
        controller = next(port for port in iter(self.free_port, None) if port != self.port)
        self.settings: dict[str, object] = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "controller.quorum.voters": f"1@127.0.0.1:{controller}",
            "controller.listener.names": "CONTROLLER",
            "listeners": f"PLAINTEXT://127.0.0.1:{self.port},CONTROLLER://127.0.0.1:{controller}",
            "log.dirs": "data",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            "broker.session.timeout.ms": 6000,
            "broker.heartbeat.interval.ms": 500,
            "message.max.bytes": 20_000,
        }

    async def start(self) -> None:
        if not (self.folder / "settings").exists():
            (self.folder / "settings").write_text(
                "".join(f"{key}={value}\n" for key, value in self.settings.items())
            )
            prepare = [
                *self._java,
                "kafka.tools.StorageTool",
                "format",
                "-t",
                "A" * 21 + "g",
                "-c",
                "settings",
            ]
            await asyncio.to_thread(subprocess.run, prepare, cwd=self.folder, check=True)
        await super().start()

    async def answers(self) -> bool:
        """Asking for the topic creates it."""
        if not await super().answers():
            return False
        try:
            listed = await asyncio.to_thread(Producer(self.client).list_topics, "numbers", 2)
        except KafkaException:
            return False
        return any(partition.leader == 1 for partition in listed.topics["numbers"].partitions.values())

    def use_smallest_limits(self) -> None:
        self.settings["message.max.bytes"] = 3000

    async def recreate(self) -> None:
        admin = AdminClient(self.client)
        await asyncio.wrap_future(admin.delete_topics(["numbers"])["numbers"])
        await until(self.answers)

    async def produce(self, payloads: Sequence[bytes]) -> None:
        producer = Producer(self.client | {"enable.idempotence": True})
        for payload in payloads:
            producer.produce("numbers", payload)
        assert not await asyncio.to_thread(producer.flush, 60)

    async def send(self, numbers: Sequence[int]) -> None:
        await self.produce([b"%d" % number for number in numbers])

    async def send_bad(self) -> None:
        await self.produce([b"{"])

    async def send_costly(self) -> None:
        await self.produce([b"[%b0]" % (b"[]," * 5000)])

    def _read_all(self) -> list[float]:
        consumer = Consumer(
            self.client | {"group.id": "test", "enable.partition.eof": True, "enable.auto.commit": False}
        )
        consumer.assign([TopicPartition("numbers", 0, 0)])
        values: list[float] = []
        while (message := consumer.poll(10)) is not None and message.error() is None:
            values.append(json.loads(message.value() or b""))
        consumer.close()
        return values

    async def received(self) -> list[float]:
        return await asyncio.to_thread(self._read_all)

    async def rejected_event(self) -> tuple[float, str]:
        # A key has at most 4,096 bytes, so the topic needs a lower limit.
        admin = AdminClient(self.client)
        limit = ConfigEntry("max.message.bytes", "4000", incremental_operation=AlterConfigOpType.SET)
        topic = ConfigResource("topic", "numbers", incremental_configs=[limit])
        await asyncio.wrap_future(admin.incremental_alter_configs([topic])[topic])
        return -1.0, "k" * 4000


class Read(Kafka):
    def connector(self) -> Callable[[], Source]:
        return partial(KafkaSource, self.url, topics=["numbers"])


class Written(Kafka):
    def connector(self) -> Callable[[], Sink]:
        return partial(KafkaSink, self.url, topic="numbers")


@pytest.fixture
def kafka() -> Iterator[Read]:
    yield from Read.fixture()


class TestSource(SourceConformance):
    @pytest.fixture
    def peer(self, kafka: Read) -> Read:
        return kafka


class TestSink(SinkConformance):
    @pytest.fixture
    def peer(self) -> Iterator[Written]:
        yield from Written.fixture()


async def test_commits_rebalances_deleted_messages_and_a_login(
    kafka: Read, certificates: Certificates
) -> None:
    secure = kafka.free_port()
    server = certificates.server
    (kafka.folder / "server.pem").write_text(
        Path(str(server.key)).read_text() + Path(str(server.cert)).read_text()
    )
    kafka.settings |= {
        "listeners": f"{kafka.settings['listeners']},SASL_SSL://127.0.0.1:{secure}",
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": "server.pem",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_ssl.plain.sasl.jaas.config": (
            'org.apache.kafka.common.security.plain.PlainLoginModule required user_gateway="sesame";'
        ),
    }
    await kafka.start()
    url = f"kafkas://gateway@127.0.0.1:{secure}"
    login: dict[str, Any] = {"password": "sesame", "mechanism": "PLAIN", "tls": certificates.client}
    async with opened(sink := KafkaSink(url, topic="numbers", **login)):
        await sink.write(events_of(NUMBERS, 1.0), b"")
    source = KafkaSource(url, topics=["numbers"], **login)
    # Nothing is committed before `ack`.
    async with opened(source):
        assert [item.value for item in (await source.read()).items] == [1]
    async with opened(source):
        assert [(item.key, item.value) for item in await read_until(source, len)] == [("a", 1)]
        # Another member of the group takes no partition away.
        other = Consumer(kafka.client | {"group.id": "meshfold-tested", "enable.auto.commit": False})
        other.subscribe(["numbers"])
        await kafka.send([2])
        assert await asyncio.to_thread(other.poll, 60) is not None
        assert [item.value for item in (await source.read()).items] == [2]
        await asyncio.to_thread(other.close)
    await kafka.send([3, 4])
    admin = AdminClient(kafka.client)
    for deleted in admin.delete_records([TopicPartition("numbers", 0, 3)]).values():
        await asyncio.wrap_future(deleted)
    async with opened(source):
        readings = await source.read()
        assert "2 messages of partition 0 of numbers were deleted" in readings.missing
    login["password"] = "wrong"
    with pytest.raises(ConnectionError, match="uthentication"):
        async with opened(KafkaSource(url, topics=["numbers"], **login)):
            pass


async def test_a_tombstone_and_headers_pass_through(kafka: Read) -> None:
    await kafka.start()
    rows = declared({"count": "int"}, nullable=True)
    events = events_of(rows, {"count": 1}, None)
    async with opened(sink := KafkaSink(kafka.url, topic="numbers"), rows):
        await sink.write(events, b"")
    async with opened(
        source := KafkaSource(kafka.url, topics=["numbers"], fields={"id": "headers['meshfold-id']"}), rows
    ):
        row, tombstone = await read_until(source, lambda items: len(items) == 2)
    assert (row.value, row.id) == ({"count": 1}, events[0].id)
    assert (tombstone.key, tombstone.value, tombstone.quality, tombstone.raw) == ("a", None, "good", b"")


async def test_messages_that_expand_are_spread_over_several_reads(kafka: Read) -> None:
    await kafka.start()
    await kafka.send(range(40))
    source = KafkaSource(kafka.url, topics=["numbers"], fields=EXPANDING)
    async with opened(source, declared("str")):
        await check_expanding_backlog(source, 40)


async def test_the_trace_context_passes_through(kafka: Read) -> None:
    await kafka.start()
    await check_trace_round_trip(KafkaSink(kafka.url, topic="numbers"), kafka.connector()())


async def test_a_total_waits_for_the_slower_partition(kafka: Read, bench: Harness) -> None:
    async def send(partition: int, value: int, time_ms: int) -> None:
        producer = Producer(kafka.client | {"enable.idempotence": True})
        producer.produce("numbers", b"%d" % value, partition=partition, timestamp=time_ms)
        assert not await asyncio.to_thread(producer.flush, 60)

    kafka.settings["num.partitions"] = 2
    await kafka.start()
    await check_slower_origin(bench, kafka.connector()(), send)


async def test_a_withdrawal_is_a_tombstone_that_names_its_first_version(kafka: Read) -> None:
    await kafka.start()
    rows = declared({"count": "int"}, nullable=True)
    graph = Graph()
    first = graph.publish(rows, {"count": 1}, key="a")
    second = replace(graph, first, {"count": 2})
    async with opened(sink := KafkaSink(kafka.url, topic="numbers"), rows):
        await sink.write([second, withdraw(graph, second)], b"")
    fields = {"id": "headers['meshfold-replaces']"}
    async with opened(source := KafkaSource(kafka.url, topics=["numbers"], fields=fields), rows):
        row, tombstone = await read_until(source, lambda items: len(items) == 2)
    assert (row.value, row.id) == ({"count": 2}, first.id)
    assert (tombstone.key, tombstone.value, tombstone.quality) == ("a", None, "good")
