"""Snapshots, history and the identities of a source, on simulated time."""

import asyncio
import time
from typing import Any

import pytest

import meshfold as mf
from meshfold.connectors import Reading, Readings, Setup
from meshfold.core import time_weighted_mean
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.connectors import history_wait
from meshfold_mesh.connectors.last_values import LastValues
from meshfold_mesh.connectors.reading_run import ReadingRun
from meshfold_mesh.connectors.side_routes import quality_route
from meshfold_mesh.connectors.source_store import SourceStore
from meshfold_mesh.durable.disk.local_store import REMOVED

pytestmark = pytest.mark.slow

S = 10**9
TAGS, SUMS, MEANS = (
    mf.route(f"gateway/line/{name}", float, retention="1d") for name in ("tags", "sums", "means")
)
COPIES, LATER = (mf.route(f"reader/line/{name}", float, retention="1d") for name in ("copies", "later"))


class Device:
    """A peer that sends what a test gives it. An exception ends the connection."""

    replays = False

    def __init__(self, *kinds: str, **options: Any) -> None:
        self.kinds = kinds
        self.identity = "first"
        self.opened: list[tuple[str, bool]] = []
        self._options = options
        self._waiting: list[Reading | Exception] = []

    def send(self, value: float, at_s: float, kind: Any = "change", key: str = "a") -> None:
        self._waiting.append(Reading(value, key, int(at_s * S), kind=kind, partition="edge"))

    def cut(self) -> None:
        self._waiting.append(ConnectionResetError())

    async def open(self, setup: Setup) -> None:
        self.opened.append((setup.client, setup.is_replaced("the log", self.identity)))

    async def read(self) -> Readings:
        while not self._waiting:  # noqa: ASYNC110 - simulated time
            await asyncio.sleep(0.1)
        items: Any = self._waiting[:]
        self._waiting.clear()
        if isinstance(items[0], Exception):
            raise items[0]
        return Readings(items, b"offset")

    async def ack(self) -> None: ...

    async def close(self) -> None: ...

    async def app(self, node: Node, stop: asyncio.Event) -> None:
        node.source("device", self, into=TAGS, **self._options)
        node.pipe(TAGS).tumbling_window("1m", aggregate=mf.sum_()).into(SUMS)
        node.pipe(TAGS).tumbling_window("1m", aggregate=time_weighted_mean(), empty=True).into(MEANS)
        await stop.wait()


async def start(mesh: SimulatedMesh, device: Device) -> tuple[Node, int]:
    """Return a reader, and the second at which the present minute has begun."""
    _, reader = await mesh.start(("gateway", device.app), "reader")
    reader.pipe(TAGS).filter(lambda value: value != 1).into(COPIES)
    reader.pipe(COPIES).tumbling_window("1m", aggregate=mf.sum_()).into(LATER)
    await mesh.advance(61 - time.time() % 60)
    return reader, int(time.time()) // 60 * 60


async def results(reader: Node, of: Any = SUMS) -> list[tuple[float, bool]]:
    final = [event for event in await reader.history(of, key="a") if not event.provisional]
    return [(event.value, "STATE_PARTIAL" in event.taints) for event in final]


@pytest.mark.parametrize("fault", ["reconnect", "restart", "crash"])
async def test_a_snapshot_counts_only_if_its_value_has_changed(
    simulated_mesh: SimulatedMesh, fault: str
) -> None:
    mesh, device = simulated_mesh, Device("snapshot")
    reader, start_s = await start(mesh, device)
    device.send(10, start_s, "snapshot")
    device.send(20, start_s + 1)
    for value, at_s in ((20, start_s + 1), (20, None), (5, None), (5, None)):
        await mesh.advance(3)
        if fault == "reconnect":
            device.cut()
        elif fault == "restart":
            await mesh.restart("gateway")
        else:
            mesh.kill("gateway")
            mesh.launch("gateway")
        await mesh.advance(5)
        device.send(value, at_s or time.time(), "snapshot")
    await mesh.advance(start_s + 125 - time.time())
    assert (await reader.history(quality_route(TAGS), key="a"))[-1].value.quality == "good"
    device.send(1, time.time())
    await mesh.advance(10)
    assert await results(reader) == [(35, False)]
    assert (await results(reader, MEANS))[1] == (5, False)


async def test_a_snapshot_that_another_node_may_have_published_is_marked(
    simulated_mesh: SimulatedMesh,
) -> None:
    reader, start_s = await start(simulated_mesh, device := Device("snapshot", failover=True))
    device.send(10, start_s, "snapshot")
    await simulated_mesh.advance(2)
    assert [(gap.reason, gap.key) for gap in (await reader.history(TAGS)).gaps] == [("repeat", "a")]


