"""The rules give routes a stream of their own."""

import asyncio
import os
from collections.abc import Iterable
from typing import Any

import pytest
from msgspec import structs

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.store_faults import disk_of
from meshfold.core.errors import ConfigError, WiringError
from meshfold.testing import CommandFailed, SimulatedMesh
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.rules import parse_rules
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_testing.broker.store import Stream

pytestmark = pytest.mark.slow

FLEET = mf.route("{truck}/fuel/litres", int, retention="7d")
LITRES = FLEET.of("truck")
NOTES = mf.route("truck/cab/notes", int, retention="7d")
PRICE = mf.route("office/fuel/price", int, retention="30d")
BILLS = mf.route("office/fuel/bills", int, retention="30d")
RULES = '[streams]\nfleet = ["*/fuel/litres"]'
WITH_PRICE = '[streams]\nfleet = ["*/fuel/litres", "office/fuel/price"]'


def streams_of(mesh: SimulatedMesh) -> dict[str, Stream]:
    return {
        stream.config.subjects[0].split(".")[1].partition("-")[2] or "default": stream
        for stream in disk_of(mesh).streams.values()
    }


def holders(mesh: SimulatedMesh, route: mf.Route[Any]) -> list[str]:
    pattern = f"mf.*.*.*.{route.address}".encode()
    return [alias for alias, stream in streams_of(mesh).items() if stream.counts(pattern)]


async def publish(node: mf.Node, route: mf.Route[int], numbers: Iterable[int]) -> None:
    for number in numbers:
        await node.publish(route, number, until="broker")


async def lose(mesh: SimulatedMesh, alias: str) -> None:
    mesh.kill("broker")
    del disk_of(mesh).streams[streams_of(mesh)[alias].config.name]
    await mesh.restart("broker")
    await mesh.advance("10s")


