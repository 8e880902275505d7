"""The line protocol against InfluxDB."""

import contextlib
import math
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import events_of, opened
from connectors.tests.support.real_peers import Server, program
from mesh.tests.support.versions import replace, withdraw
from mesh.tests.support.window_results import result
from meshfold.connectors import Influx, Setup, Sink, Tls
from meshfold.connectors.conformance import SinkConformance
from meshfold.core import Graph, Schema, route
from meshfold.core.errors import ConfigError, Rejected

pytestmark = pytest.mark.peers


class InfluxDb(Server):
    is_exactly_once = True

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.command = [program("influxd"), "-config", os.devnull]
        self.url = f"http://127.0.0.1:{self.port}"
        self.client: dict[str, Any] = {"trust_env": False, "verify": False}
        self.options["env"] = {
            "INFLUXDB_REPORTING_DISABLED": "true",
            "INFLUXDB_MONITOR_STORE_ENABLED": "false",
            "INFLUXDB_HTTP_BIND_ADDRESS": f"127.0.0.1:{self.port}",
            "INFLUXDB_BIND_ADDRESS": f"127.0.0.1:{self.free_port()}",
            "INFLUXDB_META_DIR": "meta",
            "INFLUXDB_DATA_DIR": "data",
            "INFLUXDB_DATA_WAL_DIR": "wal",
        }

    async def query(self, text: str) -> list[list[Any]]:
        async with httpx.AsyncClient(**self.client) as client:
            answer = await client.post(f"{self.url}/query", params={"q": text, "db": "plant", "epoch": "ns"})
        return [row for series in answer.json()["results"][0].get("series", ()) for row in series["values"]]

    async def answers(self) -> bool:
        with contextlib.suppress(httpx.TransportError):
            await self.query("CREATE USER gateway WITH PASSWORD 'sesame' WITH ALL PRIVILEGES")
            await self.query("CREATE DATABASE plant")
            return True
        return False

    def use_smallest_limits(self) -> None:
        self.options["env"]["INFLUXDB_HTTP_MAX_BODY_SIZE"] = "500"

    async def recreate(self) -> None:
        await self.query("DROP DATABASE plant")
        await self.query("CREATE DATABASE plant")

    def connector(self) -> Callable[[], Sink]:
        return partial(Influx, f"{self.url}/write?db=plant", measurement="numbers")

    async def received(self) -> list[float]:
        return [value for _, value in await self.query("SELECT value FROM numbers")]

    async def rejected_event(self) -> tuple[float, str]:
        return math.inf, "a"


@pytest.fixture
def peer() -> Iterator[InfluxDb]:
    yield from InfluxDb.fixture()


class TestSink(SinkConformance):
    pass


async def test_an_update_overwrites_its_point_unless_that_is_final(peer: InfluxDb) -> None:
    async def points() -> list[list[Any]]:
        return [row[1:] for row in await peer.query("SELECT value, provisional FROM numbers")]

    await peer.start()
    totals = route("hub/line/totals", float)
    publish = partial(result, Graph(), totals)
    sink = peer.connector()()
    await sink.open(setup := Setup("tested", "tested", totals))
    try:
        await sink.write([first := publish(1, 10.0), publish(2, 20.0)], b"")
        await sink.write([publish(2, 21.0)], b"")
        assert await points() == [[10, True], [21, True]]
        await sink.write([publish(1, 11.0), publish(1, 12.0, final=True)], b"")
        await sink.write([first], b"")
        assert (await points(), setup.problems.open()) == ([[12, False], [21, True]], [])
        await sink.write([publish(2, 22.0, key="high")], b"")
        assert setup.counters["stale"] == 1 and "key=all" in setup.problems.lines()[0]
    finally:
        await sink.close()


@dataclass
class Record:
    count: int
    mean: float
    note: str
    is_on: bool


