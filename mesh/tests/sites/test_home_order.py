"""A consumer of several routes of another site reads them in the order in which that site has stored them.

The oracle is the order of publishing: each event is in the store before the next one is published.
"""

import asyncio
import random
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import pytest

import meshfold as mf
from mesh.tests.support.store_faults import disk_of
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.reading import home_order
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.store import DURABLE_STATE, DURABLE_STORE, RouteStateQuery, StreamOffset
from meshfold_mesh.sites.receiving import incoming_progress

pytestmark = pytest.mark.slow

LITRES: Final = mf.route("edge/fuel/litres", float, retention="7d")
PRICES: Final = mf.route("edge/fuel/prices", float, retention="7d")
PICTURES: Final = mf.route("edge/deck/pictures", bytes, retention="7d")
BILLS: Final = mf.route("office/fuel/bills", float, retention="7d")
SEEN: Final = mf.route("office/fuel/seen", float, retention="7d")
TANKS: Final = mf.route("edge/{tank}/level", float, retention="7d")
OUT_OF_ORDER: Final = "ORDER_POSSIBLY_OUT_OF_ORDER"


async def link_ship(centre: SimulatedMesh, options: str = "", name: str = "ship") -> SimulatedMesh:
    ship = await centre.add_site(name)
    await centre.link(ship, back=["edge/>"], options=options)
    return ship


def tank(name: str) -> mf.Route[float]:
    return mf.route(f"edge/{name}/level", float, retention="7d")


def bill(node: mf.Node, site: str = "ship") -> None:
    deliveries = node.pipe(LITRES.at_site(site))
    deliveries.lookup_join(PRICES.at_site(site), lambda litres, price: litres * price).into(
        BILLS, name="bills"
    )


async def deliver(centre: SimulatedMesh, edge: mf.Node, prices: Sequence[int]) -> list[float]:
    """Change the price much more often than a litre is delivered. Return the bills."""
    for price in prices:
        await edge.publish(PRICES, float(price), until="broker")
        if not price % 10:
            await edge.publish(LITRES, 1.0, until="broker")
        await centre.advance(0.3)
    return [price for price in prices if not price % 10]


async def stored(
    centre: SimulatedMesh, node: mf.Node, route: mf.Route[float], count: int
) -> mf.History[float]:
    for _ in range(120):
        if len(history := await node.history(route)) >= count:
            return history
        await centre.advance(1)
    raise AssertionError(f"{route.text} has only {(await node.history(route)).values}")


def marked(events: Sequence[mf.Event[Any]] | mf.History[Any]) -> list[Any]:
    return [event.value for event in events if OUT_OF_ORDER in event.taints]


@pytest.mark.soak_variants
@pytest.mark.parametrize("at_home", ["edge/fuel/prices", "edge/fuel/*"])
def test_a_link_keeps_the_order_and_refills_with_two_streams_at_both_sites(at_home: str) -> None:
    async def scenario(centre: SimulatedMesh) -> None:
        ship = await link_ship(centre, 'priority = ["edge/fuel/litres"]')
        await ship.apply(f'[streams]\nfuel = ["{at_home}"]')
        await centre.apply('[streams]\nships = ["edge/fuel/*@*"]')
        edge = await ship.start("edge")
        office = await centre.start("office")
        bill(office)
        await edge.publish(tank("aft"), 1.0, until="replicated")
        bills = await deliver(centre, edge, range(1, 11))
        await stored(centre, office, BILLS, 1)
        with centre.disconnect("relay"):
            bills += await deliver(centre, edge, range(11, 41))
        history = await stored(centre, office, BILLS, len(bills))
        assert (history.values, marked(history)) == (bills, [])

        summary = await office.admin.query(DURABLE_STORE, NOTHING)
        centre.kill("broker")
        del disk_of(centre).streams[summary.other_streams["ships"].stream or ""]
        await centre.restart("broker")
        await centre.advance(10)
        await stored(centre, office, PRICES.at_site("ship"), 40)
        intact = await office.admin.query(DURABLE_STATE, RouteStateQuery(tank("aft").at_site("ship").address))
        assert intact.state is not None and intact.state.events == 1

    simulate(scenario)


