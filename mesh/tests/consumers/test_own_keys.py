"""A bill waits only for its own meters: `key_by` with `waits_for="writers"` in a mesh."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh, SimulatedSource
from meshfold_mesh.node.apps.runner import App

RULES = """
roles.all = { runs = ["*"], publishes = ["grid/power/*"], reads = ["*/power/*"], reads_since = 2020-01-01 }
nodes = { all = ["*"] }
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES, grace="30d")]

HOUR = 3600 * 10**9
#: the start of a day long before the simulation begins
PAST = 480_000 * HOUR
FLEET = mf.route("{meter}/power/kwh", dict, retention="90d")
SHARED = mf.route("grid/power/all", dict, retention="90d")
KEYED = mf.route("office/power/keyed", dict, retention="90d")
HOURS = mf.route("office/power/hours", float, retention="90d")
DAYS = mf.route("office/power/days", float, retention="90d")


def office(route: mf.Route[Any], *, is_split: bool = False, waits_for: str = "writers") -> tuple[str, App]:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        pipe = node.pipe(route).key_by(mf.field("customer"), waits_for=waits_for)
        if is_split:
            pipe.into(KEYED, name="keyed")
            pipe = node.pipe(KEYED)
        pipe.tumbling_window("1h", aggregate=mf.sum_(of=mf.field("kwh"))).into(HOURS, name="hours")
        node.pipe(HOURS).tumbling_window("1d", aggregate=mf.sum_()).into(DAYS, name="days")

    return "office", app


async def results(mesh: SimulatedMesh, route: mf.Route[float]) -> dict[str, list[Any]]:
    """Return the final results of the first day by customer. A tainted one is a tuple."""
    history = await (await mesh.until(lambda: mesh.node("office"))).history(route, until=PAST + 24 * HOUR)
    found: dict[str, list[Any]] = {}
    for event in sorted((event for event in history if not event.provisional), key=lambda event: event.time):
        found.setdefault(event.key, []).append(
            (event.value,) if "STATE_PARTIAL" in event.taints else event.value
        )
    return found


@pytest.mark.parametrize(
    ("route", "is_split"),
    [
        pytest.param(FLEET, False, marks=pytest.mark.soak),
        (SHARED, True),
        pytest.param(FLEET, True, marks=pytest.mark.soak),
        pytest.param(SHARED, False, marks=pytest.mark.soak),
    ],
    ids=["fleet", "shared-split", "fleet-split", "shared"],
)
async def test_a_dead_meter_delays_and_taints_only_its_present_customer(
    simulated_mesh: SimulatedMesh, route: mf.Route[Any], is_split: bool
) -> None:
    mesh = simulated_mesh
    await mesh.start(office(route, is_split=is_split), "good", "flat", "shop")

    async def read(meter: str, hour: float, customer: str, key: str = "", kwh: float = 1.0) -> None:
        node = await mesh.until(lambda: mesh.node(meter))
        own = route.of(meter) if route.placeholders else route
        await node.publish(
            own, {"customer": customer, "kwh": kwh}, key=key or meter, time=PAST + int(hour * HOUR)
        )

    for meter, customer in (("good", "ann"), ("flat", "bob"), ("shop", "dan")):
        await read(meter, 0, customer)
    await read("good", 0, "cy", "garage")
    await mesh.advance(5)
    await read("flat", 1, "cy")
    await mesh.advance(5)
    mesh.kill("flat")
    mesh.kill("shop")
    await mesh.restart("office")
    await read("good", 2, "cy", "garage")
    await read("good", 25, "ann")
    await mesh.advance(20)
    assert await results(mesh, DAYS) == {"ann": [1.0], "bob": [1.0]}

    await mesh.skip("9d")
    await read("good", 26, "ann")
    await mesh.advance(20)
    assert await results(mesh, HOURS) == {
        "ann": [1.0],
        "bob": [1.0],
        "cy": [1.0, (1.0,), (1.0,)],
        "dan": [(1.0,)],
    }
    assert await results(mesh, DAYS) == {"ann": [1.0], "bob": [1.0], "cy": [(3.0,)], "dan": [(1.0,)]}

    # Repairs taint the same keys, although the dead meters have no reading in these hours.
    await read("good", 2.5, "ann")
    await read("good", 2.5, "cy", "garage")
    await read("good", 3, "bob", "new")
    await mesh.advance(30)
    hours = {"ann": [1.0, 1.0], "bob": [1.0, 1.0], "cy": [1.0, (1.0,), (2.0,)], "dan": [(1.0,)]}
    assert await results(mesh, HOURS) == hours
    assert await results(mesh, DAYS) == {"ann": [2.0], "bob": [2.0], "cy": [(4.0,)], "dan": [(1.0,)]}

    await mesh.restart("flat")
    await read("flat", 2, "cy")
    await read("flat", 27, "cy")
    await mesh.advance(60)
    assert await results(mesh, DAYS) == {"ann": [2.0], "bob": [2.0], "cy": [5.0], "dan": [(1.0,)]}


