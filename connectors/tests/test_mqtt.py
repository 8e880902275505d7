"""MQTT against mosquitto."""

import asyncio
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from paho.mqtt import publish
from paho.mqtt.client import Client, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import (
    EXPANDING,
    check_expanding_backlog,
    declared,
    events_of,
    opened,
    read_until,
)
from connectors.tests.support.real_peers import Mosquitto, program
from meshfold.connectors import MqttSink, MqttSource, Readings, Sink, Source, Tls
from meshfold.connectors.conformance import SinkConformance, SourceConformance
from meshfold.core.errors import Rejected
from meshfold_connectors import mqtt_connection, mqtt_retained
from meshfold_connectors.conformance.harness import NUMBERS, WAIT_S, until
from meshfold_connectors.mqtt_packet_ids import PacketIds
from meshfold_connectors.mqtt_properties import split_properties

pytestmark = pytest.mark.slow


class Publishing(Mosquitto):
    def connector(self) -> Callable[[], Source]:
        self.keep_through_kills()
        return partial(MqttSource, self.url, topics=["line/#"], fields={"value": "v", "id": "n"})

    async def send(self, numbers: Sequence[int]) -> None:
        await self.publish("line/a", [{"v": number, "n": number} for number in numbers])
        # Mosquitto does not save for a message that is in flight, but for a retained one.
        # It has saved when it answers the next client.
        await self.publish("other", [0], retain=True)
        await self.publish("other", [0])

    async def send_bad(self) -> None:
        await self.publish("line/a", [b"\xff{"])

    async def send_costly(self) -> None:
        await self.publish("line/a", [b'{"n": 0, "v": [%b0]}' % (b"[]," * 300_000)])

    async def send_text(self, text: str) -> None:
        """Each few characters are a property of their own, before a large payload."""
        properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call] # paho does not type it
        printable = text.replace("\n", " ").replace("\v", " ")
        properties.UserProperty = [("a", printable[at : at + 8]) for at in range(0, len(text), 8)]
        client = Client(CallbackAPIVersion.VERSION2, protocol=MQTTv5)
        client.connect("127.0.0.1", self.port)
        sent = client.publish("line/a", text * 100, qos=1, properties=properties)
        while not sent.is_published():
            await asyncio.to_thread(client.loop)
        client.disconnect()


class Retaining(Mosquitto):
    """Each event has a topic of its own, so the retained messages are all that has arrived."""

    is_exactly_once = False

    def connector(self) -> Callable[[], Sink]:
        self.keep_through_kills()
        return partial(MqttSink, self.url, topic="out/{key}", retain=True)

    def deny(self, key: str) -> None:
        (self.folder / "acl").write_text(f"topic deny out/{key}\ntopic readwrite #\n")
        self.add_settings("acl_file acl")

    def kill(self) -> None:
        """Mosquitto acknowledges before it saves, so SIGKILL would lose messages that no sink can know of."""
        self.terminate()

    async def received(self) -> list[float]:
        source = MqttSource(self.url, topics=["out/#", "end"], retained=True)
        await self.publish("end", [0], retain=True)
        async with opened(source, is_probe=True):
            items = await read_until(source, lambda items: any(item.key == "end" for item in items))
        return [item.value for item in items if item.key != "end"]

    async def rejected_event(self) -> tuple[float, str]:
        return -1.0, "a/#"


class TestSource(SourceConformance):
    @pytest.fixture
    def peer(self) -> Iterator[Publishing]:
        yield from Publishing.fixture()


@pytest.mark.peers
class TestSink(SinkConformance):
    @pytest.fixture
    def peer(self) -> Iterator[Retaining]:
        yield from Retaining.fixture()


def values(items: Sequence[Any]) -> list[Any]:
    return [item.value for item in items]


@pytest.mark.parametrize("version", ["5", "3.1.1"])
async def test_a_message_comes_again_until_it_is_acknowledged(broker: Mosquitto, version: Any) -> None:
    await broker.start()
    source = MqttSource(broker.url, topics=["a"], version=version)
    async with opened(source):
        offset = (await source.read()).offset
        await broker.publish("a", [1])
        assert values((await source.read()).items) == [1]
    async with opened(source, offset=offset):
        assert values(await read_until(source, len)) == [1]
        await broker.publish("a", [2])
        assert values((await source.read()).items) == [2]
    async with opened(source, offset=offset):
        assert values(await read_until(source, len)) == [2]


async def test_messages_without_a_result_are_acknowledged_and_stall_nothing(broker: Mosquitto) -> None:
    await broker.start()
    source = MqttSource(broker.url, topics=["a"], version="3.1.1")  # The broker sends 20 at a time.
    async with opened(source):
        await broker.publish("a", [b"no number"] * 50 + [7])
        items = await read_until(source, lambda items: len(items) == 51)
    assert [item.quality for item in items] == ["refused"] * 50 + ["good"]


