"""Every reader of latest values has the one that was published last, whatever the order of the uploads."""

import random
import time
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.storing import collect
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh

RULES = """
[roles.member]
publishes = ["plant/>"]
reads = ["plant/>"]
[nodes]
member = ["panel-*", "kiln", "office"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]

MINUTE = 60 * 10**9
RETAINED = mf.route("plant/kiln/retained", int, retention="7d")
COMPACTED = mf.route("plant/kiln/compacted", int, latest=True)
BOTH = mf.route("plant/kiln/both", int, retention="1h", latest=True)


def values_of(events: dict[Any, mf.Event[int]]) -> dict[Any, int]:
    return {key: event.value for key, event in events.items()}


@pytest.mark.seeds([0], new=11)
async def test_no_upload_sets_a_value_back(simulated_mesh: SimulatedMesh, seed: int) -> None:
    mesh = simulated_mesh
    chance = random.Random(seed)
    *panels, kiln = await mesh.start("panel-1", "panel-2", "kiln")
    readers = [(node, route) for node in (*panels, kiln) for route in (RETAINED, COMPACTED, BOTH)]
    received = [collect(node, route) for node, route in readers]
    for node, route in readers:
        await node.bridge.read(route, latest=True).ready()
    expected: dict[str, int] = {}
    for phase in range(4):
        outages = [mesh.disconnect(panel.name) for panel in chance.sample(panels, phase % 3)]
        for value in range(10 * phase, 10 * phase + 8):
            panel = chance.choice(panels)
            expected[key := chance.choice("abc")] = value
            for route in RETAINED, COMPACTED, BOTH:
                await panel.publish(route, value, key=key)
            await mesh.advance(0.5)
        for outage in outages:
            outage.end()
            await mesh.advance(20)
        for node, route in readers:
            assert values_of(node.bridge.graph.latest_by_key(route)) == expected, (phase, node.name, route)
            assert values_of(await node.latest(route)) == expected

    for events in received:
        for key in expected:
            values = [event.value for event in events if event.key == key]
            assert values == sorted(values)
    office = await mesh.start("office")
    for route in RETAINED, COMPACTED, BOTH:
        await office.bridge.read(route, latest=True).ready()
        assert values_of(office.bridge.graph.latest_by_key(route)) == expected


async def test_the_correction_of_an_old_window_is_not_the_latest_value(simulated_mesh: SimulatedMesh) -> None:
    kiln, running, new = await simulated_mesh.start("kiln", "panel-1", "panel-2")
    sums = mf.route("plant/kiln/sums", int, retention="7d")
    kiln.pipe(RETAINED).tumbling_window("1m", aggregate=mf.sum_(), grace="3m").into(sums, name="sums")
    finals = collect(running, sums)
    running.bridge.read(sums, latest=True)
    start = (time.time_ns() // MINUTE - 9) * MINUTE

    async def publish(*readings: tuple[int, int]) -> None:
        for minute, value in readings:
            await kiln.publish(RETAINED, value, time=start + minute * MINUTE + 1)
            await simulated_mesh.advance(3)

    await publish((0, 100), (1, 200), (2, 300), (3, 400), (0, 1))
    await new.bridge.read(sums, latest=True).ready()
    for latest in (
        running.bridge.graph.latest_by_key(sums),
        new.bridge.graph.latest_by_key(sums),
        await new.latest(sums),
    ):
        assert values_of(latest) == {None: 300}
    await publish((4, 500))
    assert [event.value for event in finals] == [101]
    assert values_of(running.bridge.graph.latest_by_key(sums)) == {None: 400}


async def test_a_fleet_has_the_latest_values_of_devices_that_are_offline(
    simulated_mesh: SimulatedMesh,
) -> None:
    levels = mf.route("plant/{panel}/level", int, latest=True)
    first, second, office = await simulated_mesh.start("panel-1", "panel-2", "office")
    for panel, value in (first, 1), (first, 2), (second, 3):
        await panel.publish(levels.of(panel.name), value, until="broker")
    simulated_mesh.disconnect("panel-1")
    handled: list[int] = []
    await office.on(levels, name="show")(lambda level: handled.append(level)).ready()
    await simulated_mesh.advance(1)
    assert sorted(handled) == [2, 3]
    await second.publish(levels.of("panel-2"), 4, until="broker")
    await simulated_mesh.advance(1)
    assert handled[2:] == [4]
    assert values_of(await office.latest(levels)) == {("panel-1", None): 2, ("panel-2", None): 4}


@pytest.mark.soak_variants
@pytest.mark.parametrize("writer", ["publish", "append", "pipeline"])
async def test_events_expire_and_the_latest_values_stay(simulated_mesh: SimulatedMesh, writer: str) -> None:
    mesh = simulated_mesh
    kiln, office = await mesh.start("kiln", "office")
    handled: list[int] = []
    sums = mf.route("plant/kiln/sums", int, retention="7d")
    office.on(BOTH, name="every")(lambda value: handled.append(value))
    office.pipe(BOTH).map(mf.value + 0).into(sums, name="copy")
    if writer == "pipeline":
        kiln.pipe(RETAINED).map(mf.value + 0).into(BOTH, name="forward")

    async def write(key: str, value: int) -> None:
        if writer == "append":
            await kiln.bridge.append(BOTH, [(value, {"key": key})])
        else:
            await kiln.publish(BOTH if writer == "publish" else RETAINED, value, key=key)
        await mesh.advance(5)

    for key, value in ("a", 1), ("a", 2), ("b", 3):
        await write(key, value)
    history = await office.history(BOTH)
    assert ([event.value for event in history], history.gaps) == ([1, 2, 3], ())
    await mesh.skip("9h")
    await write("b", 4)
    await mesh.skip("9h")
    await mesh.advance(60)
    assert not {1, 2, 3} & {event.value for event in await office.history(BOTH)}
    assert values_of(await office.latest(BOTH)) == {"a": 2, "b": 4}
    assert handled == [event.value for event in await office.history(sums)] == [1, 2, 3, 4]
    assert not any(event.taints for event in await office.history(sums))
    assert not (await office.diagnostics.report()).rejected

    mesh.wipe_broker()
    await mesh.advance(120)
    assert values_of(await office.latest(BOTH)) == {"a": 2, "b": 4}
    assert handled == [1, 2, 3, 4]


async def test_a_reader_finds_the_values_through_the_index(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    images = mf.route("plant/kiln/images", bytes, retention="7d")
    first, second, office = await mesh.start("panel-1", "panel-2", "office")
    await second.publish(images, b"old", key="once", until="broker")
    with mesh.disconnect("panel-2"):
        await second.publish(images, b"late", key="busy")
        await mesh.advance(1)
        for number in range(60):
            await first.publish(images, bytes([number]) * 50_000, key="busy", until="broker")
    await mesh.advance(20)
    before_bytes = mesh.network_bytes("office")
    events = collect(office, images)
    await office.bridge.read(images, latest=True).ready()
    await first.publish(images, b"new", key="busy", until="broker")
    await mesh.advance(2)
    assert [event.value[:3] for event in events] == [b"old", bytes([59]) * 3, b"new"]
    assert mesh.network_bytes("office") - before_bytes < 1_500_000


@pytest.mark.parametrize("options", [{"retention": "1d", "local": True}, {"retention_events": 5}])
def test_options_that_do_not_fit_latest_values_are_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(WiringError, match="retention"):
        COMPACTED.with_options(**options)