async def test_a_missing_contract_taints_only_the_customer_of_its_meter(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    kwh = mf.route("grid/power/readings", float, retention="90d")
    contracts = mf.route("office/power/contracts", str, retention="90d")

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        joined = node.pipe(kwh).lookup_join(contracts).key_by(lambda pair: pair[1], waits_for="writers")
        joined.map(lambda pair: pair[0]).tumbling_window("1h", aggregate=mf.sum_()).into(HOURS, name="hours")

    node = await mesh.start(("office", app))
    await node.publish(contracts, "ann", key="a", time=PAST)
    await node.publish(contracts, "bob", key="b", time=PAST + HOUR)
    await mesh.advance(5)
    for hour in range(3):
        await node.publish_many(kwh, [1.0, 1.0], keys=["a", "b"], times=[PAST + hour * HOUR + 1] * 2)
        await node.publish(kwh, 1.0, key="no contract", time=PAST + hour * HOUR + 2)
    await mesh.advance(10)
    assert await results(mesh, HOURS) == {"ann": [1.0, 1.0], "bob": [1.0]}
    assert "bob" in {gap.key for gap in (await node.history(HOURS)).gaps}
    assert not (await node.history(HOURS, key="ann")).gaps
    await node.publish(kwh, 1.0, key="a", time=PAST + 5)
    await node.publish(contracts, "bob", key="b", time=PAST)
    await mesh.advance(30)
    assert await results(mesh, HOURS) == {"ann": [2.0, 1.0], "bob": [1.0, 1.0]}


@pytest.mark.parametrize("regroups", [True, False], ids=["by customer", "by meter"])
async def test_a_late_contract_ends_the_warning_of_many_readings(
    simulated_mesh: SimulatedMesh, regroups: bool
) -> None:
    mesh = simulated_mesh
    kwh = mf.route("{meter}/power/readings", float, retention="90d")
    contracts = mf.route("office/power/contracts", str, retention="90d")

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        pipe = node.pipe(kwh).lookup_join(contracts, key_by=(mf.device, mf.key))
        pipe = pipe.key_by(lambda pair: pair[1], waits_for="writers") if regroups else pipe
        pipe.map(lambda pair: pair[0]).tumbling_window("1d", aggregate=mf.sum_()).into(DAYS, name="days")

    async def warnings() -> list[str]:
        await mesh.advance(60)
        return [line for line in (await mesh.status()).warnings if "without a table row" in line]

    node, *meters = await mesh.start(("office", app), "flat", "shop")
    await node.publish(contracts, "ann", key="flat", time=PAST)
    times = [PAST + 1 + number * HOUR // 10 for number in range(700)]
    for meter in meters:
        await meter.publish_many(kwh.of(meter.name), [1.0] * len(times), times=times)
    assert await warnings()
    await node.publish(contracts, "bob", key="shop", time=PAST + 48 * HOUR)
    assert await warnings()
    await node.publish(contracts, "bob", key="shop", time=PAST)
    await mesh.advance(30)
    # An open window gets the readings when it ends.
    for meter in meters:
        await meter.publish(kwh.of(meter.name), 1.0, time=PAST + 73 * HOUR)
    assert not await warnings()
    assert sorted(event.value for event in await node.history(DAYS)) == [220.0] * 2 + [240.0] * 4


@pytest.mark.parametrize("returns", [True, False], ids=["returns", "stays dead"])
async def test_the_wait_for_a_dead_meter_follows_a_corrected_contract(
    simulated_mesh: SimulatedMesh, returns: bool
) -> None:
    mesh = simulated_mesh
    kwh = mf.route("{meter}/power/readings", float, retention="90d")
    contracts = mf.route("office/power/contracts", str, retention="90d")

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        joined = node.pipe(kwh).lookup_join(contracts, key_by=(mf.device, mf.key))
        keyed = joined.key_by(lambda pair: pair[1], waits_for="writers").map(lambda pair: pair[0])
        keyed.tumbling_window("1d", aggregate=mf.sum_()).into(DAYS, name="days")

    node, *_ = await mesh.start(("office", app), "flat", "shop", "garage")

    async def read(meter: str, *hours: int) -> None:
        own = await mesh.until(lambda: mesh.node(meter))
        await own.publish_many(
            kwh.of(meter), [1.0] * len(hours), times=[PAST + hour * HOUR for hour in hours]
        )
        await mesh.advance(10)

    for meter, customer in (("flat", "ann"), ("shop", "bob"), ("garage", "ann")):
        await node.publish(contracts, customer, key=meter, time=PAST)
        await mesh.advance(5)
        await read(meter, 1, 5, 9)
    mesh.kill("garage")
    await node.publish(contracts, "bob", key="garage", time=PAST + 4 * HOUR)
    await mesh.advance(30)
    await mesh.restart("office")
    await read("flat", 25)
    await read("shop", 25)
    await mesh.advance(30)
    assert await results(mesh, DAYS) == {"ann": [4.0]}

    if returns:
        await mesh.restart("garage")
        await read("garage", 13, 25)
    else:
        await mesh.skip("9d")
        await read("flat", 26)
        await read("shop", 26)
    await mesh.advance(60)
    assert await results(mesh, DAYS) == {"ann": [4.0], "bob": [6.0 if returns else (5.0,)]}


@pytest.mark.parametrize("days", [0, 9], ids=["silent", "given up"])
async def test_a_bill_waits_for_a_dead_meter_whose_readings_precede_its_contract(
    simulated_mesh: SimulatedMesh, days: int
) -> None:
    mesh = simulated_mesh
    kwh = mf.route("{meter}/power/readings", float, retention="90d")
    contracts = mf.route("office/power/contracts", str, retention="90d")

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        joined = node.pipe(kwh).lookup_join(contracts, key_by=(mf.device, mf.key))
        keyed = joined.key_by(lambda pair: pair[1], waits_for="writers").map(lambda pair: pair[0])
        keyed.tumbling_window("1d", aggregate=mf.sum_()).into(DAYS, name="days")

    async def read(meter: str, *hours: int) -> None:
        own = await mesh.until(lambda: mesh.node(meter))
        await own.publish_many(kwh.of(meter), [1.0] * len(hours), times=[PAST + at * HOUR for at in hours])
        await mesh.advance(20)

    node, *_ = await mesh.start(("office", app), "flat", "shop", "garage")
    await node.publish_many(contracts, ["ann", "bob"], keys=["flat", "shop"], times=[PAST] * 2)
    await mesh.advance(5)
    for meter in ("flat", "shop", "garage"):
        await read(meter, 1, 5)
    mesh.kill("garage")
    if days:
        await mesh.skip(f"{days}d")
        await read("flat", 6)
    await node.publish(contracts, "bob", key="garage", time=PAST)
    await mesh.advance(20)
    await read("flat", 25)
    await read("shop", 25)
    assert await results(mesh, DAYS) == ({"ann": [3.0], "bob": [(4.0,)]} if days else {"ann": [2.0]})

    await mesh.restart("garage")
    await read("garage", 9, 25)
    await mesh.advance(40)
    assert (await results(mesh, DAYS))["bob"] == [5.0]


async def test_status_suggests_the_choice_if_a_meter_holds_back_other_keys(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    _, good, dead = await mesh.start(office(FLEET, waits_for="all"), "good", "dead")

    async def warnings() -> list[str]:
        await mesh.advance(3)
        return [line for line in (await mesh.status()).warnings if "hours are waiting for" in line]

    await dead.publish(FLEET.of("dead"), {"customer": "bob", "kwh": 1.0}, time=PAST)
    await good.publish(FLEET.of("good"), {"customer": "bob", "kwh": 1.0}, time=PAST + 2 * HOUR)
    (warning,) = await warnings()
    assert "waits_for" not in warning
    await good.publish(FLEET.of("good"), {"customer": "ann", "kwh": 1.0}, time=PAST + 2 * HOUR)
    (warning,) = await warnings()
    assert 'give `key_by` the option waits_for="writers"' in warning


async def test_a_new_pipeline_waits_for_the_stored_backlog_of_each_meter(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    for node in await mesh.start("flat", "garage"):
        values = [{"customer": "ann", "kwh": 1.0}] * 3
        await node.publish_many(FLEET.of(node.name), values, times=[PAST, PAST + HOUR, PAST + 2 * HOUR])
        await mesh.advance(5)
    node = await mesh.start(office(FLEET))
    await mesh.advance(20)
    assert await results(mesh, HOURS) == {"ann": [2.0, 2.0]}
    assert not [event for event in await node.history(HOURS) if "STATE_RECOMPUTED" in event.taints]


BILLING = """
format = "meshfold-network/1"
name = "billing"
routes.kwh = { address = "grid/power/readings", schema = "float", retention = "90d" }
routes.days = { address = "office/power/days", schema = "float", retention = "90d" }
actors.customers = { use = "key_by", config = { by = "to_int(key) // 2", waits_for = "writers" } }
actors.days = { use = "window", config = { width = "1d", aggregate = "sum" } }
connections = [
  { source = "kwh", sink = "customers.in" },
  { source = "customers.out", sink = "days.in" },
  { source = "days.out", sink = "days" },
]
"""


async def test_dead_meters_leave_all_other_bills_final_and_untainted(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    """Each customer has two meters. Half of the dead ones are nodes, and the others are behind a head end."""
    meters, dead = 2000, 20
    mesh = simulated_mesh
    kwh = mf.route("grid/power/readings", float, retention="90d")
    (path := tmp_path / "billing.toml").write_text(BILLING)
    source = SimulatedSource()

    async def head_end(node: mf.Node, stop: asyncio.Event) -> None:
        node.source("meters", source.connector(replays=True), into=kwh)

    failing = range(0, meters, meters // dead)
    nodes = {number: f"meter{number}" for number in failing[::2]}
    await mesh.start(("office", path), ("head", head_end), *nodes.values())
    for hour in (0, 6, 12, 18, 24):
        for number in range(meters):
            time = PAST + hour * HOUR
            if number not in nodes and (hour < 12 or number not in failing):
                source.send(float(number), key=str(number), time=time)
            elif hour < 12:
                await mesh.node(nodes[number]).publish(kwh, float(number), key=str(number), time=time)
        await mesh.advance(5)
        if hour == 6:
            for name in nodes.values():
                mesh.kill(name)
    await mesh.advance(10)
    bills = {str(own // 2): [4.0 * (2 * own + 1)] for own in range(0, meters, 2) if own not in failing}
    assert len(bills) == meters // 2 - dead
    assert await results(mesh, DAYS) == bills

    await mesh.skip("10d")
    source.send(1.0, key="1", time=PAST + 25 * HOUR)
    await mesh.advance(20)
    found = await results(mesh, DAYS)
    assert {key: found[key] for key in bills} == bills
    assert [found[str(own // 2)] for own in nodes] == [[(6.0 * own + 4,)] for own in nodes]
