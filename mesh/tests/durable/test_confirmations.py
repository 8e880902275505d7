"""Writers learn from the announced position which rows are confirmed."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

import meshfold as mf
from mesh.tests.support.counted_queries import counted_queries
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.recount import is_entry, miscounts, stored_messages
from mesh.tests.support.store_faults import confirmed, disk_of, state_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.entry import LABEL_HEADER
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.voter.store.catalog import stored_rows
from meshfold_mesh.voter.store.jetstream import header_reader
from meshfold_mesh.voter.store.jetstream.header_puller import HeaderPuller
from meshfold_mesh.voter.store.ledger import labels

pytestmark = pytest.mark.slow

WATTS = mf.route("{meter}/power/watts", int, retention="7d")
FLEET = [mf.route(f"plant/m-{n}/watts", int, retention="7d") for n in range(header_reader.FLEET_SUBJECTS)]
RULES = """
roles.meter = { publishes = ["{self}/power/watts"] }
roles.office = { reads = ["*/power/watts"], reads_since = 2020-01-01 }
nodes = { meter = ["meter-*"], office = ["office"] }
"""


async def publish_for(mesh: SimulatedMesh, meter: mf.Node, seconds: int) -> None:
    for _ in range(seconds // 5):
        await meter.publish(WATTS.of(meter.name), 1, until="broker")
        await mesh.advance(5)


def unconfirmed(node: mf.Node, route: mf.Route[int]) -> int:
    return int(node.bridge.share(route).counters["unconfirmed"])


@pytest.mark.parametrize("offline_max", ["", ', offline_max = "30d"'], ids=["normal rate", "low rate"])
async def test_a_steady_writer_asks_nothing(simulated_mesh: SimulatedMesh, offline_max: str) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES.replace('watts"] }', f'watts"]{offline_max} }}', 1))
    meter = await mesh.start("meter-1")
    await publish_for(mesh, meter, 130)
    with counted_queries() as queries:
        await publish_for(mesh, meter, 120)
        await mesh.until(lambda: not unconfirmed(meter, WATTS.of("meter-1")), within=100)
    assert not queries


@pytest.mark.parametrize("later_events", [0, 2])
async def test_an_entry_that_is_lost_before_it_is_counted_is_not_confirmed(
    simulated_mesh: SimulatedMesh, later_events: int
) -> None:
    """The writer sees no outage, and the voter never knows the entry."""
    mesh = simulated_mesh
    route = WATTS.of("meter")
    meter, office = await mesh.start("meter", "office")
    await publish_for(mesh, meter, 15)
    mesh.kill("hub")
    await meter.publish(route, 2, until="broker")
    lost = list(filter(is_entry, stored_messages(mesh)[route.address]))[-1]
    max(disk_of(mesh).streams.values(), key=lambda stream: stream.last_seq).remove(lost.seq)
    for _ in range(later_events):
        await meter.publish(route, 3, until="broker")
    await mesh.start("hub")
    await mesh.until(lambda: not unconfirmed(meter, route), within=200)
    assert sorted((await office.history(route)).values) == [1, 1, 1, 2] + [3] * later_events


async def test_entries_whose_labels_are_invalid_are_not_confirmed(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    route = WATTS.of("meter")
    meter, office = await mesh.start("meter", "office")
    with patch.object(labels, "HEADERS", frozenset[str]()):
        await meter.publish(route, 1, until="broker")
        await mesh.advance(100)
        assert unconfirmed(meter, route)
    await mesh.until(lambda: not unconfirmed(meter, route), within=100)
    assert list((await office.history(route)).values) == [1]


async def test_rows_that_the_voters_do_not_list_are_not_sent_again(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    route = WATTS.of("meter")
    meter = await mesh.start("meter")
    with patch.object(stored_rows, "WRITERS_MAX", 0):
        for value in range(3):
            await meter.publish(route, value, until="broker")
        await mesh.until(lambda: not unconfirmed(meter, route), within=150)
    state = (await meter.admin.query(DURABLE_STATE, RouteStateQuery(route.address))).state
    assert state is not None and state.events == 3


async def test_junk_with_a_label_makes_no_other_writer_ask(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    odd, meter = await mesh.start("odd", "meter")
    await odd.publish(WATTS.of("odd"), 1, until="broker")
    subject = parts_of(odd).connection.subjects.entries(WATTS.of("odd").address)
    await publish_for(mesh, meter, 70)
    with counted_queries() as queries:
        for _ in range(7):
            await odd.diagnostics.transport.publish(subject, b"x", headers={LABEL_HEADER: "x"})
            await publish_for(mesh, meter, 10)
    assert not queries


async def test_rows_after_a_purge_are_not_confirmed_under_the_old_ticket(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    route = WATTS.of("meter")
    meter, office = await mesh.start("meter", "office")
    await publish_for(mesh, meter, 70)
    await mesh.until(lambda: not unconfirmed(meter, route), within=150)
    await mesh.command("route purge meter/power/watts --yes")
    await mesh.advance(10)
    await meter.publish(route, 2, until="broker")
    await mesh.until(lambda: not unconfirmed(meter, route), within=200)
    assert list((await office.history(route)).values) == [2]


async def publish_fleet(plant: mf.Node) -> None:
    await asyncio.gather(*(plant.publish(route, 1, until="broker") for route in FLEET))


async def test_a_fleet_is_counted_in_rounds_also_across_a_restart_of_the_broker(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    plant = await mesh.start("plant")
    with patch.object(HeaderPuller, "pull", autospec=True, side_effect=HeaderPuller.pull) as pull:
        for _ in range(2):
            for _ in range(3):
                await publish_fleet(plant)
                await mesh.advance(4)
            pull.reset_mock()
            await publish_fleet(plant)
            await mesh.advance(10)
            assert 9 <= pull.call_count <= 11
            await mesh.restart("broker")
        await mesh.until(lambda: not any(unconfirmed(plant, route) for route in FLEET))
    await mesh.advance(40)
    assert not miscounts(mesh)
    assert not (await mesh.status()).problems


async def test_the_rounds_end_when_the_fleet_is_quiet(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(header_reader, "QUIET_S", 10)
    mesh = simulated_mesh
    plant = await mesh.start("plant")
    with patch.object(HeaderPuller, "pull", autospec=True, side_effect=HeaderPuller.pull) as pull:
        await publish_fleet(plant)
        await mesh.advance(5)
        assert pull.called
        await mesh.stop(plant)
        await mesh.advance(20)
        pull.reset_mock()
        await publish_for(mesh, await mesh.start("meter"), 10)
        await mesh.advance(40)
        assert not pull.called
    assert not miscounts(mesh)


@pytest.mark.real_server("how the server ends a batch of headers")
async def test_a_real_server_delivers_the_rounds(mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(header_reader, "FLEET_SUBJECTS", 1)
    monkeypatch.setattr("meshfold_mesh.voter.store.jetstream.header_puller.BATCH_MESSAGES", 2)
    route = mf.route("edge/power/watts", int, retention="7d")
    pulled: list[int] = []
    pull = HeaderPuller.pull

    async def record(puller: HeaderPuller) -> Any:
        messages = await pull(puller)
        pulled.append(len(messages))
        return messages

    monkeypatch.setattr(HeaderPuller, "pull", record)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        sent = 0
        while not {0, 2}.issubset(pulled):
            for _ in range(5):
                await edge.publish(route, sent := sent + 1, until="broker")
            await confirmed(edge.bridge.share(route))
        assert (await state_of(hub, route)).events == sent
