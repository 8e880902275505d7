"""`status` and `consumer show` name the origins that results are waiting for."""

import asyncio
import time
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh, SimulatedSource
from meshfold_mesh.protocol.waiting import ORIGINS_SHOWN_MAX, SINCE_MS_MAX, WaitingOrigin, waiting_problem

FUEL = mf.route("{truck}/engine/fuel", float, retention="30d")
LITRES = mf.route("shared/fuel/litres", float, retention="30d")
TOTALS = mf.route("shared/fuel/totals", float, retention="30d")


def total_of(node: mf.Node, route: mf.Route[float]) -> None:
    fleet = node.pipe(route).key_by(lambda _: "fleet")
    fleet.tumbling_window("2s", aggregate=mf.sum_(), idle="3s").into(TOTALS, name="total")


async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
    total_of(node, FUEL)


async def drive(mesh: SimulatedMesh, seconds: int, *trucks: mf.Node) -> None:
    for _ in range(seconds):
        for truck in trucks:
            await truck.publish(FUEL.of(truck.name), 1.0)
        await mesh.advance(1)


async def waiting_for(mesh: SimulatedMesh) -> list[dict[str, Any]]:
    (row,) = (await mesh.command("consumer show total --json")).json["consumers"]
    return list(row["waiting_for"])


async def warnings(mesh: SimulatedMesh) -> list[str]:
    return [line for line in (await mesh.status()).warnings if "waiting for" in line]


@pytest.mark.soak_variants
@pytest.mark.slow
@pytest.mark.parametrize("end", ["returns", "is retired"])
async def test_an_offline_truck_is_named_until_it_returns_or_is_retired(
    simulated_mesh: SimulatedMesh, end: str
) -> None:
    mesh = simulated_mesh
    _, first, second = await mesh.start(office_app, "truck-1", "truck-2")
    await drive(mesh, 3, first, second)
    assert not await warnings(mesh) and not await waiting_for(mesh)

    outage = mesh.disconnect(second)
    cut_ms = time.time_ns() // 10**6
    await drive(mesh, 10, first)
    (origin,) = await waiting_for(mesh)
    assert 0 <= cut_ms - origin.pop("since_ms") < 60_000
    assert origin == {
        "producer": "truck-2",
        "route": "truck-2/engine/fuel",
        "key": None,
        "age_ms": None,
        "reported_cause": None,
    }
    phrase = "waiting for truck-2 on truck-2/engine/fuel since 2030-01-01 00:00 UTC"
    assert f"total is {phrase}" in (await mesh.command("consumer show total")).out
    (warning,) = await warnings(mesh)
    assert f"office: results of the consumer total are {phrase}" in warning and "node retire" in warning

    await mesh.restart("office")
    await drive(mesh, 6, first)
    assert [origin["producer"] for origin in await waiting_for(mesh)] == ["truck-2"]

    if end == "returns":
        outage.end()
        await drive(mesh, 15, first, second)
    else:
        mesh.kill(second)
        await mesh.command("node retire truck-2")
        await drive(mesh, 15, first)
    assert not await warnings(mesh) and not await waiting_for(mesh)