@pytest.mark.parametrize(
    ("birth", "max_age"), [(0, None), (30, None), (0, 300), pytest.param(0, 3600, marks=pytest.mark.soak)]
)
async def test_history_reaches_its_window_although_changes_overtake_it(
    simulated_mesh: SimulatedMesh, birth: float, max_age: int | None
) -> None:
    mesh, device = simulated_mesh, Device("snapshot", "history", max_age=max_age)
    reader, start_s = await start(mesh, device)
    device.send(10, start_s)
    await mesh.advance(180)
    # A birth can have the last stored reading, with its time.
    device.send(birth, start_s + 30 if birth else time.time(), "snapshot")
    for value in (30, 20):
        await mesh.advance(history_wait.WAIT_S - 5)
        device.send(value, start_s + value, "history")
        device.send(1, time.time(), key="other")
    await mesh.advance(max_age + 100 if max_age else 20)
    assert (await results(reader))[0] == (await results(reader, LATER))[0] == (60, False)


async def test_a_first_snapshot_waits_for_the_history_of_each_key(simulated_mesh: SimulatedMesh) -> None:
    mesh, device = simulated_mesh, Device("snapshot", "history")
    reader, start_s = await start(mesh, device)
    device.send(0, time.time(), "snapshot")
    for key in "ba":
        for before_s in (110, 100, 50):
            await mesh.advance(2)
            device.send(before_s, start_s - before_s, "history", key)
    await mesh.advance(history_wait.WAIT_S + 5)
    assert await results(reader) == await results(reader, LATER) == [(210, False), (50, False)]


async def test_a_mesh_that_cannot_wait_yet_marks_the_results(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.connectors.source_origins.HOLDING_LEVEL", 1000)
    reader, start_s = await start(simulated_mesh, device := Device("snapshot", "history"))
    device.send(10, start_s)
    await simulated_mesh.advance(120)
    device.send(0, time.time(), "snapshot")
    await simulated_mesh.advance(5)
    assert await results(reader) == [(10, True)]


async def test_history_after_the_wait_is_a_gap(simulated_mesh: SimulatedMesh) -> None:
    mesh, device = simulated_mesh, Device("snapshot", "history")
    reader, start_s = await start(mesh, device)
    await mesh.advance(10)
    device.send(10, time.time(), "snapshot")
    await mesh.advance(history_wait.WAIT_S + 5)
    device.send(20, start_s + 2, "history")
    await mesh.advance(60)
    device.send(1, time.time())
    await mesh.advance(5)
    assert await results(reader) == [(30, True)]


async def test_a_wait_that_reaches_its_limit_marks_the_results(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_wait, "WAIT_S_MAX", 20)
    mesh, device = simulated_mesh, Device("snapshot", "history")
    reader, start_s = await start(mesh, device)
    device.send(10, start_s)
    await mesh.advance(120)
    device.send(0, time.time(), "snapshot")
    for second in range(1, 9):
        await mesh.advance(5)
        device.send(1, start_s + second, "history")
    await mesh.advance(30)
    assert (await results(reader))[0][1]


async def test_another_identity_is_one_gap(simulated_mesh: SimulatedMesh) -> None:
    mesh, device = simulated_mesh, Device()
    device.replays = True
    reader, _ = await start(mesh, device)
    for device.identity in ("first", "second", "second"):
        device.send(1, time.time())
        await mesh.advance(2)
        await mesh.restart("gateway")
        await mesh.advance(2)
    assert [is_replaced for _, is_replaced in device.opened] == [False, False, True, False]
    assert [gap.reason for gap in (await reader.history(TAGS)).gaps] == ["source"]


@pytest.mark.parametrize("has_run", [False, True])
async def test_the_name_of_a_client_has_the_mesh_unless_it_has_run_without(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, has_run: bool
) -> None:
    async def unsaved(_: object) -> str:
        return "meshfold-gateway-device"

    mesh, device = simulated_mesh, Device()
    with monkeypatch.context() as patch:
        if has_run:
            patch.setattr(SourceStore, "choose_client", unsaved)
        await start(mesh, device)
    device.send(1, time.time())
    await mesh.advance(2)
    await mesh.restart("gateway")
    await mesh.advance(2)
    (client,) = {client for client, _ in device.opened}
    assert (client == "meshfold-gateway-device") == has_run and client.endswith("-gateway-device")


def test_last_values_wait_for_their_level_and_take_little_room() -> None:
    stored: dict[str, bytes] = {}
    last = LastValues(TAGS, "", (), is_current=True)
    for number in range(100):
        last.record(ReadingRun([Reading(float(number), str(number % 7))], [number]))
        stored |= last.take_values(4 if number < 10 else 5)
        stored = {key: value for key, value in stored.items() if value != REMOVED}
        assert (0 < len(stored) < 16) == (number >= 10)
    reopened = LastValues(TAGS, "", stored.values(), is_current=True)
    assert [number for number in range(100) if reopened.has(str(number % 7), float(number))] == [
        *range(93, 100)
    ]