async def test_fields_escapes_a_conflict_of_types_tls_and_a_login(
    peer: InfluxDb, certificates: Certificates
) -> None:
    peer.options["env"] |= {
        "INFLUXDB_HTTP_AUTH_ENABLED": "true",
        "INFLUXDB_HTTP_HTTPS_ENABLED": "true",
        "INFLUXDB_HTTP_HTTPS_CERTIFICATE": str(certificates.server.cert),
        "INFLUXDB_HTTP_HTTPS_PRIVATE_KEY": str(certificates.server.key),
    }
    peer.url = peer.url.replace("http", "https")
    peer.client["auth"] = ("gateway", "sesame")
    await peer.start()
    url = peer.url.replace("//", "//gateway@") + "/write?db=plant"
    make = partial(Influx, url, measurement="a b", tags={"site": "x,y"}, tls=certificates.client)
    records = route("hub/line/records", Record)
    (event,) = events_of(records, Record(1, 2, 'a "b"\n\\', True), key="k =,")
    async with opened(sink := make(password="sesame"), records):
        await sink.write([event], b"")
    rows = await peer.query('SELECT count, mean, note, is_on, "key", site FROM "a b"')
    assert rows == [[event.time, 1, 2, 'a "b"\n\\', True, "k =,", "x,y"]]
    for kind, value in ((float, 1.0), (int, 2), (str, "one")):
        values = route("hub/line/values", kind)
        async with opened(sink, values):
            with pytest.raises(ConfigError, match="conflict") if kind is str else contextlib.nullcontext():
                await sink.write(events_of(values, value), b"")
    with pytest.raises(ConnectionError, match="mismatch"):
        async with opened(make(password="sesame", tls=Tls(certificates.ca, server_name="other.local"))):
            pass
    with pytest.raises(ConfigError, match="401"):
        async with opened(make(password="wrong")):
            pass


@dataclass
class Lap:
    time: int
    km: float


async def test_a_field_named_time_and_any_tag_are_kept(peer: InfluxDb) -> None:
    await peer.start()
    laps = route("hub/line/laps", Lap)
    (event,) = events_of(laps, Lap(82, 5.5))
    async with opened(sink := peer.connector()(), laps):
        await sink.write([event], b"")
    assert await peer.query("SELECT km, time_ FROM numbers") == [[event.time, 5.5, 82]]
    tags = {"a\nb": "a%0Ab", "C:\\data\\": "C:\\data%5C", "a\\,b=c": "a%5C,b=c", "1\xa0m": "1\xa0m"}
    async with opened(sink, laps):
        await sink.write([events_of(laps, Lap(1, 0.0), key=key)[0] for key in tags], b"")
    rows = await peer.query('SELECT km, "key" FROM numbers WHERE km = 0')
    assert {row[-1] for row in rows} == set(tags.values())


async def test_nested_values_tags_overwrites_and_a_conflict_of_one_event(peer: InfluxDb) -> None:
    await peer.start()
    plugs = route("hub/line/plugs", Schema.json(dict[str, Any]))
    publish = partial(Graph().publish, plugs, time=7)
    sink = Influx(f"{peer.url}/write?db=plant", measurement="plugs", tag_fields=["at.room"])
    await sink.open(setup := Setup("tested", "tested", plugs))
    try:
        events = [publish({"at": {"room": room}, "energy": {"watt": [1, 2.5]}}) for room in "ab"]
        for _ in range(2):
            await sink.write([*events, publish({"energy": None})], b"")
        assert (setup.counters["empty"], setup.problems.open()) == (2, [])
        with pytest.raises(Rejected, match="overwrite .*at.room=b"):
            await sink.write(
                [publish({"at": {"room": room}, "energy": {"watt": [1.5]}}) for room in "bc"], b""
            )
        with pytest.raises(Rejected, match="conflict"):
            await sink.write([publish({"energy": {"watt": ["off"]}})], b"")
    finally:
        await sink.close()
    rows = await peer.query('SELECT "at.room", "energy.watt.0", "energy.watt.1" FROM plugs')
    assert sorted(rows) == [[7, "a", 1, 2.5], [7, "b", 1, 2.5], [7, "c", 1.5, None]]


