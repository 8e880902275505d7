"""How the messages of MQTT, Kafka, NATS and serial lines become readings."""

import json
import struct
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from connectors.tests.support.direct import declared
from meshfold.actors import Network, template
from meshfold.connectors import Reading, Setup
from meshfold.core import Graph
from meshfold.core.errors import ConfigError
from meshfold_connectors.decoder import MessageDecoder

TOPIC = "tele/plug-1/SENSOR"
ROOM = {"celsius": "float?", "valve?": {"on": "bool"}}


def ns(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000) * 10**6


class Device:
    def __init__(self, schema: Any = "float", *, nullable: bool = False, **fields: Any) -> None:
        self.setup = Setup("tested", "tested", declared(schema, nullable=nullable))
        self._decoder = MessageDecoder(fields)
        self._decoder.bind(self.setup)

    def send(self, message: Any, key: str | bytes = TOPIC, **options: Any) -> list[Reading]:
        payload = message if isinstance(message, bytes | None) else json.dumps(message).encode()
        return self._decoder.decode(payload, TOPIC, key, **options)

    def warnings(self) -> str:
        return "".join(self.setup.problems.lines())


@pytest.mark.parametrize(
    ("schema", "value", "message", "expected"),
    [
        ("float", None, "219", 219.0),
        ("float", None, b"\xef\xbb\xbf+021.5\r\n\0", 21.5),
        ("float", "value / 10", 215, 21.5),
        ("float", "value / 10", {"value": 215}, 21.5),
        ("float", "uplink.gateways[0].rssi", {"uplink": {"gateways": [{"rssi": -80}]}}, -80.0),
        ("float", "replace(split(message, ';')[-1], ',', '.')", b"a;1,5", 1.5),
        ("float", "extract(message, '([-.0-9]+) kg')", b"ST,GS, 12.5 kg", 12.5),
        ("int", None, str(2**60 + 1), 2**60 + 1),
        ("int", None, 3.0, 3),
        ("int", "unpack('>h', from_base64(data), 1)", {"data": "Af/+"}, -2),
        ("bool", None, b"OFF", False),
        ("bool", None, 1, True),
        ("bool", "bit(to_int(flags, 16), 4)", {"flags": "0x10"}, True),
        ("str", "line", b'{\n"line": "a\tb\r\n"}', "a\tb\r\n"),
        ("str", None, b"1.10", "1.10"),
        ("bytes", None, b"\xff\0", b"\xff\0"),
        (["float"], None, ["1", 2], [1.0, 2.0]),
        ("json", None, b'{"a": -nan, "b": "\\" nan"}', {"a": None, "b": '" nan'}),
        (ROOM, None, {"celsius": "1.5", "valve": {"on": "ON"}}, {"celsius": 1.5, "valve": {"on": True}}),
        (ROOM, {"celsius": "t.c", "valve": {"on": "output"}}, {"t": {"c": 1}}, {"celsius": 1.0}),
    ],
)
def test_values_are_converted_to_the_schema(schema: Any, value: Any, message: Any, expected: Any) -> None:
    (reading,) = Device(schema, value=value).send(message)
    assert (reading.reason, repr(reading.value)) == ("", repr(expected))


@pytest.mark.parametrize(("at", "time_ns"), [("2024-01-01T09:00Z", ns("2024-01-01T09:00Z")), ("never", None)])
def test_an_invalid_reading_keeps_its_time_if_it_has_one(at: str, time_ns: int | None) -> None:
    (reading,) = Device(value="v", valid="ok", time="at").send({"ok": False, "at": at})
    assert (reading.quality, reading.time) == ("bad", time_ns)