@pytest.mark.parametrize("version", ["5", "3.1.1"])
@pytest.mark.parametrize("retained", [True, False])
async def test_complete_retained_messages_are_not_repeated(
    broker: Mosquitto, monkeypatch: pytest.MonkeyPatch, version: Any, retained: bool
) -> None:
    monkeypatch.setattr(mqtt_retained, "PAUSE_S", 0)
    await broker.start()
    await broker.publish("a", [1], retain=True)
    source = MqttSource(broker.url, topics=["a"], retained=retained, version=version)
    seen: list[Any] = []
    offset = None
    for marker in (2, 3):
        async with opened(source, offset=offset):
            await broker.publish("a", [marker])
            while marker not in seen or b'"loading":[]' not in (offset or b""):
                readings = await source.read()
                await source.ack()
                offset = readings.offset
                seen += values(readings.items)
            # The answer to this shows that the broker has the acknowledgements.
            await broker.publish("b", [0])
    assert seen == ([1, 2, 3] if retained else [2, 3])


@pytest.mark.parametrize(("version", "qos"), [("3.1.1", 1), ("5", 0)])
async def test_a_disconnection_among_the_retained_messages_skips_none(
    broker: Mosquitto, monkeypatch: pytest.MonkeyPatch, version: Any, qos: int
) -> None:
    monkeypatch.setattr(mqtt_connection, "IN_FLIGHT_MAX", 5)
    await broker.start()
    retained: Any = [(f"a/{number}", str(number), qos, True) for number in range(60)]
    await asyncio.to_thread(publish.multiple, [*retained, ("b", "0", 1, False)], "127.0.0.1", broker.port)
    make = partial(MqttSource, broker.url, topics=["a/#"], retained=True, version=version)
    async with opened(source := make()):
        first = await source.read()
        await source.ack()
    async with opened(source := make(), offset=first.offset):
        await broker.publish("a/end", [60])
        rest = await read_until(source, lambda items: 60 in values(items))
    assert set(values([*first.items, *rest])) == set(range(61))


async def test_a_filter_that_was_removed_is_unsubscribed(broker: Mosquitto) -> None:
    await broker.start()
    before = MqttSource(broker.url, topics=["old", "kept"])
    async with opened(before):
        offset = (await before.read()).offset
    after = MqttSource(broker.url, topics=["kept"])
    async with opened(after, offset=offset):
        await broker.publish("old", [1])
        await broker.publish("kept", [2])
        assert [item.key for item in await read_until(after, len)] == ["kept"]


async def next_gap(source: Source) -> Readings:
    async with asyncio.timeout(60):
        while not (readings := await source.read()).missing:
            await source.ack()
    return readings


async def test_a_backlog_beyond_the_default_queue_of_mosquitto_is_a_gap(broker: Mosquitto) -> None:
    broker.configure("allow_anonymous true")
    await broker.start()
    source = MqttSource(broker.url, topics=["a"])
    async with opened(source):
        offset = (await source.read()).offset
    await broker.publish("a", range(1200))
    async with opened(source, offset=offset):
        count = 0
        while count < 1000:
            readings = await source.read()
            await source.ack()
            assert not readings.missing
            count += len(readings.items)
        await broker.publish("a", [7777])
        readings = await next_gap(source)
        assert "max_queued_messages" in readings.missing
        assert [reading.value for reading in readings.items] == [7777]


@pytest.mark.parametrize(
    ("ids", "after_losses"),
    [
        ([*range(7, 200), 300, 301, 400], [300, 400]),
        ([*range(65_400, 65_536), 1, 2], []),
        ([*range(65_400, 65_530), 9], [9]),
        ([*range(1, 200), 1, 2, 200], []),
        ([*range(1, 200), 50, 200], []),
        ([5, 900, 17, 4000], []),
    ],
)
def test_only_a_broker_that_counts_its_packets_shows_a_loss(ids: list[int], after_losses: list[int]) -> None:
    assert list(filter(PacketIds().has_skipped, ids)) == after_losses


async def test_a_lost_session_and_a_full_queue_of_the_broker_are_gaps(broker: Mosquitto) -> None:
    broker.configure("allow_anonymous true", "max_queued_messages 5", "sys_interval 1")
    await broker.start()
    source = MqttSource(broker.url, topics=["a"], dropped_topic="$SYS/broker/publish/messages/dropped")
    async with opened(source):
        while b'"dropped":0' not in (offset := (await source.read()).offset or b""):
            pass
    await broker.publish("a", range(8))
    async with opened(source, offset=offset):
        assert "has dropped 3 messages" in (await next_gap(source)).missing
    broker.kill()
    await broker.start()
    async with opened(source, offset=offset):
        assert "lost the session" in (await next_gap(source)).missing


