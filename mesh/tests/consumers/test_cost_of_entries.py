"""What an entry costs a producer, a worker or a query, in Python calls so that speed does not matter."""

import asyncio
import sys
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.reading import read_ahead
from meshfold_native import OpenedFrames
from meshfold_testing.machine.scheduler import current

KWH = mf.route("{device}/power/kwh", int, retention="7d")
TOTALS = mf.route("worker/power/totals", int, retention="7d")
DEVICES = 8
ROUNDS = 60

pytestmark = pytest.mark.slow


@contextmanager
def calls_on(machine: str) -> Generator[Counter[str]]:
    calls = Counter[str]()

    def count(frame: FrameType, event: str, _: object) -> None:
        module = frame.f_globals.get("__name__", "")
        is_product = module.startswith("meshfold_") and not module.startswith("meshfold_testing")
        if event == "call" and is_product and current.process and current.process.machine.name == machine:
            calls[frame.f_code.co_qualname] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)


async def pipeline(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS, name="job", failover=True)


async def handler(node: mf.Node, stop: asyncio.Event) -> None:
    @node.on(KWH, name="job", batch=1024)
    async def ignore(values: list[int]) -> None:
        pass


@pytest.mark.parametrize(("app", "calls_max"), [(pipeline, 75), (handler, 130)])
async def test_an_entry_takes_few_calls_and_shares_its_signature_check(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, app: Any, calls_max: int
) -> None:
    mesh = simulated_mesh
    await mesh.start(("worker", app))
    devices = await mesh.start(*(f"device-{number}" for number in range(DEVICES)))
    signatures: list[int] = []

    async def publish(rounds: int) -> None:
        for _ in range(rounds):
            for device in devices:
                await device.publish(KWH.of(device.name), 1, until="broker")

    def counting(*given: Any) -> OpenedFrames[Any]:
        opened = OpenedFrames(*given)
        signatures.append(opened.signatures)
        return opened

    await publish(3)
    await mesh.advance(5)
    with mesh.pause("worker"):
        await publish(ROUNDS)
    monkeypatch.setattr(read_ahead, "OpenedFrames", counting)
    with calls_on("worker") as calls:
        await mesh.advance(0.3)
    entries = DEVICES * ROUNDS
    assert calls["Deduplicator.add_next"] + calls["Deduplicator.add"] >= entries
    assert sum(signatures) + calls["Opener.verify_stored"] <= entries / 4
    assert not calls["GraphRunner._capture"], "small entries without results need no checkpoint yet"
    assert calls.total() / entries <= calls_max, calls.most_common(20)


@pytest.mark.parametrize("key", [None, "phase 1"])
async def test_an_entry_of_a_history_takes_few_calls(simulated_mesh: SimulatedMesh, key: str | None) -> None:
    device, office = await simulated_mesh.start("device", "office")
    route = KWH.of("device")
    entries = 600
    for number in range(entries):
        await device.publish(route, number, key=f"phase {number % 3}", until="broker")
    await office.history(route, limit=1)
    with calls_on("office") as calls:
        history = await office.history(route, key=key)
    assert history.values == list(range(entries) if key is None else range(1, entries, 3))
    assert calls["Opener.verify_stored"] <= entries / 20
    assert calls.total() / entries <= 25, calls.most_common(20)


@pytest.mark.parametrize(("pause_s", "events", "calls_max"), [(0.1, 100, 220), (0.001, 1000, 33)])
async def test_an_event_of_a_busy_producer_takes_few_calls(
    simulated_mesh: SimulatedMesh, pause_s: float, events: int, calls_max: int
) -> None:
    route = KWH.of("device")

    async def publish(node: mf.Node, stop: asyncio.Event) -> None:
        await node.publish(route, 0, until="broker")
        await asyncio.sleep(5)
        with calls_on("device") as calls:
            for number in range(events):
                node.publish(route, number)
                await asyncio.sleep(pause_s)
        counted.append(calls)
        await stop.wait()

    counted: list[Counter[str]] = []
    await simulated_mesh.start(("device", publish))
    await simulated_mesh.until(lambda: counted, 60)
    assert counted[0].total() / events <= calls_max, counted[0].most_common(20)
