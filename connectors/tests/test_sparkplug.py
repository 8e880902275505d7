"""Sparkplug B on the MQTT source: by its rules, and against the edge node of Eclipse Tahu."""

import asyncio
import gzip
import struct
import time
import tracemalloc
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from connectors.tests.support.direct import declared, opened, outcomes, read_until
from connectors.tests.support.real_peers import Mosquitto, program
from meshfold.connectors import MqttSource, Setup, Source
from meshfold.connectors.conformance import SourceConformance
from meshfold_connectors.decoder import MessageDecoder
from meshfold_connectors.sparkplug_host import REBIRTH_S, SparkplugHost
from meshfold_connectors.sparkplug_payload import Payload

AT_MS = 1_790_000_000_000
DOUBLE, INT16 = 10, 2


def payload(seq: int | None, *metrics: dict[str, Any], at_ms: int = AT_MS) -> bytes:
    return bytes(Payload(seq=seq, timestamp=at_ms, metrics=metrics).SerializeToString())


def compressed(data: bytes) -> bytes:
    return bytes(Payload(uuid="SPBV1.0_COMPRESSED", body=gzip.compress(data, 1)).SerializeToString())


def session(number: int) -> dict[str, Any]:
    return {"name": "bdSeq", "datatype": 8, "long_value": number}


class Host:
    def __init__(self, known: Sequence[str] = (), **fields: str) -> None:
        decoder = MessageDecoder({"value": "value", **fields})
        decoder.bind(Setup("tested", "tested", declared("json")))
        self.host = SparkplugHost(decoder, list(known))
        self._now_s = 0.0

    def send(self, topic: str, seq: int | None, *metrics: dict[str, Any]) -> dict[str | None, Any]:
        return outcomes(self.host.receive(f"spBv1.0/g/{topic}", payload(seq, *metrics)))

    def births(self) -> None:
        control = {"name": "Node Control/Rebirth", "datatype": 11, "boolean_value": False}
        load = {"name": "load", "alias": 1, "datatype": INT16, "int_value": 5}
        assert self.send("NBIRTH/n", 0, session(3), control, load) == {"g/n/load": 5}
        heat = {"name": "heat", "alias": 2, "datatype": DOUBLE, "double_value": 1.5}
        assert self.send("DBIRTH/n/d", 1, heat) == {"g/n/d/heat": 1.5}

    def requests(self, after_s: float = REBIRTH_S) -> list[str]:
        self._now_s += after_s
        return [topic for topic, _ in self.host.take_requests(self._now_s, 0)]


def test_aliases_and_types_come_from_the_birth_and_the_sequence_wraps() -> None:
    host = Host()
    host.births()
    for seq in range(2, 600):
        assert host.send("NDATA/n", seq % 256, {"alias": 1, "int_value": 65_535}) == {"g/n/load": -1}
    metrics = ({"alias": 2, "double_value": 2.0, "timestamp": AT_MS - 5}, {"alias": 2, "double_value": 3.0})
    readings = host.host.receive("spBv1.0/g/DDATA/n/d", payload(600 % 256, *metrics))
    assert [(item.value, item.time) for item in readings] == [(2, (AT_MS - 5) * 10**6), (3, AT_MS * 10**6)]
    assert host.send("NCMD/n", None, {"alias": 1, "int_value": 9}) == {}
    assert (host.host.receive("spBv1.0/STATE/scada", b"{}"), host.requests()) == ([], [])


def test_a_death_is_bad_quality_unless_it_is_of_an_earlier_session() -> None:
    host = Host(key="'tag/' + name")
    host.send("NBIRTH/n", 0, session(3), {"name": "a", "datatype": DOUBLE, "double_value": 1})
    host.send("DBIRTH/n/d", 1, {"name": "b", "datatype": DOUBLE, "double_value": 1})
    assert host.send("NDEATH/n", None, session(2)) == {}
    assert host.send("DDEATH/n/d", 2) == {"tag/b": "bad: the device g/n/d is offline"}
    assert host.send("NDEATH/n", None, session(3)) == {"tag/a": "bad: the edge node g/n is offline"}
    assert (host.host.nodes, host.requests()) == ([], [])


def test_a_gap_or_an_unknown_alias_requests_one_rebirth() -> None:
    host = Host(known=["g/old"])
    assert host.requests() == ["spBv1.0/g/NCMD/old"]
    assert "refused: no birth" in host.send("NDATA/n", 7, {"alias": 1, "int_value": 1})["g/n"]
    assert host.requests() == ["spBv1.0/g/NCMD/n"]
    host.births()
    assert host.requests() == []
    missing = "bad: messages of the edge node g/n are missing"
    assert host.send("NDATA/n", 3, {"alias": 1, "int_value": 6}) == {"g/n/load": 6, "g/n/d/heat": missing}
    assert host.requests() == ["spBv1.0/g/NCMD/n"]
    # The alias is that of the device.
    assert "refused" in host.send("NDATA/n", 4, {"alias": 2, "double_value": 1})["g/n"]
    assert (host.requests(after_s=1), host.requests()) == ([], ["spBv1.0/g/NCMD/n"])


