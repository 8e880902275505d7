"""What an entry of a fleet's backlog costs a worker, in Python calls so that speed does not matter."""

import asyncio
import sys
from collections import Counter
from types import FrameType
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_testing.machine.scheduler import current

KWH = mf.route("{device}/power/kwh", int, retention="7d")
TOTALS = mf.route("worker/power/totals", int, retention="7d")
DEVICES = 8
ROUNDS = 60

pytestmark = pytest.mark.slow


async def pipeline(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS, name="job", failover=True)


async def handler(node: mf.Node, stop: asyncio.Event) -> None:
    @node.on(KWH, name="job", batch=1024)
    async def ignore(values: list[int]) -> None:
        pass


@pytest.mark.parametrize(("app", "calls_max"), [(pipeline, 135), (handler, 160)])
async def test_an_entry_takes_few_calls_and_shares_its_signature_check(
    simulated_mesh: SimulatedMesh, app: Any, calls_max: int
) -> None:
    mesh = simulated_mesh
    await mesh.start(("worker", app))
    devices = await mesh.start(*(f"device-{number}" for number in range(DEVICES)))
    calls = Counter[str]()

    async def publish(rounds: int) -> None:
        for _ in range(rounds):
            for device in devices:
                await device.publish(KWH.of(device.name), 1, until="broker")

    def count(frame: FrameType, event: str, _: object) -> None:
        module = frame.f_globals.get("__name__", "")
        is_product = module.startswith("meshfold_") and not module.startswith("meshfold_testing")
        if event == "call" and is_product and current.process and current.process.machine.name == "worker":
            calls[frame.f_code.co_qualname] += 1

    await publish(3)
    await mesh.advance(5)
    with mesh.pause("worker"):
        await publish(ROUNDS)
    sys.setprofile(count)
    try:
        await mesh.advance(0.3)
    finally:
        sys.setprofile(None)
    entries = DEVICES * ROUNDS
    assert calls["Deduplicator.add"] >= entries
    assert calls["WriterKeys._is_signed"] + calls["Opener._check_signature"] <= entries / 4
    assert calls.total() / entries <= calls_max, calls.most_common(20)
