"""The status topic of an MQTT sink, against mosquitto."""

import contextlib
import socket
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from connectors.tests.support.direct import declared, events_of, opened, read_until
from connectors.tests.support.real_peers import Mosquitto
from meshfold.connectors import MqttSink, MqttSource
from meshfold.core.errors import ConfigError
from meshfold_connectors.conformance.harness import NUMBERS, RESULTS, Harness, until

pytestmark = pytest.mark.slow

STATUS = "tanks/status"
versions = pytest.mark.parametrize("version", ["5", "3.1.1"])


def sink_at(broker: Mosquitto, **options: Any) -> MqttSink:
    return MqttSink(broker.url, topic="tanks/{key}/level", retain=True, status_topic=STATUS, **options)


def cut_off(sink: MqttSink) -> None:
    """End the connection without a word, as the death of a process does."""
    connection: Any = sink._connection.client.socket()
    connection.shutdown(socket.SHUT_RDWR)


@contextlib.asynccontextmanager
async def panel(broker: Mosquitto, client: str = "panel") -> AsyncGenerator[MqttSource]:
    """A subscriber that begins with the retained status."""
    source = MqttSource(broker.url, topics=[STATUS])
    async with opened(source, declared("str"), is_probe=True, client=client):
        yield source


async def shown(source: MqttSource, count: int = 1) -> list[str]:
    return [item.value for item in await read_until(source, lambda items: len(items) >= count)]


async def retained(broker: Mosquitto) -> list[str]:
    async with panel(broker, "newcomer") as source:
        return await shown(source)


@versions
async def test_a_sink_is_online_until_it_stops(broker: Mosquitto, version: str) -> None:
    await broker.start()
    sink = sink_at(broker, version=version)
    async with opened(sink):
        await sink.write(events_of(NUMBERS, 1.0, 2.0), b"")
        assert await retained(broker) == ["online"]
    assert await retained(broker) == ["offline"]


@versions
async def test_the_will_marks_a_lost_connection_until_an_idle_sink_is_back(
    broker: Mosquitto, version: str
) -> None:
    await broker.start()
    sink = sink_at(broker, version=version)
    async with panel(broker) as source:
        async with opened(sink):
            cut_off(sink)
            assert await shown(source, 3) == ["online", "offline", "online"]
            await until(lambda: sink._connection.client.is_connected())
            await sink.write(events_of(NUMBERS, 1.0), b"")
            cut_off(sink)
        assert await shown(source) == await retained(broker) == ["offline"]


@versions
@pytest.mark.parametrize("old_id", [None, "old"], ids=["same client id", "another"])
async def test_the_end_of_the_old_node_does_not_outlast_a_failover(
    broker: Mosquitto, version: str, old_id: str | None
) -> None:
    await broker.start()
    old = sink_at(broker, version=version, client_id=old_id)
    async with contextlib.AsyncExitStack() as old_node:
        await old_node.enter_async_context(opened(old))
        async with opened(sink_at(broker, version=version)), panel(broker) as source:
            assert await shown(source) == ["online"]
            if old_id:
                cut_off(old)
            await old_node.aclose()
            if old_id:
                assert await shown(source, 2) == ["offline", "online"]
            assert await retained(broker) == ["online"]


async def test_the_status_follows_a_sink_from_node_to_node(bench: Harness, broker: Mosquitto) -> None:
    await broker.start()
    async with panel(broker) as source, contextlib.AsyncExitStack() as old_node:
        old = await old_node.enter_async_context(bench.mesh.node("old"))
        old.sink("panel", sink_at(broker), of=RESULTS, failover=True)
        assert await shown(source) == ["online"]
        async with bench.mesh.node("new") as new:
            await new.sink("panel", sink_at(broker), of=RESULTS, failover=True).ready()
            await old_node.aclose()
            assert await shown(source, 2) == ["offline", "online"]
            assert await retained(broker) == ["online"]
        assert await retained(broker) == ["offline"]


async def test_a_status_that_the_broker_rejects_is_an_error(broker: Mosquitto) -> None:
    (broker.folder / "acl").write_text("topic readwrite tanks/+/level\n")
    broker.configure("allow_anonymous true", "acl_file acl")
    await broker.start()
    with pytest.raises((ConfigError, ConnectionError), match="Not authorized"):
        async with opened(sink_at(broker)):
            pass


@pytest.mark.parametrize("status_topic", ["", "a/#", "a/+", "a/{key}", "levels"])
def test_a_status_topic_is_one_fixed_topic_of_its_own(status_topic: str) -> None:
    with pytest.raises(ConfigError, match="status_topic"):
        MqttSink("mqtt://broker", topic="levels", status_topic=status_topic)
