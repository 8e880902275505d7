"""Writers learn from the announced position what is confirmed, and readers from cut-offs whom to accept."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections import Counter
from collections.abc import Generator
from typing import Any
from unittest.mock import patch

import pytest

import meshfold as mf
from mesh.tests.support.recount import is_entry, miscounts, stored_messages
from mesh.tests.support.store_faults import confirmed, disk_of, state_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.voter.store import header_reader
from meshfold_mesh.voter.store.header_puller import HeaderPuller

pytestmark = pytest.mark.slow

WATTS = mf.route("{meter}/power/watts", int, retention="7d")
FLEET = [mf.route(f"plant/m-{n}/watts", int, retention="7d") for n in range(header_reader.FLEET_SUBJECTS)]
RULES = """
roles.meter = { publishes = ["{self}/power/watts"] }
roles.office = { reads = ["*/power/watts"], reads_since = 2020-01-01 }
nodes = { meter = ["meter-*"], office = ["office"] }
"""


@contextlib.contextmanager
def counted_queries() -> Generator[Counter[str]]:
    """Count the queries of all nodes about durable routes, by name."""
    counts = Counter[str]()
    ask = Requester.ask

    def count(requester: Requester, member: Any, call: Any, *arguments: Any, **options: Any) -> Any:
        counts.update([call.name] if call.name.startswith("durable_") else [])
        return ask(requester, member, call, *arguments, **options)

    with patch.object(Requester, "ask", count):
        yield counts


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
    await publish_for(mesh, meter, 50)
    await mesh.stop(meter)
    await mesh.command("node retire meter-1")
    office = await mesh.start("office")
    with counted_queries() as queries:
        assert list((await office.history(WATTS.of("meter-1"))).values) == [1] * 10
    # The others are for the identities of the voter, which has stored the retirement, and of the index.
    assert queries["durable_writer"] <= 3


async def test_a_restored_voter_keeps_the_entries_of_a_grant_that_it_does_not_know(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    route = WATTS.of("plant")
    granting = RULES.replace("{self}", "plant")
    await mesh.apply(granting)
    meter = await mesh.start("meter-1")
    await meter.publish(route, 1, until="broker")
    await mesh.advance(10)
    await mesh.apply(RULES)
    await mesh.advance(10)
    folder = mesh.folder("hub")
    backup = mesh.root_key.with_name("hub.backup")
    await mesh.command(f"voter backup {backup} --state-dir {folder}")
    await mesh.apply(granting)
    await mesh.advance(10)
    await meter.publish(route, 2, until="broker")
    await mesh.until(lambda: not unconfirmed(meter, route))
    await mesh.stop(meter)
    await mesh.stop("hub")
    shutil.rmtree(folder)
    await mesh.command(f"voter restore {backup} --state-dir {folder} --key-file {mesh.root_key} --yes")
    await mesh.start("hub")
    await mesh.advance(20)
    office = await mesh.start("office")
    state = (await office.admin.query(DURABLE_STATE, RouteStateQuery(route.address))).state
    assert state is not None and state.events == 2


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
    monkeypatch.setattr("meshfold_mesh.voter.store.header_puller.BATCH_MESSAGES", 2)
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