def test_repeated_gaps_do_not_each_cost_a_reading_for_every_metric() -> None:
    host = Host()
    metrics = [{"name": f"m{number}", "datatype": DOUBLE, "double_value": 1} for number in range(200)]

    def lost(*sent: dict[str, Any]) -> list[str | None]:
        readings = host.host.receive("spBv1.0/g/NDATA/n", payload(7, *sent))
        return [item.key for item in readings if item.quality == "bad" and item.follows_loss]

    for _ in range(2):
        host.send("NBIRTH/n", 0, *metrics)
        assert len(lost(metrics[0])) == len(metrics)
        # A reading without a key is a gap of all keys, including those that are still bad.
        assert lost() == ["g/n/m0", None]
        host.send("DBIRTH/n/d", 8, metrics[1])
        host.send("DDEATH/n/d", 9)
        assert lost() == [None]
    host = Host()
    host.births()
    assert lost() == lost() == ["g/n/load", "g/n/d/heat"]


def test_a_metric_of_a_device_is_rejected_if_one_of_its_edge_node_has_the_same_key() -> None:
    def births(host: Host) -> dict[str | None, Any]:
        host.send("NBIRTH/n", 0, {"name": "d/x", "datatype": DOUBLE, "double_value": 1})
        return host.send("DBIRTH/n/d", 1, {"name": "x", "datatype": DOUBLE, "double_value": 2})

    assert "refused: the metric d/x of its edge node" in str(births(Host())["g/n/d/x"])
    assert births(Host(key="name")) == {"x": 2}


def test_a_new_birth_replaces_the_aliases() -> None:
    host = Host()
    host.births()
    restarted = "bad: the edge node g/n has restarted"
    speed = {"name": "speed", "alias": 1, "datatype": DOUBLE, "double_value": 1}
    assert host.send("NBIRTH/n", 0, speed) == {"g/n/load": restarted, "g/n/d/heat": restarted, "g/n/speed": 1}
    assert host.send("NDATA/n", 1, {"alias": 1, "double_value": 2}) == {"g/n/speed": 2}


STALE = {"keys": ["Quality"], "values": [{"int_value": 500}]}
TABLE = {"columns": ["a"], "types": [1], "rows": [{"elements": [{"int_value": 255}]}]}


@pytest.mark.parametrize(
    ("datatype", "metric", "expected"),
    [
        (1, {"int_value": 2**32 - 3}, -3),
        (3, {"int_value": 2**31}, -(2**31)),
        (4, {"long_value": 2**64 - 1}, -1),
        (7, {"long_value": 2**32 - 1}, 2**32 - 1),
        (8, {"long_value": 2**64 - 1}, 2**64 - 1),
        (11, {"boolean_value": False}, False),
        (12, {"string_value": ""}, ""),
        (17, {"bytes_value": b"\x01\xff"}, "01ff"),
        (16, {"dataset_value": TABLE}, [{"a": -1}]),
        (23, {"bytes_value": struct.pack("<2h", -30_000, 30_000)}, [-30_000, 30_000]),
        (32, {"bytes_value": b"\x03\x00\x00\x00\xa0"}, [True, False, True]),
        (33, {"bytes_value": b"a\0\0c\0"}, ["a", "", "c"]),
        (DOUBLE, {"double_value": 0, "is_null": True}, None),
        (DOUBLE, {"double_value": 1, "properties": STALE}, "bad: its quality is 500"),
        (23, {"bytes_value": b"\x01"}, "refused: its array ends within an item"),
        (INT16, {"int_value": 70_000}, "refused: its value does not fit the data type Int16"),
        (0, {"int_value": 1}, "refused: its value does not fit the data type Unknown"),
    ],
)
def test_data_types(datatype: int, metric: dict[str, Any], expected: object) -> None:
    assert Host().send("NBIRTH/n", 0, {"name": "m", "datatype": datatype, **metric}) == {"g/n/m": expected}


def test_templates_compression_and_malformed_messages() -> None:
    host = Host()
    members = {"metrics": [{"name": "rpm", "datatype": INT16, "int_value": 1}]}
    definition = {"name": "Motor", "datatype": 19, "template_value": members | {"is_definition": True}}
    motor = {"name": "motor", "alias": 4, "datatype": 19, "template_value": members}
    assert host.send("NBIRTH/n", 0, definition, motor) == {"g/n/motor/rpm": 1}
    change = payload(1, {"alias": 4, "template_value": {"metrics": [{"name": "rpm", "int_value": 65_534}]}})
    assert outcomes(host.host.receive("spBv1.0/g/NDATA/n", compressed(change))) == {"g/n/motor/rpm": -2}
    for topic, data in (("spBv1.0/g/NDATA/n", b"\xff\xff"), ("spBv1.0/g/DDATA/n", b""), ("spBv1.0", b"")):
        assert [item.quality for item in host.host.receive(topic, data)] == ["refused"]


def one_metric(datatype: int, **value: Any) -> bytes:
    return payload(0, {"name": "m", "datatype": datatype, **value})