def test_neither_a_quiet_route_nor_an_offline_site_delays_an_event() -> None:
    async def scenario(centre: SimulatedMesh) -> None:
        ships = [await link_ship(centre, name=name) for name in ("ship", "boat")]
        edge, other = [await ship.start("edge") for ship in ships]
        office = await centre.start("office")
        seen: list[float] = []
        office.on(TANKS.at_site("*"), name="levels")(lambda level: seen.append(level))
        for node in (edge, other):
            await node.publish(tank("aft"), 0.0, until="replicated")
        await centre.until(lambda: len(seen) == 2)
        with ships[1].disconnect("link-1"):
            await centre.advance(30)
            for level in (1.0, 2.0):
                began_s = centre.elapsed_s
                await edge.publish(tank("fore"), level)
                await centre.until(partial(seen.__contains__, level))
                # The first event of a route waits until the link has found that.
                assert centre.elapsed_s - began_s < (5 if level == 1 else 1)

    simulate(scenario)


def test_a_table_that_is_delayed_beyond_offline_max_marks_the_results_until_a_rewind() -> None:
    async def scenario(centre: SimulatedMesh) -> None:
        options = 'priority = ["edge/fuel/litres"]\nbudget = "100kB/hour"\noffline_max = "20s"'
        edge = await (await link_ship(centre, options)).start("edge")
        office = await centre.start("office")
        bill(office)
        bills = await deliver(centre, edge, [10])
        await stored(centre, office, BILLS, 1)
        await edge.publish(PICTURES, random.randbytes(90_000))
        await centre.advance(10)
        bills += await deliver(centre, edge, [20])
        await centre.advance(10)
        assert len(await office.history(LITRES.at_site("ship"))) == 2
        assert len(await office.history(BILLS)) == 1
        history = await stored(centre, office, BILLS, 2)
        assert (history.values, marked(history)) == ([10, 10], [10])
        await centre.advance(10)
        assert any("out of order" in warning for warning in (await centre.status()).warnings)

        await centre.skip("1h")
        await stored(centre, office, PRICES.at_site("ship"), 2)
        await centre.command("consumer rewind bills --yes")
        await centre.advance(10)
        history = await office.history(BILLS)
        assert (history.values, marked(history)) == (bills, [])

    simulate(scenario)


def test_no_event_waits_for_the_table_of_a_removed_site() -> None:
    async def scenario(centre: SimulatedMesh) -> None:
        options = 'priority = ["edge/fuel/litres"]\nbudget = "100kB/hour"\noffline_max = "30d"'
        edge = await (await link_ship(centre, options)).start("edge")
        office = await centre.start("office")
        bill(office)
        seen: list[float] = []
        fuel = mf.route("edge/fuel/{stream}", float, retention="7d")
        office.on(fuel.at_site("ship"), name="fuel")(lambda value: seen.append(value))
        await deliver(centre, edge, [10])
        await stored(centre, office, BILLS, 1)
        await edge.publish(PICTURES, random.randbytes(90_000))
        await centre.advance(10)
        await deliver(centre, edge, [20])
        await centre.advance(10)
        assert (len(await office.history(BILLS)), seen) == (1, [10, 1])
        await centre.command("link rm ship --yes")
        history = await stored(centre, office, BILLS, 2)
        assert (history.values, marked(history)) == ([10, 10], [10])
        await centre.until(lambda: seen == [10, 1, 1])

    simulate(scenario)


def test_routes_with_priority_do_not_wait_for_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incoming_progress, "LISTED_MAX", 1)

    async def scenario(centre: SimulatedMesh) -> None:
        options = 'priority = ["edge/fuel/>"]\nbudget = "100kB/day"'
        edge = await (await link_ship(centre, options)).start("edge")
        office = await centre.start("office")
        bill(office)
        await edge.publish(PICTURES, random.randbytes(90_000))
        await centre.advance(10)
        for name in ("fore", "aft"):
            await edge.publish(tank(name), 1.0)
        bills = await deliver(centre, edge, [9, 10, 20])
        history = await stored(centre, office, BILLS, len(bills))
        assert (history.values, marked(history)) == (bills, [])
        assert not await office.history(TANKS.at_site("ship"))

    simulate(scenario)


