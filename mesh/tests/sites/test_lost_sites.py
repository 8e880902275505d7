"""The procedures of "When a site is lost" in docs/operate/sites.md."""

from datetime import datetime, timedelta
from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.support.storing import values
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

FUEL = mf.route("engine/fuel/used", float, retention="30d")
SUMS = mf.route("office/fuel/sums", float, retention="30d")
ORDERS = mf.route("office/ship-7/course", str, retention="7d")
INVOICES = mf.route("office/billing/invoices", int, retention="7d")


def lose(site: SimulatedMesh, node: str) -> None:
    for machine in (node, "link-1", "hub", "broker"):
        site.kill(machine)


def follow_orders(node: mf.Node, done: list[str], since: str | None = None) -> None:
    @node.on(ORDERS.at_site("local"), since=since)
    async def steer(course: str) -> None:
        done.append(course)


async def test_a_rebuilt_site_keeps_its_past_at_the_centre_and_runs_no_order_again(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    harbour = simulated_mesh
    old = await harbour.add_site("ship-7")
    await harbour.link(old, routes=["office/{site}/>"], back=["engine/>"], options='offline_max = "2d"')
    office = await harbour.start("office")
    office.pipe(FUEL.at_site("ship-7")).tumbling_window("10s", aggregate=mf.sum_()).into(SUMS, name="sums")
    engine = await old.start("engine")
    done: list[str] = []
    follow_orders(engine, done)
    await office.publish(ORDERS, "north", until="replicated")
    await engine.publish(FUEL, 1.0, until="replicated")
    await harbour.until(lambda: done)
    await harbour.advance(10)
    lose(old, "engine")
    await harbour.skip("5m")
    await office.publish(ORDERS, "south")

    new = await harbour.add_site("rebuilt")
    await new.apply('[links.local]\nsends = ["engine/>"]\noffline_max = "2d"')
    heard = (await harbour.command("link show ship-7")).out.splitlines()[0].partition("last heard ")[2]
    since = datetime.fromisoformat(heard.replace(" UTC", "Z")) + timedelta(minutes=2)
    # The handler starts first, so it has caught up with its own store before the old orders arrive.
    engine = await new.start("engine")
    follow_orders(engine, done, since.isoformat())
    await new.start("link-1")
    await harbour.command("link rm ship-7 --yes")
    await harbour.command(f"link invite ship-7 --out {tmp_path / 'token'}")
    await new.command(f"link join --token-file {tmp_path / 'token'} --as ship-7")

    await harbour.until(lambda: len(done) > 1)
    await office.publish(ORDERS, "west")
    for litres in (2.0, 4.0):
        await engine.publish(FUEL, litres, until="replicated")
        await harbour.advance(11)
    await harbour.advance(70)
    assert done == ["north", "south", "west"]
    assert values(await office.history(FUEL.at_site("ship-7"))) == [1, 2, 4]
    sums = await office.history(SUMS)
    assert [(event.value, event.provisional) for event in sums] == [(1, False), (2, False), (4, False)]
    await harbour.command("link verify")


async def test_a_standby_site_skips_no_event_and_recognises_repeats_by_their_ids(
    simulated_mesh: SimulatedMesh,
) -> None:
    standby = simulated_mesh
    harbour = await standby.add_site("harbour")
    await standby.link(harbour, back=["office/billing/>"])
    #: the database that both sites can reach: amounts by event id
    booked: dict[str, int] = {}
    repeats: list[int] = []

    def book_invoices(node: mf.Node, source: mf.Route[int]) -> None:
        @node.on(source)
        async def book(event: mf.Event[int]) -> None:
            if event.id in booked:
                repeats.append(event.value)
            booked.setdefault(event.id, event.value)

    office, billing = await harbour.start("office", "billing")
    book_invoices(billing, INVOICES)
    for amount in (1, 2, 3):
        await office.publish(INVOICES, amount)
    await standby.until(lambda: len(booked) == 3)
    harbour.kill("billing")
    for amount in (4, 5):
        await office.publish(INVOICES, amount, until="replicated")
    await standby.advance(5)
    lose(harbour, "office")
    await standby.advance(40)

    verdict = await standby.command("link verify harbour", check=False)
    assert "5 published, 5 readable" in verdict.out
    book_invoices(await standby.start("billing"), INVOICES.at_site("harbour"))
    await standby.until(lambda: 5 in booked.values())
    assert (list(booked.values()), repeats) == ([1, 2, 3, 4, 5], [1, 2, 3])
