"""The history of results lists the gap of a writer only for the devices whose results may lack its events."""

from typing import Any

import pytest

import meshfold as mf
from mesh.tests.durable.test_gaps import COPIES, FLEET, SUMS, sums
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


def summed(pipe: mf.Pipeline[Any, Any], width: str) -> mf.Pipeline[Any, Any]:
    return pipe.tumbling_window(width, aggregate=mf.sum_()).map(int)


@pytest.mark.parametrize(
    "cause", ["retired", "clock_step", pytest.param("offline", marks=pytest.mark.mesh(grace="4d"))]
)
async def test_a_healthy_device_has_no_gap(simulated_mesh: SimulatedMesh, cause: str) -> None:
    async def office_app(node: mf.Node, stop: object) -> None:
        summed(node.pipe(FLEET), "10s").into(COPIES, name="short")
        summed(node.pipe(COPIES), "20s").into(SUMS, name="long")

    mesh = simulated_mesh
    _, healthy, faulty = await mesh.start(office_app, "truck-1", "truck-2")
    for truck in (healthy, faulty):
        await truck.publish(FLEET.of(truck.name), 1, until="broker")
    if cause == "clock_step":
        mesh.set_clock("truck-2", "-10m")
        await faulty.publish(FLEET.of("truck-2"), 1, until="broker")
    else:
        mesh.kill(faulty)
    await mesh.advance(3)
    # The next run reads nothing of that device before it states the gap.
    office = await mesh.restart("office")
    if cause == "retired":
        await mesh.command("node retire truck-2")
    elif cause == "offline":
        for _ in range(2):
            await mesh.skip("101h")
            await mesh.advance(10)
    await mesh.advance(60)
    for route in (COPIES, SUMS):
        gaps = (await office.history(route, device="truck-2")).gaps
        assert {gap.device for gap in gaps if gap.reason == cause} == {"truck-2"}
        assert [gap for gap in (await office.history(route, device="truck-1")).gaps if gap.producer] == []


async def test_results_that_have_lost_their_devices_keep_the_gap(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office, truck = await mesh.start("office", "truck-1")
    office.pipe(FLEET).key_by(mf.device).into(COPIES, name="keyed")
    summed(office.pipe(COPIES), "1h").into(SUMS, name="sums")
    await truck.publish(FLEET.of("truck-1"), 1, until="broker")
    mesh.kill(truck)
    await mesh.command("node retire truck-1")
    await mesh.advance(10)
    await mesh.skip("2h")
    await mesh.advance(10)
    assert await sums(office, None) == ["tainted"]
