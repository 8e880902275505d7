"""A reader accepts a producer id only from a signer that may use it."""

import asyncio
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.forgery import role_group, store_as, store_false_snapshot, task_id
from mesh.tests.support.node_parts import parts_of
from meshfold.core.errors import GrantDenied
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.node.appender import _id_of

RULES = """
[roles.writer]
publishes = ["plant/alarms/*"]
[roles.server]
publishes = ["plant/alarms/*"]
[roles.runner]
reads = ["kiln/>"]
runs = ["alarm"]
[roles.pager]
reads = [">"]
[nodes]
writer = ["ctl-*", "device-*"]
server = ["api-*"]
runner = ["ctl-*"]
pager = ["pager"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
CELSIUS = mf.route("kiln/thermal/celsius", int, retention="7d")
ALARMS = mf.route("plant/alarms/all", int, retention="7d")
STATES = mf.route("plant/alarms/states", int, latest=True)
TASK = TaskName("alarm", "main")


def controller(*, failover: bool = True) -> Any:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(CELSIUS).into(ALARMS, name="alarm", failover=failover)

    return app


def handled(node: mf.Node, route: mf.Route[int] = ALARMS) -> list[int]:
    values: list[int] = []
    node.on(route, name="page")(lambda value: values.append(value))
    return values


async def history(node: mf.Node, route: mf.Route[int] = ALARMS) -> list[int]:
    return [event.value for event in await node.history(route)]


@pytest.mark.parametrize("failover", [False, True])
async def test_a_writer_can_neither_suppress_nor_forge_the_outputs_of_a_task(
    simulated_mesh: SimulatedMesh, failover: bool
) -> None:
    mesh = simulated_mesh
    kiln, device, pager, _ = await mesh.start(
        "kiln", "device-1", "pager", ("ctl-1", controller(failover=failover))
    )
    paged = handled(pager)
    await kiln.publish(CELSIUS, 1)
    await mesh.until(lambda: paged)
    (first,) = await device.history(ALARMS)
    with pytest.raises(GrantDenied):
        await device._lifecycle.reply(parts_of(device).store.routes.log.groups.join(ALARMS.addr, "alarm"))
    stolen = task_id(device, TASK, failover=failover).with_incarnation(first.incarnation)
    await store_as(device, ALARMS, stolen, 2, [-1, -2], token=99)
    await mesh.command("node retire device-1")
    mesh.allow_failures("device-1")
    await kiln.publish(CELSIUS, 2)
    await mesh.until(lambda: 2 in paged)
    events = await pager.history(ALARMS)
    assert paged == [event.value for event in events] == [1, -1, -2, 2]
    causes = [await pager.diagnostics.why(event.id) for event in events[:2]]
    assert [(cause.node, cause.task) for cause in causes] == [("ctl-1", "alarm/main"), ("device-1", None)]


async def test_outputs_outlast_the_permission_of_their_signer_which_cannot_add_any(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    kiln, _, pager = await mesh.start("kiln", ("ctl-1", controller()), "pager")
    paged = handled(pager)
    await kiln.publish(CELSIUS, 1)
    await mesh.until(lambda: paged)

    async def without_consumer(node: mf.Node, stop: asyncio.Event) -> None:
        await stop.wait()

    former = await mesh.restart("ctl-1", without_consumer)
    await mesh.start(("ctl-2", controller()))
    await mesh.apply(RULES.replace('runner = ["ctl-*"]', 'runner = ["ctl-2"]'))
    await mesh.advance("10s")
    (first,) = await pager.history(ALARMS)
    stolen = task_id(kiln, TASK).with_incarnation(first.incarnation)
    await store_as(former, ALARMS, stolen, 2, [-1], token=1)
    await store_as(former, ALARMS, stolen, 2, [-2])
    await kiln.publish(CELSIUS, 2)
    await mesh.until(lambda: 2 in paged)
    await mesh.stop("ctl-1")
    await mesh.command("node retire ctl-1")
    pager = await mesh.restart("pager")
    events = await pager.history(ALARMS)
    assert paged == [event.value for event in events] == [1, -2, 2]
    assert events[0].producer == events[2].producer != events[1].producer
    assert [(await pager.diagnostics.why(event.id)).node for event in events] == ["ctl-1", "ctl-1", "ctl-2"]


async def test_the_producers_of_append_belong_to_their_node_or_their_token(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    one, two, api_1, api_2, pager = await mesh.start("device-1", "device-2", "api-1", "api-2", "pager")
    secret = (await mesh.command("token create till --role server")).out.split()[0]

    async def append(node: mf.Node, value: int, sequence: int, *, as_token: bool = False) -> None:
        principal = await node.tokens.authenticate(secret) if as_token else None
        await node.bridge.append(ALARMS, [(value, {})], producer="p", sequence=sequence, principal=principal)

    await append(one, 1, 1)
    await append(two, 2, 1)
    await append(await mesh.restart("device-1"), 1, 1)
    await append(two, -1, 1, as_token=True)
    await store_as(two, ALARMS, _id_of("token:till/p", role_group(pager, "server")), 1, [-2])
    await append(api_1, 3, 1, as_token=True)
    await append(api_2, 3, 1, as_token=True)
    assert await history(pager) == [1, 2, -1, -2, 3]
    await mesh.apply(RULES.replace('"device-*"]', '"device-*", "api-1"]'))
    await mesh.advance("35s")
    await store_as(api_1, ALARMS, _id_of("token:till/p", role_group(pager, "server")), 2, [-3])
    await append(api_2, 4, 2, as_token=True)
    assert await history(pager) == [1, 2, -1, -2, 3, -3, 4]


async def test_a_snapshot_cannot_include_the_future_events_of_another_writer(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    honest, device, pager = await mesh.start("ctl-1", "device-1", "pager")
    await pager.bridge.read(STATES).ready()
    first = await honest.publish(STATES, 1, key="k", until="broker")
    await mesh.advance("10s")
    await store_false_snapshot(device, STATES)
    await mesh.advance("5s")
    cause = await pager.diagnostics.why(first.id)
    assert (cause.node, cause.reported_by) == (first.producer.hex(), "device-1")
    await mesh.stop("device-1")
    await mesh.command("node retire device-1")
    # The new key makes the honest writer repeat the claims in a snapshot of its own.
    await mesh.advance("30s")
    for value in (2, 3):
        await honest.publish(STATES, value, key="k", until="broker")
        await mesh.advance("5s")
        assert pager.bridge.graph.latest_by_key(STATES)["k"].value == value
        assert (await pager.latest(STATES))["k"].value == value
        honest = await mesh.restart("ctl-1")


async def test_another_site_accepts_a_group_only_from_its_members(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    kiln, device, _ = await mesh.start("kiln", "device-1", ("ctl-1", controller()))
    other = await mesh.add_site("oslo")
    await mesh.link(other, routes=[ALARMS.text])
    paged = handled(await other.start("remote"), ALARMS.at_site(mesh.name))
    await kiln.publish(CELSIUS, 1)
    await mesh.until(lambda: paged)
    (first,) = await device.history(ALARMS)
    stolen = task_id(kiln, TASK).with_incarnation(first.incarnation)
    await store_as(device, ALARMS, stolen, 2, [-1])
    await mesh.stop("ctl-1")
    await mesh.start(("ctl-2", controller()))
    await kiln.publish(CELSIUS, 2)
    await mesh.until(lambda: 2 in paged)
    assert paged == [1, -1, 2]
    producers = [event.producer for event in await device.history(ALARMS)]
    remote = other.node("remote")
    assert remote is not None
    assert [event.producer for event in await remote.history(ALARMS.at_site(mesh.name))] == producers
