"""Live, Latest by key, History, Why and `meshfold why` show the same state of a result."""

import contextlib
import json
import time
from collections.abc import AsyncGenerator
from datetime import UTC, datetime
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.mesh import Reply
from meshfold.testing import SimulatedMesh
from meshfold_ops.console.consumer_feed import consumer_feed
from meshfold_ops.console.history_feed import history_feed
from meshfold_ops.console.node_feed import local_values
from meshfold_ops.console.route_feed import RouteFeed

RULES = '[roles.operator]\nadmin = true\nreads = [">"]\n[nodes]\noperator = ["console", "operator"]'
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]

MINUTE = 60 * 10**9
KWH = mf.route("north/meter/kwh", int, retention="30d")
HOURS = mf.route("north/bill/hours", int, retention="30d")


async def last(feed: AsyncGenerator[Any]) -> Any:
    return [document async for document in feed][-1]


def states(rows: list[Any]) -> dict[int, list[str]]:
    assert len({row.cells[0][1] for row in rows}) == len(rows)
    return {int(row.cells[0][1]): row.marks for row in rows}


class Bill:
    """The sums of a meter by the hour, with an open Live page for the readings and for the sums."""

    def __init__(self, mesh: SimulatedMesh, north: mf.Node, console: mf.Node) -> None:
        self.mesh = mesh
        self.north = north
        self.console = console
        self.start_ns = (time.time_ns() // (60 * MINUTE) - 10) * 60 * MINUTE
        self.live: dict[mf.Route[int], Any] = {}
        self.charts: dict[mf.Route[int], dict[str, Any]] = {KWH: {}, HOURS: {}}
        self._feed = RouteFeed(console)

    @classmethod
    async def start(cls, mesh: SimulatedMesh, update_every: str | None = None, **options: Any) -> Bill:
        bill = cls(mesh, *await mesh.start("north", "console"))
        hourly = bill.north.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_(), update_every=update_every)
        hourly.into(HOURS, name="bill", **options)
        await bill.publish(10, "a", 10)
        for route in bill.charts:
            parts_of(bill.console).scope.spawn_threadsafe("page", lambda route=route: bill._show(route))
        await mesh.advance(2)
        for reading in ((20, "b", 10), (1, "a", 70), (2, "b", 70)):
            await bill.publish(*reading)
        return bill

    async def _show(self, route: mf.Route[int]) -> None:
        async with contextlib.aclosing(self._feed(route.text)) as feed:
            async for self.live[route] in feed:
                self.charts[route] |= self.live[route].points

    def at(self, minute: int) -> int:
        return self.start_ns + minute * MINUTE

    async def publish(self, value: int, key: str, minute: int) -> None:
        await self.north.publish(KWH, value, key=key, time=self.at(minute), id=minute, until="broker")
        await self.mesh.advance(8)

    async def why(self, event: str) -> Any:
        return (await self.mesh.command(f"why {event} --json")).json

    async def expect(self, expected: dict[int, list[str]], route: mf.Route[int] = HOURS) -> dict[int, str]:
        """Compare the pages, and return the id of each value."""
        history = history_feed(self.console, json.dumps({"route": route.text}))
        rows = (await Reply(last(history), parts_of(self.console).scope.loop)).rows
        assert states(rows) == expected
        assert states(self.live[route].recent) == expected
        assert sorted(point[2]["value"] for point in self.charts[route].values() if point) == sorted(expected)
        for row in rows:
            assert (await self.why(row.id))["marks"].get(row.id, []) == row.marks
        return {int(row.cells[0][1]): row.id for row in rows}

    async def page(self) -> Any:
        async with contextlib.aclosing(consumer_feed(self.console, "bill")) as feed:
            return await anext(feed)


def changes(document: Any) -> list[tuple[str | None, list[str], list[str]]]:
    return [
        (own["value"], *([event["value"] for event in own[way]["events"]] for way in ("added", "removed")))
        for own in document["versions"]
    ]