def bill(office: mf.Node) -> None:
    office.pipe(FLEET).lookup_join(PRICE, lambda litres, price: litres * price).into(BILLS, name="bills")


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('a = ["*/fuel/>"]\nb = ["truck/>"]', "rules.toml:3: truck/fuel/> would be in the streams a and b"),
        ('default = ["a/>"]', "cannot be the name"),
        ('"a.b" = ["a/>"]', "cannot be the name"),
        ('a = ["{self}/>"]', "only valid in a role"),
        ('a = ["state.internal.>"]', "routes of the mesh itself"),
        ("\n".join(f's{number} = ["a{number}/>"]' for number in range(16)), "the maximum is 15"),
        (f"a = {[f'a{number}/>' for number in range(65)]}", "the maximum is 64"),
    ],
    ids=range(7),
)
def test_an_invalid_table_is_rejected(table: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse_rules(f"[streams]\n{table}")


async def test_a_join_in_one_stream_stores_results_in_another_and_why_finds_their_causes(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    truck, office = await mesh.start("truck", "office")
    assert "*/fuel/litres is listed for the stream fleet" in (await mesh.apply(WITH_PRICE)).out
    bill(office)
    await publish(office, PRICE, [1000])
    await publish(truck, LITRES, [71])
    await mesh.restart("hub")
    await publish(truck, LITRES, [72])
    await mesh.advance("10s")
    await mesh.stop(truck)
    office = await mesh.restart(office)
    bills = await office.history(BILLS)
    assert (bills.values, (await office.history(FLEET)).values) == ([71_000, 72_000], [71, 72])
    assert [holders(mesh, route) for route in (LITRES, PRICE, BILLS)] == [["fleet"], ["fleet"], ["default"]]
    causes = (await mesh.command(f"why {bills[-1].id}")).out
    assert (await office.history(LITRES))[-1].id in causes and PRICE.text in causes, causes


async def test_inputs_in_two_streams_are_rejected_with_the_rule_to_change(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("one stream")
    await mesh.apply(RULES)
    truck, office = await mesh.start("truck", "office")
    await publish(truck, LITRES, [1])
    spanning = mf.route("truck/fuel/{what}", int, retention="7d")
    with pytest.raises(WiringError, match="truck/fuel/. is in default and fleet"):
        await office.history(spanning)
    bill(office)
    await mesh.advance("20s")
    assert 'list "office/fuel/price" only under `fleet`' in "".join((await mesh.status()).problems)

    await mesh.apply(WITH_PRICE)
    bill(office := await mesh.restart(office))
    await publish(office, PRICE, [10])
    await publish(truck, LITRES, [2])
    await mesh.advance("10s")
    assert (await office.history(BILLS)).values[-1] == 20


async def test_later_rules_cannot_split_a_consumer_and_take_waiting_readers_along(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    truck, office = await mesh.start("truck", "office")
    bill(office)
    await mesh.advance("10s")
    with pytest.raises(CommandFailed, match="would stop the consumer bills"):
        await mesh.apply(RULES)
    await mesh.apply(WITH_PRICE)
    await publish(office, PRICE, [10])
    await publish(truck, LITRES, [2])
    await mesh.advance("15s")
    assert (await office.history(BILLS)).values == [20]


async def test_a_waiting_reader_that_a_degraded_cluster_does_not_list_follows_new_rules(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    monkeypatch.setattr(StoreStream, "can_pull", False)
    monkeypatch.setattr(StoreStream, "consumers", lambda *_: asyncio.sleep(0, set[str]()))
    truck, office = await mesh.start("truck", "office")
    seen: list[int] = []
    office.on(FLEET, name="litres")(lambda litres: seen.append(litres))
    await mesh.advance("10s")
    await mesh.apply(RULES)
    await publish(truck, LITRES, [2])
    await mesh.until(lambda: seen == [2])


async def test_a_route_moves_only_after_a_purge_and_its_unused_stream_is_deleted(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    truck, office = await mesh.start("truck", "office")
    seen: list[int] = []
    office.on(FLEET, name="seen")(lambda litres: seen.append(litres))
    await publish(truck, LITRES, [1])
    await publish(truck, NOTES, [1])
    for rules in ("[roles]", RULES.replace("fleet", "other"), f'{RULES}\nother = ["truck/cab/>"]'):
        with pytest.raises(CommandFailed, match="a stored route cannot move"):
            await mesh.apply(rules)
    await mesh.stop(truck)
    await mesh.command(f"route purge {LITRES.text} --yes")
    await mesh.apply("[roles]")
    await publish(await mesh.start("truck"), LITRES, [2])
    await mesh.advance("15s")
    assert (seen, list(streams_of(mesh)), (await office.history(LITRES)).values) == ([1, 2], ["default"], [2])
    assert not (await mesh.status()).problems


async def test_a_route_that_is_declared_while_rules_are_saved_follows_them(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    truck = await mesh.start("truck")
    write = RulesLog.write
    saving: list[object] = []

    async def write_slowly(log: RulesLog, revision: Any) -> None:
        saving.append(revision)
        await asyncio.sleep(2)
        await write(log, revision)

    async def publish_meanwhile() -> None:
        await mesh.until(lambda: saving)
        await publish(truck, LITRES, [1])

    monkeypatch.setattr(RulesLog, "write", write_slowly)
    await asyncio.gather(mesh.apply(RULES), publish_meanwhile())
    assert holders(mesh, LITRES) == ["fleet"]


async def test_an_entry_in_the_wrong_stream_is_foreign(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    truck = await mesh.start("truck")
    await publish(truck, LITRES, [1])
    await publish(truck, NOTES, [1])

    async def store_with_a_valid_label() -> None:
        log = parts_of(truck).store.routes.log
        own, other = (log.declarations._declared[route.address][1] for route in (LITRES, NOTES))
        await log.entry_store.store(LITRES, b"misplaced", 1, structs.replace(other, ticket=own.ticket))

    await truck._reply(store_with_a_valid_label())
    assert len(holders(mesh, LITRES)) == 2
    await mesh.until(lambda: holders(mesh, LITRES) == ["fleet"])


@pytest.mark.parametrize("alias", ["fleet", "default"])
async def test_a_lost_stream_is_reported_and_refilled_without_affecting_the_other(
    simulated_mesh: SimulatedMesh, alias: str
) -> None:
    mesh = simulated_mesh
    lost, intact = (LITRES, NOTES) if alias == "fleet" else (NOTES, LITRES)
    await mesh.apply(RULES)
    truck, office = await mesh.start("truck", "office")
    await publish(truck, lost, range(5))
    await publish(truck, intact, range(9))
    await mesh.stop(truck)
    before = await office.admin.query(DURABLE_STATE, RouteStateQuery(intact.address))
    await lose(mesh, alias)
    (problem,) = (await mesh.status()).problems
    assert f"lost 5 events of {lost.text}" in problem
    assert [gap.events for gap in (await office.history(lost)).gaps] == [5]
    assert "5 events" in (await mesh.command("route accept-loss --yes")).out

    await mesh.start("truck")
    await mesh.advance("20s")
    assert (await office.history(lost)).values == list(range(5))
    after = await office.admin.query(DURABLE_STATE, RouteStateQuery(intact.address))
    assert before.state and after.state
    assert (after.state.generation, after.state.events) == (before.state.generation, 9)


async def test_one_quota_covers_all_streams(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.apply('[streams]\nfleet = ["*/camera/front"]')
    routes = [mf.route(f"truck/camera/{name}", bytes, retention="7d") for name in ("front", "rear")]
    truck = await mesh.start("truck")
    await mesh.command("store quota truck 1MiB")
    for route in routes * 8:
        await truck.publish(route, os.urandom(100_000))
        await mesh.advance(0.2)
    await mesh.advance("10s")
    assert all(stream.size_bytes > 400_000 for stream in streams_of(mesh).values())
    assert disk_of(mesh).size_bytes <= 2**20
    assert "all nodes use 1.0 MiB" in (await mesh.command("store usage")).out
    await mesh.command("store quota truck shared")
    await mesh.until(lambda: disk_of(mesh).size_bytes > 1_600_000)


@pytest.mark.soak_variants
@pytest.mark.parametrize("alias", ["fleet", "results", "default"])
async def test_a_total_with_failover_is_exact_after_the_loss_of_its_inputs_results_or_checkpoints(
    simulated_mesh: SimulatedMesh, alias: str
) -> None:
    mesh = simulated_mesh
    await mesh.apply(f'{RULES}\nresults = ["{BILLS.text}"]')
    truck, office = await mesh.start("truck", "office")
    office.pipe(FLEET).scan(mf.sum_()).into(BILLS, name="total", failover=True)
    await publish(truck, LITRES, [1] * 5)
    await mesh.advance("10s")
    await lose(mesh, alias)
    await publish(truck, LITRES, [1] * 5)
    await mesh.advance("20s")
    assert (await office.history(BILLS)).values == list(range(1, 11))
    assert not (await mesh.status()).problems


async def test_a_consumer_that_switches_to_another_stream_skips_nothing(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    truck, office = await mesh.start("truck", "office")
    await publish(truck, LITRES, range(5, 15))
    await publish(truck, NOTES, range(5))
    seen: list[int] = []
    for route in (NOTES, LITRES):
        office.on(route, name="seen")(lambda number: seen.append(number))
        await mesh.advance("5s")
        office = await mesh.restart(office)
    assert seen == list(range(15))
