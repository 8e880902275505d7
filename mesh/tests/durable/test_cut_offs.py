"""Readers accept the entries of a former writer up to its cut-off, and no later ones."""

import asyncio
import shutil
from collections.abc import Mapping
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

import meshfold as mf
from mesh.tests.support.counted_queries import counted_queries
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.recount import is_entry, stored_messages
from mesh.tests.support.store_faults import disk_of
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

WATTS = mf.route("{meter}/power/watts", int, retention="7d")
PLANT = WATTS.of("plant")
RULES = """
roles.meter = { publishes = ["{self}/power/watts"] }
roles.office = { reads = ["*/power/watts"], reads_since = 2020-01-01 }
nodes = { meter = ["meter-*"], office = ["office"] }
"""
#: All meters may publish on `PLANT`, or only the second.
BOTH = RULES.replace("{self}", "plant")
SECOND = BOTH.replace("meter-*", "meter-2")
FORBIDDEN = 666


class Unsent(NamedTuple):
    """A signed entry with a valid label."""

    subject: str
    data: bytes
    headers: Mapping[str, str]

    async def send(self, node: mf.Node) -> None:
        """The connection of another node stands for a login that the broker still accepts."""
        await node.diagnostics.transport.publish(self.subject, self.data, headers=self.headers)


async def publish_confirmed(mesh: SimulatedMesh, meter: mf.Node, *values: int) -> None:
    for value in values:
        await meter.publish(PLANT, value, until="broker")
        await mesh.advance(1)
    await mesh.until(lambda: not meter.bridge.share(PLANT).counters["unconfirmed"], within=150)


async def revoke_with_unsent_entry(mesh: SimulatedMesh, meter: mf.Node) -> Unsent:
    unsent: list[Unsent] = []

    async def keep(subject: str, data: bytes, *arguments: Any, **_: Any) -> None:
        unsent.append(Unsent(subject, data, arguments[-1]))
        await asyncio.Event().wait()

    with patch.object(parts_of(meter).store.routes.log.jetstream, "request", keep):
        await meter.publish(PLANT, FORBIDDEN)
        await mesh.until(lambda: unsent)
        mesh.kill(meter)
    await mesh.apply(SECOND)
    await mesh.advance(40)
    return unsent[0]


async def stored_values(mesh: SimulatedMesh) -> list[int]:
    office = await mesh.start("office")
    return sorted((await office.history(PLANT)).values)


async def back_up(mesh: SimulatedMesh) -> None:
    await mesh.command(f"voter backup {mesh.root_key}.backup --state-dir {mesh.folder('hub')}")


async def restore(mesh: SimulatedMesh) -> None:
    folder = mesh.folder("hub")
    shutil.rmtree(folder)
    await mesh.command(
        f"voter restore {mesh.root_key}.backup --state-dir {folder} --key-file {mesh.root_key} --yes"
    )
    await mesh.start("hub")
    await mesh.advance(30)