async def test_an_int_that_has_become_a_float_is_written_beside_the_old_field(peer: InfluxDb) -> None:
    await peer.start()
    counts, sink = route("hub/line/counts", int), peer.connector()()
    async with opened(sink, counts):
        await sink.write(events_of(counts, 1), b"")
    await sink.open(setup := Setup("tested", "tested", widened := route("hub/line/counts", float)))
    try:
        await sink.write(events_of(widened, 2.0, 2.5), b"")
    finally:
        await sink.close()
    rows = await peer.query("SELECT value, value_float FROM numbers")
    assert [row[1:] for row in rows] == [[1, None], [None, 2], [None, 2.5]]
    assert "value_float" in setup.problems.lines()[0]


async def test_corrections_overwrite_or_delete_their_points(peer: InfluxDb) -> None:
    async def current() -> list[float]:
        return [value for _, value in await peer.query("SELECT value FROM numbers")]

    await peer.start()
    totals = route("hub/line/totals", float)
    graph = Graph()
    first, second, third = events = [graph.publish(totals, float(n), time=n, key="a") for n in (1, 2, 3)]
    async with opened(sink := peer.connector()(), totals):
        await sink.write(events, b"")
        await sink.write([replace(graph, first, 11.0), withdrawal := withdraw(graph, second)], b"")
    assert await current() == [11, 3]
    async with opened(sink := peer.connector()(), totals):
        await sink.write([replace(graph, withdrawal, 12.0), withdraw(graph, third)], b"")
        assert await current() == [11, 12]
        await sink.write([graph.publish(totals, 4.0, time=3, key="a")], b"")
    assert await current() == [11, 12, 4]


async def test_a_correction_with_other_tags_deletes_the_earlier_point_or_warns(peer: InfluxDb) -> None:
    await peer.start()
    records = route("hub/line/records", Record)
    graph = Graph()
    first = graph.publish(records, Record(1, 1.0, "north", True))
    second = replace(graph, first, Record(2, 1.0, "south", True))
    for events, stale in (([first, second], 0), ([withdraw(graph, second)], 1)):
        sink = peer.connector()(tag_fields=["note"])
        await sink.open(setup := Setup("tested", "tested", records))
        for event in events:
            await sink.write([event], b"")
        await sink.close()
        rows = await peer.query("SELECT count FROM numbers")
        assert ([row[1] for row in rows], setup.counters["stale"], len(setup.problems.open())) == (
            [2],
            stale,
            stale,
        )


async def test_a_withdrawal_deletes_only_its_own_point_whatever_its_names_are(peer: InfluxDb) -> None:
    await peer.start()
    totals = route("hub/line/totals", float)
    graph = Graph()
    keys = [None, "a", "a' OR 'b' = 'b", 'x\\y, z="\\']
    events = [graph.publish(totals, float(number), time=5, key=key) for number, key in enumerate(keys)]
    name = 'a "b", c=d'
    async with opened(sink := Influx(f"{peer.url}/write?db=plant", measurement=name), totals):
        await sink.write(events, b"")
        for gone, event in enumerate(events, 1):
            await sink.write([withdraw(graph, event)], b"")
            assert sorted(value for _, value in await peer.query("SELECT value FROM /a/")) == [
                *range(gone, 4)
            ]


async def test_a_point_that_cannot_be_deleted_is_marked_and_reported(peer: InfluxDb) -> None:
    peer.options["env"]["INFLUXDB_HTTP_AUTH_ENABLED"] = "true"
    peer.client["auth"] = ("gateway", "sesame")
    await peer.start()
    await peer.query("CREATE USER writer WITH PASSWORD 'sesame'; GRANT WRITE ON plant TO writer")
    totals = route("hub/line/totals", float)
    graph = Graph()
    first = graph.publish(totals, 1.0)
    url = peer.url.replace("//", "//writer@")
    sink = Influx(f"{url}/write?db=plant", measurement="numbers", password="sesame")
    await sink.open(setup := Setup("tested", "tested", totals))
    rows = []
    for event in (first, withdrawal := withdraw(graph, first), replace(graph, withdrawal, 2.0)):
        await sink.write([event], b"")
        rows += [row[1:] for row in await peer.query("SELECT value, withdrawn FROM numbers")]
    await sink.close()
    assert rows == [[1, None], [1, True], [2, False]]
    assert "cannot delete them" in setup.problems.lines()[0]