def test_the_time_of_storage_at_home_limits_a_clock_that_is_ahead() -> None:
    """By the time of its arrival, the reading would be credible, and would close the window of the next."""

    async def scenario(centre: SimulatedMesh) -> None:
        ship = await link_ship(centre, 'offline_max = "1d"')
        edge, near = await ship.start("edge", "office")
        far = await centre.start("office")
        for node, route in ((near, LITRES), (far, LITRES.at_site("ship"))):
            node.pipe(route).tumbling_window("5s", aggregate=mf.sum_()).into(BILLS, name="sums")
        await edge.publish(LITRES, 0.0, time=time.time_ns(), until="replicated")
        with centre.disconnect("relay"):
            for ahead_s in (0, 600, 0, 0, 0):
                await centre.advance(5)
                await edge.publish(LITRES, 1.0, time=time.time_ns() + ahead_s * 10**9)
            await centre.advance(5)
            await centre.skip("20m")
        await centre.advance(60)
        rows = [
            [
                (event.time, event.value, event.provisional, event.taints)
                for event in await node.history(BILLS)
            ]
            for node in (near, far)
        ]
        assert len(rows[0]) >= 4
        assert rows[1] == rows[0]

    simulate(scenario)


@pytest.mark.soak_variants
@pytest.mark.seeds([1, 2], new=18)
def test_the_order_survives_outages_kills_refills_and_a_full_memory(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    is_small = seed % 2
    if is_small:
        monkeypatch.setattr(home_order, "HELD_BYTES_MAX", 6000)
    skips: list[object] = []
    skip_to = EntryReader.skip_to

    def record_and_skip(reader: EntryReader, after: StreamOffset) -> None:
        skips.append(after)
        skip_to(reader, after)

    monkeypatch.setattr(EntryReader, "skip_to", record_and_skip)
    tanks = [tank(f"tank-{number}") for number in range(4)]

    async def consume(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(TANKS.at_site("ship")).map(lambda level: level).into(SEEN, name="seen")

    async def scenario(centre: SimulatedMesh) -> None:
        ship = await centre.add_site("ship")
        options = f'priority = ["edge/tank-{seed % 4}/level"]\noffline_max = "1d"'
        sites = [centre, ship]
        if seed % 4 < 2:
            await centre.link(ship, back=["edge/>"], options=options)
        else:
            sites.append(harbour := await centre.add_site("harbour"))
            await harbour.link(ship, back=["edge/>"], options=options)
            fingerprint = (await ship.command("link ls --json")).json["fingerprint"]
            forwarding = f'origins = {{ ship = "{fingerprint}" }}\noffline_max = "1d"'
            await centre.link(harbour, back=["edge/>@ship"], options=forwarding)
        edge = await ship.start("edge")
        await centre.start(("office", consume))
        auditor = await centre.start("auditor")
        published = 0

        async def publish(count: int) -> None:
            nonlocal published
            for _ in range(count):
                (route,) = rng.choices(tanks, (8, 4, 2, 1))
                await edge.publish(route, float(published), until="broker")
                published += 1
                await centre.advance(rng.choice((0.01, 0.3)))

        for _ in range(3):
            await publish(10)
            with centre.disconnect("relay"):
                await publish(40)
            for _ in range(4):
                await publish(rng.randrange(4))
                site, name = rng.choice([(centre, "office"), *((site, "link-1") for site in sites)])
                if rng.random() < 0.5:
                    site.kill(name)
                    site.launch(name)
            await stored(centre, auditor, SEEN, published)
        centre.wipe_broker()
        await publish(10)
        history = await stored(centre, auditor, SEEN, published)
        assert (history.values, marked(history)) == (list(range(published)), [])

    simulate(scenario, seed=seed)
    assert skips or not is_small