@pytest.mark.parametrize(
    ("schema", "fields", "payload", "outcome"),
    [
        ("float", {}, b"1,5", "refused: the value is"),
        ("int", {}, b"1.5", "not an integer"),
        ("bool", {}, b"2", "not a bool"),
        ("float", {}, b"nan", "bad: its value is NaN"),
        ("float", {"value": "v"}, b'{"v": null}', "bad: its value is null"),
        ("float", {"value": "v", "valid": "q"}, b'{"v": 0, "q": false}', "bad: valid"),
        ("float", {"value": "v"}, b'{"v": 1', "not JSON"),
        ("float", {"value": "v", "where": "exists(v)"}, b'{"v": 1', "not JSON"),
        ("float", {"value": "v", "key": "name"}, b'{"v": 1}', 'refused: key = "name"'),
        ("float", {"time": "1704067200"}, b"1", "no time unit"),
        ("float", {"time": "'2024-01-01T09:00'"}, b"1", "no time zone"),
        ("float", {"time": "'2024-03-31T02:30'", "time_zone": "Europe/Berlin"}, b"1", "does not exist"),
        ("float", {"each": "message"}, str([1] * 20_000).encode(), "more than 16384 items"),
        ("json", {}, b"[" * 100_000, "not JSON"),
        (ROOM, {}, b'{"valve": {"on": "half"}}', 'refused: valve.on is "half"'),
        ({"a": "int", "b": "int"}, {}, b'{"a": 1}', "`b`"),
    ],
    ids=range(16),
)
def test_nothing_is_guessed(schema: Any, fields: Any, payload: bytes, outcome: str) -> None:
    (reading,) = Device(schema, **fields).send(payload)
    assert outcome in f"{reading.quality}: {reading.reason}" and reading.raw == payload


@pytest.mark.parametrize(
    ("time", "fields"),
    [
        (1704067200.123, {"time_unit": "s"}),
        ("1704067200123", {"time_unit": "ms"}),
        (1704067200123000, {"time_unit": "us"}),
        ("2024-01-01 01:00:00.123+0100", {"time_zone": "Asia/Tokyo"}),
        ("2024-01-01T09:00:00.123", {"time_zone": "Asia/Tokyo"}),
        ("01.01.24 00:00:00.123", {"time_format": "%d.%m.%y %H:%M:%S.%f", "time_zone": "UTC"}),
    ],
)
def test_times_are_exact(time: Any, fields: Any) -> None:
    device = Device(value="1", time="coalesce(at, message_time)", **fields)
    assert device.send({"at": time})[0].time == ns("2024-01-01T00:00:00.123Z")
    assert device.send({}, time_ns=7)[0].time == 7


