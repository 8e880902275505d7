"""A source with `is_table`, of which the node publishes the difference to its route."""

import asyncio

import pytest

import meshfold as mf
from meshfold.connectors import Reading, Readings
from meshfold.core.errors import WiringError
from meshfold.testing import simulate
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.connectors.side_routes import refused_route

pytestmark = pytest.mark.slow

PRICES = mf.route("office/erp/prices", int | None, retention="1d", latest=True)
DAY = 86_400 * 10**9


class Table:
    is_table = replays = True

    def __init__(self, *rows):
        self.rows = rows

    async def open(self, setup):
        pass

    async def read(self):
        await asyncio.sleep(1)
        return Readings([Reading(value, key, *time) for key, value, *time in self.rows])

    async def ack(self):
        pass

    async def close(self):
        pass

    async def app(self, node, stop):
        node.source("prices", self, into=PRICES)

    async def becomes(self, mesh, *rows):
        self.rows = rows
        await mesh.advance(5)


async def changes(node):
    return [(event.key, event.value) for event in await node.history(PRICES)]


async def versions(node):
    """Return what a lookup finds from each day on."""
    table = {(event.key, event.time // DAY): event.value for event in await node.history(PRICES)}
    return sorted((*place, value) for place, value in table.items())


async def test_only_changes_are_published_also_after_a_restart_and_on_a_new_disk(simulated_mesh):
    mesh, table = simulated_mesh, Table(("a", 1), ("b", 2), ("c", 3))
    await mesh.start(("office", table.app))
    await mesh.advance(5)
    with mesh.disconnect("office"):
        await table.becomes(mesh, ("a", 1), ("b", 4), ("c", 3), ("unsent", 5))
        mesh.kill("office")
    table.rows = ("a", 1), ("b", 4)
    await mesh.restart("office")
    await mesh.advance(10)
    office = await mesh.replace("office")
    await table.becomes(mesh, ("b", 4), ("c", 3))
    await mesh.advance(10)
    assert await changes(office) == [
        *[("a", 1), ("b", 2), ("c", 3), ("b", 4), ("unsent", 5)],
        *[("c", None), ("unsent", None), ("c", 3), ("a", None)],
    ]


def test_a_failover_repeats_nothing_and_misses_no_deletion():
    async def app(node, stop):
        node.source("prices", table, into=PRICES, failover=True)

    async def scenario(mesh):
        await mesh.start(("first", app))
        await mesh.advance(10)
        second = await mesh.start(("second", app))
        mesh.kill("first")
        table.rows = ("a", 1, DAY), ("c", 4, DAY)
        await mesh.advance(40)
        history = await second.history(PRICES)
        assert [event.key for event in history].count("a") == 1 and not history.gaps
        assert await versions(second) == [("a", 1, 1), ("b", 1, 2), ("b", today(), None), ("c", 1, 4)]

    table = Table(("a", 1, DAY), ("b", 2, DAY), ("c", 3, DAY))
    rules = """
    roles.erp = { publishes = ["office/>"], leads = ["*"] }
    nodes = { erp = ["first", "second"] }
    """
    simulate(scenario, rules=rules)


def today():
    return SystemClock.wall_ns() // DAY


async def test_a_row_whose_event_has_expired_is_still_deleted(simulated_mesh):
    mesh, table = simulated_mesh, Table(("a", 1), ("b", 2))
    await mesh.start(("office", table.app))
    await mesh.skip("3d")
    mesh.kill("office")
    table.rows = [("a", 1)]
    office = await mesh.restart("office")
    await mesh.advance(10)
    assert {event.key: event.value for event in (await office.latest(PRICES)).values()} == {"a": 1, "b": None}


async def test_a_key_follows_its_rows_from_the_earliest_one_on(simulated_mesh):
    mesh, table = simulated_mesh, Table()
    office = await mesh.start(("office", table.app))
    now, later = today(), today() + 30
    await table.becomes(mesh, ("a", 3, later * DAY), ("a", 2, 2 * DAY), ("a", 1, DAY))
    assert await versions(office) == [("a", 1, 1), ("a", 2, 2), ("a", later, 3)]
    await table.becomes(mesh, ("a", 3, later * DAY), ("a", 5, DAY))
    assert await versions(office) == [("a", 1, 5), ("a", later, 3)]
    await table.becomes(mesh, ("a", 3, later * DAY), ("a", 6, 3 * DAY))
    past = [("a", 1, 5), ("a", 3, 6)]
    assert await versions(office) == [*past, ("a", later, 3)]
    await table.becomes(mesh)
    assert await versions(office) == [*past, ("a", now, None)]
    await table.becomes(mesh, ("a", 6, 3 * DAY))
    assert await versions(office) == past
    assert [event.value for event in (await office.latest(PRICES)).values()] == [6]


async def test_a_changed_row_corrects_its_event_also_back_to_an_earlier_value(simulated_mesh):
    mesh, table = simulated_mesh, Table(("a", 1, DAY))
    office = await mesh.start(("office", table.app))
    await mesh.advance(5)
    (first,) = await office.history(PRICES)
    for value, disturb in ((2, None), (1, mesh.restart), (3, mesh.replace)):
        office = await disturb("office") if disturb else office
        await mesh.advance(10)
        await table.becomes(mesh, ("a", value, DAY))
        assert [(event.value, event.replaces) for event in await office.history(PRICES)] == [
            (value, first.id)
        ]


async def test_an_invalid_row_is_reported_once_and_changes_nothing(simulated_mesh):
    mesh, table = simulated_mesh, Table(("a", 1), ("b", 2), ("c", 3))
    office = await mesh.start(("office", table.app))
    await mesh.advance(5)
    await table.becomes(mesh, ("a", "one"), ("b", 4), ("b", 5), (None, 6), ("d", 7, -1))
    assert (await changes(office))[3:] == [("c", None)]
    assert [event.key for event in await office.history(refused_route(PRICES))] == ["a", "b", None, "d"]
    await table.becomes(mesh, ("a", 1), ("b", 4))
    assert (await changes(office))[4:6] == [("a", 1), ("b", 4)]


@pytest.mark.parametrize(
    ("into", "text"),
    [
        (mf.route("office/erp/other", int, retention="1d", latest=True), "does not allow null"),
        (mf.route("office/erp/other", int | None, retention="1d"), "latest=True"),
        (PRICES, "deletes all other keys"),
    ],
)
async def test_a_route_that_cannot_hold_the_table_is_refused(simulated_mesh, into, text):
    office = await simulated_mesh.start(("office", Table().app))
    with pytest.raises(WiringError, match=text):
        office.source("other", Table(), into=into)