@pytest.mark.slow
async def test_a_truck_behind_another_pipeline_is_named_by_a_node_that_has_never_seen_it(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    converter, first, second = await mesh.start("converter", "truck-1", "truck-2")
    converter.pipe(FUEL).map(mf.value * 4.0).into(LITRES)
    await drive(mesh, 3, first, second)
    mesh.kill(second)
    await drive(mesh, 10, first)
    total_of(await mesh.start("office"), LITRES)
    await drive(mesh, 8, first)
    (row,) = await waiting_for(mesh)
    assert (row["route"], row["reported_cause"]) == (LITRES.text, "truck-2")
    assert row["producer"].startswith("the consumer ")


@pytest.mark.slow
async def test_a_roll_up_of_a_fleet_total_names_that_consumer_and_no_healthy_truck(
    simulated_mesh: SimulatedMesh,
) -> None:
    async def office(node: mf.Node, stop: asyncio.Event) -> None:
        total_of(node, FUEL)
        node.pipe(TOTALS).tumbling_window("4s", aggregate=mf.sum_(), idle="3s").into(LITRES, name="roll-up")

    mesh = simulated_mesh
    _, first, second = await mesh.start(office, "truck-1", "truck-2")
    await drive(mesh, 5, first, second)
    mesh.kill(second)
    await drive(mesh, 20, first)
    warning = "\n".join(await warnings(mesh))
    assert "roll-up are waiting for the consumer total" in warning and "truck-1" not in warning


@pytest.mark.slow
async def test_many_origins_that_may_be_offline_do_not_hide_a_stuck_one(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(
        'roles.office = { reads = ["*/engine/fuel"], publishes = ["shared/>"] }\n'
        'roles.truck.offline_max = "7d"\nnodes = { office = ["office"], truck = ["truck-*"] }'
    )
    _, offline, stuck = await mesh.start(office_app, "truck-1", "truck-2")
    tags = SimulatedSource()
    offline.source("tags", tags.connector(replays=True), into=FUEL.of("truck-1"))
    for number in range(ORIGINS_SHOWN_MAX):
        tags.send(1.0, key=str(number), time=time.time_ns())
    await mesh.advance(3)
    mesh.disconnect(offline)
    await stuck.publish(FUEL.of("truck-2"), 1.0, time=time.time_ns() - 3 * 10**9 + 1)
    await mesh.advance("150s")
    (warning,) = await warnings(mesh)
    assert "truck-2" in warning and "truck-1" not in warning


def test_a_warning_names_its_first_origin_as_the_user_does_and_a_few_other_producers() -> None:
    origins = [
        WaitingOrigin(f"site-{n}", "a/mqtt/tags", "\x1fpump\x1ftag\n", SINCE_MS_MAX) for n in range(16)
    ]
    problem = waiting_problem("office", "total", origins)
    assert "waiting for the key 'tag\\n' of the device pump of site-0 on a/mqtt/tags" in problem.text
    assert problem.text.endswith("UTC, and for site-1, site-2, site-3, site-4 and others")
    assert problem.fix.endswith("`meshfold node retire site-0`")


@pytest.mark.slow
async def test_a_left_join_reports_an_input_that_has_never_had_an_event(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    office, truck = await mesh.start("office", "truck-1")
    fuel = office.pipe(FUEL)
    fuel.interval_join(LITRES, "1s", mf.value[0], missing="none", idle="3s").into(TOTALS, name="total")
    fuel.interval_join(LITRES, "1s", max, idle="3s").into(mf.route("office/fuel/pairs", float))
    await drive(mesh, 10, truck)
    (warning,) = await warnings(mesh)
    assert "total are waiting for a first event on the second input of a left join" in warning
    assert "publish an event" in warning
    for _ in range(5):
        await truck.publish(LITRES, 1.0, device="truck-1")
        await drive(mesh, 1, truck)
    assert not await warnings(mesh)
    assert await office.history(TOTALS)


@pytest.mark.slow
async def test_a_rebuild_blames_no_truck_whose_events_it_has_yet_to_replay(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh

    def slowly(litres: float) -> float:
        time.sleep(1)
        return litres

    async def slow_office(node: mf.Node, stop: asyncio.Event) -> None:
        fleet = node.pipe(FUEL).map(slowly).key_by(lambda _: "fleet")
        fleet.tumbling_window("4s", aggregate=mf.sum_(), idle="3s").into(TOTALS, name="total")

    _, first, second = await mesh.start(office_app, "truck-1", "truck-2")
    await drive(mesh, 10, first, second)
    await mesh.restart("office", slow_office)
    for _ in range(3):
        await mesh.advance("4s")
        lines = (await mesh.status()).warnings
        assert any("rebuilds its state" in line for line in lines)
        assert not any("waiting for" in line for line in lines)