@pytest.mark.mesh(rules=RULES)
async def test_a_new_reader_gets_the_writers_of_a_fleet_in_pages(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    for meter in await mesh.start(*(f"meter-{number}" for number in range(4))):
        await meter.publish(WATTS.of(meter.name), 1, until="broker")
    office = await mesh.start("office")
    seen: list[int] = []
    with counted_queries() as queries:
        office.on(WATTS, name="save")(seen.append)
        await mesh.until(lambda: len(seen) == 4)
    assert not queries["durable_writer"]


@pytest.mark.mesh(rules=RULES)
async def test_one_query_admits_all_entries_of_a_retired_writer(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    meter = await mesh.start("meter-1")
    for _ in range(10):
        await meter.publish(WATTS.of("meter-1"), 1, until="broker")
        await mesh.advance(5)
    await mesh.stop(meter)
    await mesh.command("node retire meter-1")
    office = await mesh.start("office")
    with counted_queries() as queries:
        assert list((await office.history(WATTS.of("meter-1"))).values) == [1] * 10
    # The others are for the identities of the voter, which has stored the retirement, and of the index.
    assert queries["durable_writer"] <= 3


@pytest.mark.mesh(rules=BOTH)
@pytest.mark.parametrize("clock_s", [0.0, -30.0, -3600.0])
async def test_a_loss_at_the_broker_lets_no_former_owner_write(
    simulated_mesh: SimulatedMesh, clock_s: float
) -> None:
    mesh = simulated_mesh
    meter, other = await mesh.start("meter-1", "meter-2")
    await publish_confirmed(mesh, meter, 1)
    unsent = await revoke_with_unsent_entry(mesh, meter)
    await publish_confirmed(mesh, other, 2)
    await other.publish(PLANT, 3, until="broker")
    await mesh.advance(0.5)
    mesh.cut_power("broker", unsynced=1)
    mesh.set_clock("broker", clock_s)
    await mesh.restart("broker")
    await mesh.advance(12)
    await unsent.send(other)
    await mesh.advance(60)
    values = await stored_values(mesh)
    assert 1 in values and FORBIDDEN not in values


@pytest.mark.mesh(rules=BOTH)
async def test_a_number_that_is_used_again_is_not_before_the_cut_off(simulated_mesh: SimulatedMesh) -> None:
    """The stream loses its end, and no connection breaks."""
    mesh = simulated_mesh
    meter, other, office = await mesh.start("meter-1", "meter-2", "office")
    await publish_confirmed(mesh, meter, *range(6))
    unsent = await revoke_with_unsent_entry(mesh, meter)
    (stream,) = disk_of(mesh).streams.values()
    stream.truncate(list(filter(is_entry, stored_messages(mesh)[PLANT.address]))[2].time_ns)
    await unsent.send(other)
    await mesh.advance(0.1)
    seen: list[int] = []
    office.on(PLANT, name="save", since="first")(seen.append)
    await mesh.advance(60)
    assert 0 in seen and FORBIDDEN not in seen


@pytest.mark.mesh(rules=BOTH)
@pytest.mark.parametrize("ahead_s", [0.0, 7200.0])
async def test_the_entries_of_a_former_owner_survive_two_recounts(
    simulated_mesh: SimulatedMesh, ahead_s: float
) -> None:
    mesh = simulated_mesh
    meter, other = await mesh.start("meter-1", "meter-2")
    await publish_confirmed(mesh, meter, 0)
    with mesh.set_clock("broker", ahead_s):
        await publish_confirmed(mesh, meter, 1)
    await publish_confirmed(mesh, meter, 2)
    await mesh.apply(SECOND)
    mesh.kill(meter)
    for value in (10, 20):
        await mesh.advance(40)
        await publish_confirmed(mesh, other, value)
        (stream,) = disk_of(mesh).streams.values()
        stream.remove(list(filter(is_entry, stored_messages(mesh)[PLANT.address]))[-1].seq)
        await mesh.restart("broker")
    await mesh.advance(60)
    assert await stored_values(mesh) == [0, 1, 2, 10, 20]


@pytest.mark.mesh(rules=BOTH)
async def test_a_restore_of_the_voter_lets_no_former_owner_write(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    meter, other = await mesh.start("meter-1", "meter-2")
    await publish_confirmed(mesh, meter, 1)
    unsent = await revoke_with_unsent_entry(mesh, meter)
    await back_up(mesh)
    await mesh.stop("hub")
    await unsent.send(other)
    await mesh.advance(10)
    await restore(mesh)
    assert await stored_values(mesh) == [1]


@pytest.mark.mesh(rules=BOTH)
async def test_a_restored_voter_keeps_the_entries_of_a_grant_that_it_does_not_know(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    meter = await mesh.start("meter-1")
    await publish_confirmed(mesh, meter, 1)
    await mesh.apply(SECOND)
    await mesh.advance(10)
    await back_up(mesh)
    await mesh.apply(BOTH)
    await mesh.advance(10)
    await publish_confirmed(mesh, meter, 2)
    await mesh.stop(meter)
    await mesh.stop("hub")
    entries = list(filter(is_entry, stored_messages(mesh)[PLANT.address]))
    await restore(mesh)
    assert list(filter(is_entry, stored_messages(mesh)[PLANT.address])) == entries