async def test_a_result_is_corrected_withdrawn_and_closed(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    bill = await Bill.start(mesh)
    first = await bill.expect({10: [], 20: []})

    await bill.publish(4, "a", 20)
    await bill.expect({14: ["corrected"], 20: []})
    await bill.publish(5, "a", 20)
    ids = await bill.expect({15: ["corrected"], 20: []})
    assert states(bill.live[HOURS].latest) == {15: ["corrected"], 20: []}
    readings = await bill.expect({10: [], 20: [], 1: [], 2: [], 5: ["corrected"]}, KWH)
    document = await bill.why(ids[15])
    assert changes(document) == [("10", [], []), ("14", ["4"], []), ("15", ["5"], ["4"])]
    assert [document["marks"][event] for event in (ids[15], readings[5])] == [["corrected"]] * 2
    text = (await mesh.command(f"why {first[10]}")).out
    assert f"[replaced]  {first[10]}" in text and '    without north/meter/kwh key "a" = 4 at' in text

    await bill.north.withdraw(KWH, id=10, key="b", time=bill.at(10))
    await mesh.advance(8)
    await bill.expect({15: ["corrected"]})
    await bill.expect({10: [], 1: [], 2: [], 5: ["corrected"]}, KWH)
    assert (states(bill.live[HOURS].latest), bill.live[HOURS].keys) == ({15: ["corrected"]}, 1)
    document = await bill.why(first[20])
    assert document["marks"] == {first[20]: ["withdrawn"], readings[20]: ["withdrawn"]}
    assert changes(document) == [("20", [], []), (None, [], ["20"])]
    withdrawal = document["versions"][-1]["event"]
    assert (await bill.why(withdrawal))["marks"][withdrawal] == ["withdrawn"]

    await bill.publish(3, "a", 130)
    until = datetime.fromtimestamp(bill.at(60) // 10**9, UTC).isoformat()
    await mesh.command(f"consumer close bill --until {until}")
    await mesh.advance(8)
    await bill.expect({15: ["corrected", "closed"], 1: [], 2: []})
    assert (await bill.page()).closed_until_ms == bill.at(60) // 10**6
    assert (await bill.why(ids[15]))["late_events"] == []
    await bill.publish(7, "a", 30)
    await bill.expect({15: ["corrected", "closed"], 1: [], 2: []})
    assert [event["value"] for event in (await bill.why(ids[15]))["late_events"]] == ["7"]

    await mesh.stop("north")
    await mesh.advance(8)
    await bill.expect({15: ["corrected", "closed"], 1: [], 2: []})
    assert (await bill.page()).repairs is None


async def test_closed_after_marks_results_until_a_rewind_replaces_them(simulated_mesh: SimulatedMesh) -> None:
    bill = await Bill.start(simulated_mesh, closed_after="1h")
    await bill.publish(4, "a", 20)
    ids = await bill.expect({10: ["closed"], 20: ["closed"]})
    assert states(bill.live[HOURS].latest) == {10: ["closed"], 20: ["closed"]}
    assert [event["value"] for event in (await bill.why(ids[10]))["late_events"]] == ["4"]

    await simulated_mesh.command("consumer rewind bill --yes")
    await simulated_mesh.advance(20)
    await bill.expect({14: ["corrected", "closed"], 20: ["closed"]})


async def test_the_values_in_the_memory_of_a_node_are_marked(simulated_mesh: SimulatedMesh) -> None:
    bill = await Bill.start(simulated_mesh, update_every="1s")
    table = (await local_values(bill.console, f"north {HOURS.text}")).table
    assert [(row.value, row.marks) for row in table.values] == [
        ("1", ["provisional"]),
        ("2", ["provisional"]),
    ]


async def test_a_consumer_shows_its_pending_repairs(simulated_mesh: SimulatedMesh) -> None:
    bill = await Bill.start(simulated_mesh)
    assert (await bill.page()).repairs.pending == 0
    await bill.north.publish(KWH, 4, key="a", time=bill.at(20), until="processed")
    assert (await bill.page()).repairs.pending == 1
    await simulated_mesh.advance(8)
    assert (await bill.page()).repairs.pending == 0