LONG = "x" * 50_000
COSTLY: dict[str, Callable[[], bytes]] = {
    "names": lambda: one_metric(19, name=LONG, template_value={"metrics": [{"name": "a"}] * 2000}),
    "columns": lambda: one_metric(
        16, dataset_value=TABLE | {"columns": [LONG], "rows": [{"elements": [{}]}] * 2000}
    ),
    "metrics": lambda: b"\x12\0" * 70_000,
    # A metric with a data set, whose types are packed.
    "types": lambda: b"\x12\x89\x80\x40\x8a\x01\x84\x80\x40\x1a\x80\x80\x40" + bytes(1 << 20),
    "bools": lambda: one_metric(32, bytes_value=struct.pack("<I", 800_000) + bytes(100_000)),
    "numbers": lambda: one_metric(22, bytes_value=bytes(600_000)),
    "strings": lambda: one_metric(33, bytes_value=bytes(600_000)),
    "escapes": lambda: one_metric(12, string_value="\1" * 8_000_000),
    "size": lambda: bytes(9 << 20),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", COSTLY)
def test_a_message_that_expands_is_refused_as_a_whole_with_little_memory(kind: str) -> None:
    host = Host()
    message = compressed(COSTLY[kind]())
    tracemalloc.start()
    try:
        readings = host.host.receive("spBv1.0/g/NBIRTH/n", message)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(readings), readings[0].raw is message, peak_bytes < 32 << 20) == (1, True, True)
    assert "send smaller messages" in readings[0].reason
    host.births()


def test_the_metrics_of_a_message_share_one_budget() -> None:
    host = Host(value="name * value")
    assert host.send("NBIRTH/n", 0, {"name": "a", "datatype": 3, "int_value": 2}) == {"g/n/a": "aa"}
    results = host.send("NBIRTH/n", 0, *[{"name": "a", "datatype": 3, "int_value": 100_000}] * 100)
    assert [text[:3] for text in results.values()] == ["bad", "ref"]


@pytest.mark.slow
def test_a_large_birth_is_within_the_budget() -> None:
    names = [f"line-7/press/hydraulics/pressure-{number}" for number in range(20_000)]
    metrics = ({"name": name, "datatype": DOUBLE, "double_value": 1, "timestamp": AT_MS} for name in names)
    assert Host().send("NBIRTH/n", 0, *metrics) == {f"g/n/{name}": 1 for name in names}


class EdgeNode(Mosquitto):
    """Each message is a birth, because it does not listen for commands."""

    def connector(self) -> Callable[[], Source]:
        return partial(MqttSource, self.url, topics=["spBv1.0/#"], sparkplug=True)

    async def send(self, numbers: Sequence[int]) -> None:
        metrics = ({"name": "load", "datatype": DOUBLE, "double_value": number} for number in numbers)
        now_ms = time.time_ns() // 10**6
        await self.publish("spBv1.0/g/NBIRTH/n", [payload(0, metric, at_ms=now_ms) for metric in metrics])

    async def send_bad(self) -> None:
        await self.publish("spBv1.0/g/NDATA/n", [b"\xff\xff"])

    async def send_costly(self) -> None:
        await self.publish("spBv1.0/g/NBIRTH/other", [compressed(COSTLY["names"]())])


@pytest.mark.peers
class TestSource(SourceConformance):
    @pytest.fixture
    def peer(self) -> Any:
        yield from EdgeNode.fixture()


@pytest.mark.peers
async def test_an_edge_node_of_eclipse_tahu(broker: Mosquitto) -> None:
    """It is born before the source connects, so its first data have an unknown alias."""
    await broker.start()
    script = Path(__file__).parent / "support/sparkplug_node.js"
    edge = await asyncio.create_subprocess_exec(
        program("node"), script, broker.url, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert edge.stdout is not None and await edge.stdout.readline() == b"born\n"
        source = MqttSource(broker.url, topics=["spBv1.0/plant/#"], sparkplug=True)
        async with opened(source, declared("json")):
            items = await read_until(source, lambda items: outcomes(items).get("plant/edge/press/load") == -7)
            assert {key: value for key, value in outcomes(items).items() if key != "plant/edge/press"} == {
                "plant/edge/int8": -5,
                "plant/edge/int32": -70_000,
                "plant/edge/int64": -(2**40),
                "plant/edge/uint32": 4_000_000_000,
                "plant/edge/float": 1.5,
                "plant/edge/on": True,
                "plant/edge/text": "größe",
                "plant/edge/nothing": None,
                "plant/edge/table": [{"name": "a", "count": -2}],
                "plant/edge/motor/rpm": 900.5,
                "plant/edge/press/load": -7,
            }
            assert "no birth has declared" in items[0].reason
            edge.kill()
            items = await read_until(source, lambda items: any(item.quality == "bad" for item in items))
            assert outcomes(items)["plant/edge/press/load"] == "bad: the edge node plant/edge is offline"
    finally:
        if edge.returncode is None:
            edge.kill()
        await edge.communicate()