@pytest.mark.parametrize(
    ("version", "retained", "is_restarted"),
    [("5", True, True), ("3.1.1", True, True), ("3.1.1", True, False)],
)
async def test_a_new_session_that_was_cut_before_it_had_the_filters_gets_them(
    broker: Mosquitto, monkeypatch: pytest.MonkeyPatch, version: Any, retained: bool, is_restarted: bool
) -> None:
    await broker.start()
    make = partial(MqttSource, broker.url, topics=["a"], version=version, retained=retained)
    async with opened(source := make()):
        offset = (await source.read()).offset
    broker.kill()
    await broker.start()
    saved = [offset]
    with monkeypatch.context() as patch, pytest.raises(ConnectionError):
        patch.setattr("paho.mqtt.client.Client.subscribe", Mock(side_effect=ConnectionError))
        async with opened(source, offset=offset, saved=saved):
            pass
    source = make() if is_restarted else source
    async with opened(source, offset=saved[-1]):
        assert "lost the session" in (await next_gap(source)).missing
        await broker.publish("a", [1])
        assert values(await read_until(source, len)) == [1]


async def test_a_kill_before_the_response_to_connect_is_a_gap_and_an_outage_is_none(
    broker: Mosquitto,
) -> None:
    await broker.start()
    make = partial(MqttSource, broker.url, topics=["a"])
    async with opened(source := make()):
        saved = [(await source.read()).offset]
    async with opened(make(), offset=saved[0], saved=saved):
        before, during, after = saved
    assert before == after
    async with opened(source := make(), offset=during):
        assert "lost the session" in (await next_gap(source)).missing
    broker.kill()
    with pytest.raises(ConnectionError):
        async with opened(make(), offset=after, saved=saved):
            pass
    assert saved == [before, during, after]


async def test_a_backlog_before_the_answer_to_a_new_filter_stalls_nothing(
    broker: Mosquitto, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mqtt_connection, "IN_FLIGHT_MAX", 5)
    await broker.start()
    async with opened(before := MqttSource(broker.url, topics=["a"])):
        offset = (await before.read()).offset
    await broker.publish("a", range(12))
    after = MqttSource(broker.url, topics=["a", "b"])
    async with asyncio.timeout(WAIT_S), opened(after, offset=offset):
        assert values(await read_until(after, lambda items: len(items) == 12)) == list(range(12))
        await broker.publish("b", [12])
        readings = await after.read()
    assert values(readings.items) == [12]
    assert b'["a","b"]' in (readings.offset or b"")


async def test_a_time_away_is_a_gap_if_messages_have_qos_0(broker: Mosquitto) -> None:
    await broker.start()
    source = MqttSource(broker.url, topics=["a"])

    async def has_gap() -> bool:
        await asyncio.to_thread(publish.single, "a", "1", hostname="127.0.0.1", port=broker.port)
        return "QoS 0" in (await source.read()).missing

    async with opened(source):
        offset = (await source.read()).offset
        assert not await has_gap()
    async with opened(source, offset=offset):
        assert [await has_gap(), await has_gap()] == [True, False]


async def test_tls_with_a_client_certificate_and_a_password(
    broker: Mosquitto, certificates: Certificates
) -> None:
    create = [program("mosquitto_passwd"), "-c", "-b", str(broker.folder / "users"), "gateway", "sesame"]
    await asyncio.to_thread(subprocess.run, create, check=True)
    server = certificates.server
    files = (f"cafile {server.ca}", f"certfile {server.cert}", f"keyfile {server.key}")
    broker.configure(*files, "require_certificate true", "password_file users", "max_packet_size 1000")
    await broker.start()
    url = f"mqtts://gateway@127.0.0.1:{broker.port}"
    source = MqttSource(url, topics=["out/#"], password="sesame", tls=certificates.client)
    sink = MqttSink(url, topic="out/{key}", password="sesame", tls=certificates.client, client_id="other")
    async with opened(source), opened(sink):
        await sink.write(events_of(NUMBERS, *map(float, range(100))), b"")
        assert values(await read_until(source, lambda items: len(items) == 100)) == list(range(100))
        with pytest.raises(Rejected, match="at most 1000 bytes"):
            await sink.write(events_of(NUMBERS, 1.0, key="k" * 1000), b"")
    for password, tls, error in (
        ("wrong", certificates.client, "Not authorized"),
        ("sesame", Tls(), "verify"),
    ):
        with pytest.raises(OSError, match=error):
            async with opened(MqttSource(url, topics=["a"], password=password, tls=tls)):
                pass


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("scheme", ["ws", "wss"])
async def test_websocket_and_the_name_of_a_server(
    broker: Mosquitto, certificates: Certificates, scheme: str
) -> None:
    port, server = broker.free_port(), certificates.server
    files = (f"certfile {server.cert}", f"keyfile {server.key}") if scheme == "wss" else ()
    listener = (f"listener {port} 127.0.0.1", "protocol websockets", "socket_domain ipv4", *files)
    broker.configure("allow_anonymous true", "max_queued_messages 0", *listener)
    await broker.start()
    await until(partial(is_listening, port))
    url = f"{scheme}://localhost:{port}"
    tls = Tls(server.ca, server_name="127.0.0.1") if files else None
    source = MqttSource(url, topics=["out"], tls=tls)
    async with opened(source), opened(sink := MqttSink(url, topic="out", tls=tls, client_id="other")):
        await sink.write(events_of(NUMBERS, *map(float, range(300))), b"")
        assert values(await read_until(source, lambda items: len(items) == 300)) == list(range(300))
    if files:
        with pytest.raises(OSError, match="mismatch"):
            async with opened(MqttSource(url, topics=["out"], tls=Tls(server.ca, server_name="other.local"))):
                pass


