"""The commands that list and move the offsets of consumers."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from meshfold.core import Event, Schema, route
from meshfold.mesh import Bridge, Handler, Node
from meshfold.testing import SimulatedMesh
from storing import COUNTS, collect, consume, values

DERIVED = route("office", "line", "derived", schema=Schema.int(), keep="7d")


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    return simulated_mesh


async def stored(edge: Node, numbers: range) -> Bridge:
    shared = edge.share(COUNTS)
    edge.graph.publish_many(COUNTS, list(numbers))
    await shared.reached("durable")
    return shared


async def rest(mesh: SimulatedMesh) -> list[int]:
    """Return what the reader gets in its next run."""
    office = await mesh.restart("office")
    events: list[Event[Any]] = []
    handler = consume(office, events)
    await mesh.until(lambda: handler.counters["caught_up"])
    await mesh.advance(1)
    return values(events)


async def listed(mesh: SimulatedMesh) -> dict[str, Any]:
    (reader,) = (await mesh.command("reader ls --json")).json["readers"]
    return dict(reader)


async def test_a_reader_that_is_off_is_listed_with_its_lag_and_skips_at_its_next_start(
    mesh: SimulatedMesh,
) -> None:
    edge, _ = await mesh.start("edge", "office")
    await stored(edge, range(5))
    assert await rest(mesh) == list(range(5))
    assert (await listed(mesh)).items() >= {"running": True, "behind": 0}.items()
    await mesh.stop("office")
    await stored(edge, range(5, 12))
    await mesh.advance(2)
    assert (await listed(mesh)).items() >= {"running": False, "behind": 7}.items()

    assert "as soon as it runs" in (await mesh.command("reader skip office billing --to now --yes")).out
    assert (
        "has not done its skip" in (await mesh.command("reader reset office billing --yes", check=False)).err
    )
    await stored(edge, range(12, 14))
    assert await rest(mesh) == [12, 13]
    assert (await listed(mesh)).items() >= {"order": None, "behind": 0}.items()
    assert await rest(mesh) == []
    await mesh.stop("office")
    await mesh.command("reader forget office billing")
    assert "no named reader" in (await mesh.command("reader ls")).out


async def test_a_running_reader_is_rewound_to_a_time_and_reset(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(3))
    await mesh.advance(10)
    since = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=mesh.elapsed_s - 1)
    await stored(edge, range(3, 5))
    events: list[Event[Any]] = []
    consume(office, events, since="last")
    await mesh.until(lambda: values(events) == [4])
    for command, again in (
        (f"rewind office billing --to {since.isoformat()}", [3, 4]),
        ("reset office billing", [4]),
    ):
        events.clear()
        assert "has done" in (await mesh.command(f"reader {command} --yes")).out
        await mesh.advance(2)
        assert values(events) == again


async def test_a_rewind_never_moves_a_reader_forward(mesh: SimulatedMesh) -> None:
    edge, _ = await mesh.start("edge", "office")
    await stored(edge, range(2))
    assert await rest(mesh) == [0, 1]
    await mesh.stop("office")
    await stored(edge, range(2, 4))
    await mesh.advance(5)
    await mesh.command(f"reader rewind office billing --yes --to {datetime.now(UTC).isoformat()}")
    assert await rest(mesh) == [2, 3]


async def test_an_event_that_always_fails_can_be_skipped_alone(mesh: SimulatedMesh) -> None:
    mesh.allow_failures("ZeroDivisionError")
    edge, office = await mesh.start("edge", "office")
    shared = await stored(edge, range(5))
    events = collect(office)
    handler: Handler[int, Any] = office.on(COUNTS, name="divide")(lambda number: 1 / (number - 2))
    office.read(COUNTS)
    await mesh.until(lambda: len(events) == 5)
    await mesh.command(f"reader skip office divide --event {events[2].id}")
    await shared.reached("stored")
    await mesh.until(lambda: handler.counters["handled"] == 4)
    assert handler.counters["dead_letters"] == 1
    too_late = await mesh.command(f"reader skip office divide --event {events[0].id}", check=False)
    assert (too_late.code, "has finished the event" in too_late.out) == (1, True)
    await mesh.command("reader discard office divide --yes")
    assert not (await mesh.status()).problems


def add_up(node: Node) -> Callable[[], list[int]]:
    totals: list[int] = []

    def add(total: int, number: int) -> int:
        totals.append(total + number)
        return total + number

    node.pipe(COUNTS).scan(add, 0).into(DERIVED)
    return lambda: totals


@pytest.mark.parametrize("running", [False, True])
async def test_a_rewind_empties_the_state_of_a_pipeline(mesh: SimulatedMesh, running: bool) -> None:
    edge, office = await mesh.start("edge", "office")
    shared = await stored(edge, range(1, 4))
    add_up(office)
    await shared.reached("stored")

    if not running:
        await mesh.stop("office")
        await mesh.command("reader rewind office pipelines --yes")
    totals = add_up(await mesh.restart("office"))
    if running:
        await mesh.advance(2)
        await mesh.command("reader rewind office pipelines --yes")
    await mesh.until(lambda: totals() == [1, 3, 6])
    await mesh.advance(1)

    totals = add_up(await mesh.restart("office"))
    await stored(edge, range(4, 5))
    await mesh.until(lambda: totals() == [10])
