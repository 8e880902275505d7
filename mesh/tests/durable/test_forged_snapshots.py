"""A forged snapshot neither stops a reader, nor hides the events that are stored after it."""

import asyncio
import contextlib
import time
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.forgery import store_false_snapshot
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.consumer_names import TaskName

RULES = """
[roles.writer]
publishes = ["plant/alarms/*"]
[roles.runner]
reads = ["plant/>"]
publishes = ["plant/copies/*"]
runs = ["copy"]
[nodes]
writer = ["device-*"]
runner = ["ctl", "panel"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
ALARMS = mf.route("plant/alarms/all", int, retention="7d")
STATES = mf.route("plant/alarms/states", int, latest=True)
COPIES = mf.route("plant/copies/all", int, retention="7d")


@pytest.mark.soak_variants
@pytest.mark.parametrize(("failover", "partitions"), [(False, 1), (True, 2)])
async def test_a_snapshot_on_a_route_with_retention_stops_no_reader(
    simulated_mesh: SimulatedMesh, failover: bool, partitions: int
) -> None:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(ALARMS).into(COPIES, name="copy", failover=failover, partitions=partitions)

    mesh = simulated_mesh
    honest, thief, ctl = await mesh.start("device-1", "device-2", ("ctl", app))
    handled: list[int] = []
    ctl.on(ALARMS, name="page")(lambda value: handled.append(value))
    await honest.publish(ALARMS, 1, key="k", until="broker")
    await store_false_snapshot(thief, ALARMS)
    await mesh.advance("5s")
    await mesh.stop("device-2")
    await mesh.command("node retire device-2")
    await honest.publish(ALARMS, 2, key="k", until="broker")
    await mesh.until(lambda: handled == [1, 2])
    await mesh.advance("5s")
    assert (await ctl.latest(ALARMS))["k"].value == 2
    assert [event.value for event in await ctl.history(ALARMS)] == [1, 2]
    assert [event.value for event in await ctl.history(COPIES)] == [1, 2]
    ctl = await mesh.restart("ctl")
    await honest.publish(ALARMS, 3, key="k", until="broker")
    await mesh.advance("30s")
    assert [event.value for event in await ctl.history(COPIES)] == [1, 2, 3]


async def test_a_row_cannot_keep_the_value_of_another_key(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    honest, thief, ctl = await mesh.start("device-1", "device-2", "ctl")
    await honest.publish(STATES, 1, key="k", until="broker")
    await thief.publish(STATES, -1, key="k", until="broker")
    await mesh.advance("5s")
    await store_false_snapshot(thief, STATES, row_key="other")
    await mesh.advance("2s")
    await mesh.stop("device-2")
    await mesh.command("node retire device-2")
    await mesh.advance("20s")
    await honest.publish(STATES, 2, key="k", until="broker")
    await mesh.advance("10s")
    assert (await ctl.latest(STATES))["k"].value == 2
    with contextlib.closing(ctl.stream(STATES)) as stream:
        assert (await anext(stream)).value == 2


@pytest.mark.parametrize(
    "stated", [{"key_epochs": (60_000,)}, {"stored_ns": 2**62}], ids=["key epochs", "time of storage"]
)
async def test_the_numbers_of_a_snapshot_hide_no_later_value(
    simulated_mesh: SimulatedMesh, stated: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    route = mf.route(STATES.text, int, latest=True, retention="7d")
    honest, thief = await mesh.start("device-1", "device-2")
    await thief.publish(route, -1, key="k", until="broker")
    log = parts_of(thief).store.routes.log
    assert await thief._lifecycle.reply(log.declarations.trim(route, 2, **stated))
    state = await thief._lifecycle.reply(log.state(route))
    assert state.compacted.time_ns <= time.time_ns()
    await mesh.stop(thief)
    await mesh.command("node retire device-2")
    await mesh.advance("20s")
    await honest.publish(route, 2, key="k", until="broker")
    await mesh.stop(honest)
    await mesh.command(f"key rotate {route.text}")
    await mesh.advance("1m")
    assert (await (await mesh.start("panel")).latest(route))["k"].value == 2


async def test_the_mark_of_a_changelog_stays_below_the_next_lease(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    honest, ctl = await mesh.start("device-1", "ctl")
    ctl.pipe(ALARMS).into(COPIES, name="copy", failover=True)
    await honest.publish(ALARMS, 1, until="processed")
    log = parts_of(ctl).store.routes.log
    changelog = TaskName("copy", "main").changelog
    assert await ctl._lifecycle.reply(log.declarations.trim(changelog, 0, mark=2**62))
    assert 0 < (await ctl._lifecycle.reply(log.state(changelog))).mark < 2**40