async def test_messages_that_expand_are_spread_over_several_reads(broker: Mosquitto) -> None:
    await broker.start()
    source = MqttSource(broker.url, topics=["line/#"], fields=EXPANDING)
    async with opened(source, declared("str")):
        await broker.publish("line/a", range(40))
        await check_expanding_backlog(source, 40)


def test_the_properties_of_a_message_are_read_as_paho_reads_them() -> None:
    properties: Any = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call] # paho does not type it
    properties.PayloadFormatIndicator = 1
    properties.MessageExpiryInterval = 38
    properties.TopicAlias = 38
    properties.SubscriptionIdentifier = 300
    properties.ContentType = properties.ResponseTopic = "a"
    properties.CorrelationData = b"\x26"
    properties.UserProperty = [("größe", "x" * 200), ("a", "")]
    start = b"\0\1t\0\7"
    packet = start + properties.pack()
    assert split_properties(packet + b"1.5", has_id=True) == (start + b"\x001.5", properties.UserProperty)
    for size in range(len(packet)):
        with pytest.raises(ConnectionError, match="malformed"):
            split_properties(packet[:size], has_id=True)


@pytest.mark.parametrize("missing", [None, "_handle_publish", "_in_packet"])
async def test_paho_parses_properties_only_if_it_lacks_the_private_names(
    broker: Mosquitto, monkeypatch: pytest.MonkeyPatch, missing: str | None
) -> None:
    """The first case fails with a version of paho that lacks them. The others simulate such a version."""
    parser = Mock(wraps=split_properties, side_effect=AttributeError if missing == "_in_packet" else None)
    monkeypatch.setattr(mqtt_connection, "split_properties", parser)
    if missing == "_handle_publish":
        monkeypatch.delattr(mqtt_connection._Client, missing)
    await broker.start()
    source = MqttSource(broker.url, topics=["line/#"], fields={"value": "headers.unit"})
    async with opened(source, declared("str")):
        await source.read()
        properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call] # paho does not type it
        properties.UserProperty = [("unit", "bar")]
        assert source._connection is not None
        source._connection.client.publish("line/a", b"1", qos=1, properties=properties)
        assert [item.value for item in await read_until(source, bool)] == ["bar"]
        assert (source._connection.client.user_properties is None) == bool(missing)


@pytest.mark.parametrize("window", [1, 20])
async def test_a_broker_with_a_full_window_is_not_kept_waiting(broker: Mosquitto, window: int) -> None:
    broker.configure("allow_anonymous true", f"max_inflight_messages {window}")
    await broker.start()
    source = MqttSource(broker.url, topics=["line/#"], version="3.1.1")
    async with opened(source), asyncio.timeout(WAIT_S):
        await broker.publish("line/a", range(200))
        received: list[Any] = []
        while len(received) < 200:
            await source.collect(3600)
            received += values((await source.read()).items)
            await source.ack()
    assert received == list(range(200))


async def test_messages_that_have_accumulated_outlast_their_connection(broker: Mosquitto) -> None:
    await broker.start()
    source = MqttSource(broker.url, topics=["line/#"])
    async with opened(source), asyncio.timeout(WAIT_S):
        await source.read()
        await broker.publish("line/a", [1])
        await source.collect(3600)
        broker.terminate()
        assert source._connection is not None
        with pytest.raises(ConnectionError):
            await source._connection.until(lambda: False)
        assert values((await source.read()).items) == [1]
        await source.ack()
        with pytest.raises(ConnectionError):
            await source.read()