def test_a_local_time_that_occurs_twice_is_the_one_near_its_arrival() -> None:
    device = Device(value="1", time="message", time_zone="Europe/Berlin")
    for instant in (ns("2024-10-27T00:30Z"), ns("2024-10-27T01:30Z")):
        assert device.send("2024-10-27T02:30:00", time_ns=instant + 10**9)[0].time == instant


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 10, 30, 45, 60, 120])
@pytest.mark.parametrize("delay", [0, 20, 60, 90, 5000])
@pytest.mark.parametrize("size", [1, 4, 1000])
def test_delayed_local_times_are_true_or_refused(step: int, delay: int, size: int) -> None:
    """`step` and `delay` are in minutes, and a message has `size` readings."""
    device = Device(each="message", value="1", time="item", time_zone="Europe/Berlin")
    times_s = [ns("2024-10-27T00:00Z") // 10**9 + 60 * minute for minute in range(-240, 300, step)]
    for start in range(0, len(times_s), size):
        part = times_s[start : start + size]
        texts = [f"{datetime.fromtimestamp(at_s, ZoneInfo('Europe/Berlin')):%F %T}" for at_s in part]
        for reading, at_s in zip(
            device.send(texts, time_ns=(part[-1] + 60 * delay) * 10**9), part, strict=True
        ):
            assert reading.time == at_s * 10**9 or (step >= 60 and reading.quality == "refused")


def test_a_single_old_local_time_that_occurs_twice_is_reported() -> None:
    fields: Any = {"value": "1", "time": "at", "time_zone": "Europe/Berlin"}
    message = {"at": "2024-10-27T02:30:00"}
    (reading,) = Device(**fields).send(message)
    assert reading.quality == "refused" and "occurs twice" in reading.reason
    with Graph() as graph:
        net = Network(graph, "hook")
        net.add("it", template("decode", fields=fields))
        net.start()
        graph.publish(net.route("it.in"), {"headers": {}, "body": message}, time=ns("2024-10-27T06:00Z"))
        skipped = graph.latest(net.route("it.skipped"))
    assert skipped is not None and "occurs twice" in skipped.value


def test_each_item_has_its_own_key_time_id_and_quality() -> None:
    device = Device(
        each="values", key="topic[1] + '/' + tag", value="v", time="t", time_unit="ns", id="message.n"
    )
    items = [
        {"tag": tag, "v": value, "t": time}
        for time, (tag, value) in enumerate(zip("aab", "12x", strict=True))
    ]
    readings = device.send({"n": 7, "values": items})
    assert [(item.key, item.value, item.time) for item in readings] == [
        ("plug-1/a", 1, 0),
        ("plug-1/a", 2, 1),
        ("plug-1/b", None, 2),
    ]
    assert len({item.id for item in readings}) == 3 and json.loads(readings[2].raw or b"") == items[2]


def test_nested_objects_are_split() -> None:
    device = Device(each=["message", "values"], where="item_key != 'rssi'", time="parent.at", time_unit="ns")
    readings = device.send(
        {"x": {"at": 1, "values": {"t": 5, "rssi": 0}}, "y": {"at": 2, "values": {"t": 6}}}, "k"
    )
    assert [(item.key, item.value, item.time) for item in readings] == [("k/x/t", 5, 1), ("k/y/t", 6, 2)]


def test_other_messages_are_skipped_and_only_a_source_without_readings_warns() -> None:
    device = Device(ROOM, where="not exists(test)", key="name")
    assert device.send({"level": "info"}) == [] and "none of the fields" in device.warnings()
    assert device.send({"celsius": 1, "name": "a"})
    assert device.send({"celsius": 1, "test": 1}) == device.send(b"") == []
    assert (device.warnings(), device.setup.counters["skipped"]) == ("", 3)
    device.send({"name": "a", "lux": 1, "valve": {"on": 1, "watt": 2}})
    assert "'lux', 'valve.watt'" in device.warnings() and device.setup.counters["unknown_fields"] == 2


def test_binary_keys_headers_and_tombstones() -> None:
    assert Device().send(1, b"\0\xff")[0].key == "00ff"
    device = Device(
        ROOM, nullable=True, value="after", key="headers.site + to_text(unpack('>H', message_key))"
    )
    (reading,) = device.send(None, b"\0\xff", headers=[("site", b"n"), ("trace", b"\xff"), ("empty", None)])
    assert (reading.key, reading.value, reading.quality) == ("n255", None, "good")
    assert "nullable = true" in Device(ROOM).send(None)[0].reason


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"vaule": "a"}, "unknown field `vaule`"),
        ({"value": "a +"}, "fields.value is not an expression"),
        ({"time": "t", "time_zone": "Berlin"}, "unknown time zone"),
        ({"time_unit": "s"}, "set `time`"),
    ],
)
def test_invalid_fields_are_rejected_before_connecting(fields: Any, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        MessageDecoder(fields)


@pytest.mark.slow
@given(st.binary(max_size=12), st.sampled_from("<>"), st.sampled_from("bBhHiIq"), st.integers(-14, 14))
def test_binary_payloads_are_read_as_in_python(payload: bytes, order: str, code: str, start: int) -> None:
    readings = Device("int", value=f"unpack('{order}{code}', message_bytes[{start}:])").send(payload)
    fits = len(payload[start:]) >= struct.calcsize(order + code)
    expected = struct.unpack_from(order + code, payload[start:]) if fits else ()
    assert tuple(item.value for item in readings if item.quality == "good") == expected


@pytest.mark.parametrize(
    ("name", "config"),
    [
        (
            "compute",
            {
                "expression": "{'celsius': to_float(body.celsius)}",
                "key": "headers.site + path[-1:]",
                "time": "to_ns(body.at, 's')",
            },
        ),
        ("decode", {"fields": {"key": "headers.site + topic[1]", "time": "at", "time_unit": "s"}}),
    ],
)
def test_an_actor_gives_an_http_request_its_key_and_time(name: str, config: Any) -> None:
    at_s = int(datetime.now(UTC).timestamp()) - 3600
    with Graph() as graph:
        net = Network(graph, "hook")
        net.add("it", template(name, **config), types={"out": declared(ROOM).schema})
        net.start()
        net.publish(
            "it.in", {"path": "/rooms/7", "headers": {"site": "n"}, "body": {"celsius": "1.5", "at": at_s}}
        )
        event = graph.latest(net.route("it.out"))
    assert event is not None and event.parents
    assert (event.key, event.time, event.value) == ("n7", at_s * 10**9, {"celsius": 1.5})


ITEMS = [{"tag": "a", "v": 1}] * 2000
LONG = "x" * 16_000


@pytest.mark.parametrize(
    ("schema", "fields", "message", "limit"),
    [
        ("float", {"key": "message.long + tag", "value": "v"}, {"long": LONG}, "over 8 MiB"),
        ("float", {"id": "message.long + tag", "value": "v"}, {"long": LONG}, "over 8 MiB"),
        ("str", {"value": "message.long"}, {"long": LONG}, "over 8 MiB"),
        ("str", {"value": "tag * message.times"}, {"times": 10**6}, "over 8 MiB"),
        ("int", {"value": "length(replace(message.long, 'x', message.long))"}, {"long": LONG}, "over 8 MiB"),
        ("float", {"each": ["message.outer", "message.all"]}, {"outer": {LONG: 1}}, "over 8 MiB"),
        ("float", {"each": ["all", "message.all"], "value": "v"}, {}, "16384 items"),
        ("json", {"value": "message.nested"}, {"nested": [[]] * 1000}, "524288 values"),
        ("int", {"each": [], "value": "length(many)"}, {"many": [0] * 600_000}, "524288 values"),
        ("float", {"where": "message.long == ''"}, {"long": LONG * 10}, "256 MiB"),
        ("int", {"value": "length(tag * message.times)"}, {"times": 10**6}, "256 MiB"),
        ("bool", {"each": [], "value": "all in lists"}, {"lists": [[]] * 1000}, "over 8 MiB"),
        ("float", {"value": "v"}, {"long": LONG * 530}, "larger than 8 MiB"),
    ],
    ids=range(13),
)
def test_a_message_that_exceeds_its_budget_is_refused_as_a_whole(
    schema: str, fields: dict[str, Any], message: dict[str, Any], limit: str
) -> None:
    fields = {"each": "all"} | fields
    (reading,) = Device(schema, **fields).send({"all": ITEMS} | message)
    assert (reading.quality, reading.key) == ("refused", TOPIC) and limit in reading.reason


def test_a_long_default_key_counts_for_each_item_and_the_next_message_has_a_new_budget() -> None:
    device = Device(each="all", value="v")
    (reading,) = device.send({"all": ITEMS}, LONG)
    assert reading.quality == "refused"
    assert [reading.quality for reading in device.send({"all": ITEMS})] == ["good"] * len(ITEMS)


def test_the_largest_usual_message_is_within_the_budget() -> None:
    devices = [{"name": f"press-{number}", "tags": ITEMS[:8]} for number in range(1800)]
    key = "topic[1] + '/' + parent.name + '/' + tag"
    device = Device(each=["devices", "tags"], key=key, value="v", time="message.at", time_unit="s")
    readings = device.send({"at": 1704067200, "devices": devices})
    assert [reading.quality for reading in readings] == ["good"] * 14_400


@pytest.mark.parametrize("status", [200, 203, 302, 404, 503])
def test_only_a_successful_http_response_gives_a_reading(status: int) -> None:
    with Graph() as graph:
        net = Network(graph, "poll")
        net.add("it", template("decode", fields={"value": "watt"}))
        net.start()
        net.publish("it.in", {"status": status, "headers": {}, "body": {"watt": 0}})
        reading = graph.latest(net.route("it.out"))
        count, failures = graph.failures()
    assert (reading is None, count) == ((False, 0) if status < 300 else (True, 1))
    assert status < 300 or f"the response has the status {status}" in str(failures)
