"""Events that the voters have recorded and the store has lost are reported until they return."""

from collections.abc import Iterable
from typing import Any
from unittest.mock import Mock

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_testing.broker.errors import ApiError

pytestmark = pytest.mark.slow

ENERGY = mf.route("meter/power/energy", int, retention="7d")


async def publish(node: mf.Node, numbers: Iterable[int], route: mf.Route[int] = ENERGY) -> None:
    for number in numbers:
        await node.publish(route, number, until="broker")


async def losses(mesh: SimulatedMesh) -> list[str]:
    return [line for line in (await mesh.status()).problems if "the store has lost" in line]


async def gaps(node: mf.Node, route: mf.Route[Any] = ENERGY) -> list[tuple[str, int | None]]:
    return [(gap.route, gap.events) for gap in (await node.history(route)).gaps if gap.reason == "lost"]


async def lose_twenty_events(mesh: SimulatedMesh) -> mf.Node:
    """Wipe the store while the producer is stopped, and return a reader."""
    mesh.allow_failures()
    meter, office = await mesh.start("meter", "office")
    await publish(meter, range(20))
    await mesh.stop(meter)
    mesh.wipe_broker()
    await mesh.advance("10s")
    return office


async def test_a_loss_is_reported_until_the_producer_refills_the_store(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    mesh = simulated_mesh
    office = await lose_twenty_events(mesh)
    assert await gaps(office) == [(ENERGY.text, 20)]
    assert (await office.history(ENERGY, since=0, until=1)).gaps, "their event times are unknown"
    (problem,) = await losses(mesh)
    assert f"20 events of {ENERGY.text}" in problem
    assert "(written by meter)" in problem
    assert "keep them running" in problem

    office.on(ENERGY, name="billing")(lambda _: None)
    await mesh.advance("10s")
    assert f"the store has lost 20 events of {ENERGY.text}; they arrive only" in caplog.text
    assert "running, 20 input events lost" in (await mesh.command("consumer ls")).out

    await publish(await mesh.start("meter"), [20])
    past = await office.history(ENERGY)
    assert (len(past), past.gaps) == (21, ())
    assert not await losses(mesh)
    assert "lost" not in (await mesh.command("consumer ls")).out


async def test_a_loss_survives_restarts_and_further_losses_until_it_is_accepted(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    office = await lose_twenty_events(mesh)

    async def restart_voter_and_wipe() -> None:
        mesh.kill("hub")
        mesh.wipe_broker()
        await mesh.start("hub")
        await mesh.advance("10s")

    await restart_voter_and_wipe()
    assert await gaps(office) == [(ENERGY.text, 20)]
    (problem,) = await losses(mesh)
    accepted = await mesh.command(problem.split("`meshfold ")[1].rstrip("`") + " --yes --json")
    assert accepted.json["events"] == 20
    await restart_voter_and_wipe()
    assert not await gaps(office)
    assert not await losses(mesh)

    # Events that return after all are protected again.
    meter = await mesh.start("meter")
    await publish(meter, [20])
    await mesh.command("route accept-loss --yes")
    assert len(await office.history(ENERGY)) == 21
    await mesh.stop(meter)
    await restart_voter_and_wipe()
    assert await gaps(office) == [(ENERGY.text, 21)]


async def test_a_partial_loss_concerns_only_the_routes_that_lack_events(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    fleet = mf.route("{meter}/power/energy", int, retention="7d")
    intact, other = (mf.route(f"{name}/power/energy", int, retention="7d") for name in ("one", "two"))
    one, two, office = await mesh.start("one", "two", "office")
    await publish(one, range(5), intact)
    await publish(two, range(5), other)
    await mesh.advance("60s")
    await publish(two, range(5, 8), other)
    await mesh.advance("10s")
    await mesh.stop(one)
    await mesh.stop(two)
    mesh.cut_power("broker", unsynced="30s")
    await mesh.restart("broker")
    await mesh.advance("10s")
    assert await gaps(office, fleet) == [(other.text, 3)]
    assert len(await losses(mesh)) == 1
    await mesh.command(f"route accept-loss {fleet.text} --yes")
    past = await office.history(fleet)
    assert (len(past), past.gaps) == (10, ())


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{"retention": "100s"}, {"retention": "7d", "retention_events": 70}])
async def test_expired_events_are_not_lost(simulated_mesh: SimulatedMesh, options: dict[str, Any]) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    route = mf.route("meter/power/energy", int, **options)
    meter, office = await mesh.start("meter", "office")
    for number in range(121):
        await publish(meter, [number], route)
        await mesh.advance("1s")
    mesh.wipe_broker()
    await mesh.advance("15s")
    assert not await losses(mesh)
    assert not await gaps(office)


async def test_lost_values_of_a_latest_route_are_reported(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    route = mf.route("meter/power/limit", int, latest=True)
    for number in range(2):
        meter = await mesh.start("meter")
        await publish(meter, [number], route)
        await mesh.advance("15s")
        await mesh.stop(meter)
    mesh.wipe_broker()
    await mesh.advance("10s")
    (problem,) = await losses(mesh)
    assert f"latest values of {route.text}" in problem
    (await mesh.start("meter")).bridge.share(route)
    await mesh.advance("10s")
    assert not await losses(mesh)


@pytest.mark.mesh(voters=("hub-1", "hub-2", "hub-3"))
async def test_the_next_leader_reports_the_loss(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office = await lose_twenty_events(mesh)
    for voter in ("hub-1", "hub-2", "hub-3"):
        mesh.kill(voter)
        await mesh.advance("10s")
        assert await gaps(office) == [(ENERGY.text, 20)]
        assert len(await losses(mesh)) == 1
        await mesh.start(voter)


@pytest.mark.parametrize("is_accepted", [False, True])
async def test_state_that_is_built_from_a_store_with_lost_events_is_tainted(
    simulated_mesh: SimulatedMesh, is_accepted: bool
) -> None:
    mesh = simulated_mesh
    office = await lose_twenty_events(mesh)
    if is_accepted:
        await mesh.command("route accept-loss --yes")
    await mesh.command(f"grant issue office {ENERGY.text} --action publishes")
    await mesh.advance("2s")
    totals = mf.route("office/power/totals", int, retention="7d")
    await publish(office, [1])
    since = (await office.history(ENERGY))[0].time
    office.pipe(ENERGY).scan(max, 0).into(totals, name="totals", since=since)
    await mesh.advance("10s")
    (total,) = await office.history(totals)
    assert "STATE_PARTIAL" in total.taints


async def test_the_confirmation_says_how_a_loss_affects_a_rewind(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office = await lose_twenty_events(mesh)
    totals = mf.route("office/power/totals", int, retention="7d")
    office.pipe(ENERGY).scan(max, 0).into(totals, name="totals")
    await mesh.advance("10s")
    seek = await mesh.command("consumer rewind totals", check=False)
    assert f"were lost (20 of {ENERGY.text})" in seek.err and "STATE_PARTIAL" in seek.err


@pytest.mark.soak_variants
@pytest.mark.parametrize("case", ["confirmed", "unconfirmed", "killed", "partitioned"])
async def test_a_join_of_refilled_events_is_tainted_and_reported(
    simulated_mesh: SimulatedMesh, case: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    prices = mf.route("meter/power/prices", int, retention="7d")
    early, bills, copies = (mf.route(f"office/power/{name}", int, retention="7d") for name in "abc")
    meter, office = await mesh.start("meter", "office")
    office.pipe(ENERGY).join_latest(prices, combine=max).into(early, name="early")
    meter.bridge.share(prices)
    meter.bridge.share(ENERGY)
    await mesh.advance("15s")
    for number in range(5):
        await publish(meter, [number], prices)
        await publish(meter, [number])
    await mesh.advance(0.5 if case in ("unconfirmed", "killed") else 20)
    if case == "killed":
        mesh.kill(meter)
    mesh.wipe_broker()
    if case == "killed":
        meter = await mesh.start("meter")
    await mesh.advance("15s")
    await publish(meter, [9], prices)
    await publish(meter, [10])

    options: dict[str, Any] = {"key_by": {ENERGY: int}, "partitions": 1} if case == "partitioned" else {}
    office.pipe(ENERGY).join_latest(prices, combine=max).into(bills, name="bills", **options)
    office.pipe(ENERGY).into(copies, name="copies")
    await mesh.advance("10s")
    *refilled, new = await office.history(bills)
    assert refilled and all("ORDER_POSSIBLY_OUT_OF_ORDER" in event.taints for event in refilled)
    assert not any(
        event.taints for event in [new, *await office.history(early), *await office.history(copies)]
    )
    (warning,) = (line for line in (await mesh.status()).warnings if "refill" in line)
    assert "bills" in warning and "10 events" in warning


async def test_the_voters_do_not_disturb_a_cluster_that_has_to_delete_an_old_stream(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    meter = await mesh.start("meter")
    await publish(meter, [1])
    refuse = Mock(side_effect=ApiError(400, 10065, "subjects overlap with an existing stream"))
    with monkeypatch.context() as patch:
        patch.setattr(StoreStream, "is_clustered", True)
        patch.setattr("meshfold_testing.broker.jetstream.JetStreamApi._read_config", refuse)
        mesh.wipe_broker()
        await mesh.advance("30s")
        assert refuse.call_count == 1
        assert any("restart that server" in line for line in (await mesh.status()).problems)
    await publish(meter, [2])
