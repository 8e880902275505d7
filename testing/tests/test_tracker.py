"""A tracker that notices a silent truck, and its test."""

import asyncio

import meshfold as mf
from meshfold.testing import SimulatedMesh

position = mf.route("truck-7/gps/km", float)
silent = mf.route("tracker/fleet/silent", float)


async def tracker_app(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(position).silent_after("30s").into(silent)


async def test_a_silent_truck(mesh: SimulatedMesh) -> None:
    truck, tracker = await mesh.start("truck-7", tracker_app)
    positions, alarms = tracker.stream(position), tracker.stream(silent)
    await truck.publish(position, 12.5, key="truck-7")
    await anext(positions)

    with mesh.disconnect(truck):
        await truck.publish(position, 13.0, key="truck-7")
        await mesh.advance("31s")  # moves every clock, and runs what is due
        alarm = await anext(alarms)
        assert (alarm.key, alarm.value) == ("truck-7", 12.5)
