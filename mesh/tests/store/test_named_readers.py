"""Named readers that feed the graph: what their position waits for, their dead letters, and the commands that move them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from meshfold.core import Event, Schema, route, value
from meshfold.core.actors import Network, actor
from meshfold.core.errors import TransportTimeout, WiringError
from meshfold.core.model.registry import Contract
from meshfold.mesh import Bridge, Handler, Node
from meshfold.testing import SimulatedMesh
from storing import COUNTS, collect, values

DERIVED = route("office", "line", "derived", schema=Schema.int())
CONTRACTS = ("at_least_once", "effectively_once")


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    return simulated_mesh


async def stored(edge: Node, numbers: range, keyed: bool = False) -> Bridge:
    shared = edge.share(COUNTS, contract="at_least_once")
    edge.graph.publish_many(COUNTS, list(numbers), keys=list(map(str, numbers)) if keyed else None)
    await shared.reached("durable")
    return shared


async def rest(mesh: SimulatedMesh, contract: Contract = "at_least_once") -> list[int]:
    """Return what the reader gets in its next run."""
    office = await mesh.restart("office")
    events = collect(office)
    bridge = office.read(COUNTS, contract=contract, name="billing")
    await mesh.until(lambda: bridge.counters["caught_up"])
    await mesh.advance(1)
    return values(events)


async def listed(mesh: SimulatedMesh) -> dict[str, Any]:
    (reader,) = (await mesh.command("reader ls --json")).json["readers"]
    return dict(reader)


@pytest.mark.parametrize("contract", CONTRACTS)
@pytest.mark.parametrize("keyed", [False, True])
async def test_an_event_for_which_an_operator_raises_becomes_a_dead_letter(
    mesh: SimulatedMesh, contract: Contract, keyed: bool
) -> None:
    mesh.allow_failures("KeyError")
    edge, office = await mesh.start("edge", "office")
    shared = await stored(edge, range(200), keyed)
    prices = {number + 1: number for number in range(200) if number not in (50, 151)}
    results: list[int] = []
    office.graph.pipe(COUNTS).map(value + 1).into(DERIVED)
    office.graph.pipe(DERIVED).map(lambda number: prices[number]).observe(results.append)
    bridge = office.read(COUNTS, contract=contract, name="billing")
    await shared.reached("stored")
    assert (len(results), bridge.counters["dead_letters"]) == (198, 2)
    prices.update({51: 50, 152: 151})
    await mesh.command("reader redrive office billing")
    await mesh.until(lambda: not bridge.counters["dead_letters"])
    assert results[198:] == [50, 151]


@pytest.mark.soak
@pytest.mark.parametrize("contract", CONTRACTS)
@pytest.mark.parametrize("how", ["plain", "async"])
async def test_a_slow_observer_gets_through_a_backlog_although_it_is_killed(
    mesh: SimulatedMesh, contract: Contract, how: str
) -> None:
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(2000))
    done: list[int] = []

    def plain(event: Event[int]) -> None:
        time.sleep(0.05)
        done.append(event.value)

    async def awaiting(event: Event[int]) -> None:
        await asyncio.sleep(0.05)
        done.append(event.value)

    office.graph.observe(COUNTS, plain if how == "plain" else awaiting)
    office.read(COUNTS, contract=contract, name="billing")
    await mesh.until(lambda: len(done) >= 400)
    assert not (await mesh.status()).silent
    mesh.kill("office")
    again = await rest(mesh, contract)
    assert again == list(range(again[0], 2000))
    assert len(done) - 100 <= again[0] <= len(done)


async def test_the_position_waits_for_an_actor_on_a_thread(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(5))

    @actor
    def insert(row: int) -> None:
        time.sleep(0 if row < 5 else 3600)

    network = Network(office.graph, "plant")
    network.add("historian", insert, run="thread")
    network.start()
    office.graph.connect(COUNTS, network.route("historian.row"))
    office.read(COUNTS, name="billing")
    await edge.share(COUNTS, contract="at_least_once").reached("stored")
    shared = await stored(edge, range(5, 8))
    with pytest.raises(TransportTimeout):
        await shared.reached("stored", 10)
    assert "the actor historian has not finished" in str((await mesh.status()).problems)
    mesh.kill("office")
    assert await rest(mesh) == [5, 6, 7]


async def test_the_position_waits_for_the_body_of_a_loop_over_a_stream(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    stream = office.graph.stream(COUNTS)
    office.read(COUNTS, name="billing")
    for number in range(2):
        await stored(edge, range(number, number + 1))
        assert (await anext(stream)).value == number
    await mesh.advance(2)
    mesh.kill("office")
    assert await rest(mesh) == [1]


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
    events = collect(office)
    office.read(COUNTS, name="billing", since="last")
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
    office.graph.observe(COUNTS, lambda event: 1 / (event.value - 2))
    handler: Handler[int, Any] = office.on(COUNTS, name="divide")(lambda number: 1 / (number - 2))
    bridge = office.read(COUNTS, name="billing")
    await mesh.until(lambda: len(events) == 5)
    for name in ("billing", "divide"):
        await mesh.command(f"reader skip office {name} --event {events[2].id}")
    await shared.reached("stored")
    await mesh.until(lambda: handler.counters["handled"] == 4)
    assert bridge.counters["dead_letters"] == handler.counters["dead_letters"] == 1
    too_late = await mesh.command(f"reader skip office divide --event {events[0].id}", check=False)
    assert (too_late.code, "has finished the event" in too_late.out) == (1, True)
    for name in ("billing", "divide"):
        await mesh.command(f"reader discard office {name} --yes")
    assert not (await mesh.status()).problems


def add_up(node: Node, name: str = "totals") -> tuple[Bridge, Callable[[], list[int]]]:
    totals = collect(node, DERIVED)
    node.graph.pipe(COUNTS).scan(lambda total, number: total + number, 0).into(DERIVED)
    return node.read(COUNTS, contract="effectively_once", name=name), lambda: values(totals)


@pytest.mark.parametrize("running", [False, True])
async def test_a_rewind_empties_the_state_and_a_new_name_is_refused(
    mesh: SimulatedMesh, running: bool
) -> None:
    edge, office = await mesh.start("edge", "office")
    shared = await stored(edge, range(1, 4))
    add_up(office)
    await shared.reached("stored")

    bridge, _ = add_up(await mesh.restart("office"), "totals-2")
    with pytest.raises(WiringError, match="meshfold reader rewind office totals"):
        await bridge.ready()

    if not running:
        await mesh.stop("office")
        await mesh.command("reader rewind office totals --yes")
    bridge, totals = add_up(await mesh.restart("office"))
    await bridge.ready()
    if running:
        await mesh.command("reader rewind office totals --yes")
    await mesh.until(lambda: totals() == [1, 3, 6])
    await mesh.advance(1)

    _, totals = add_up(await mesh.restart("office"))
    await stored(edge, range(4, 5))
    await mesh.until(lambda: totals() == [10])


async def test_a_rewind_is_refused_if_another_reader_feeds_the_same_operator(mesh: SimulatedMesh) -> None:
    other = route("edge", "line", "other", schema=Schema.int())
    edge, office = await mesh.start("edge", "office")
    await stored(edge, range(3))
    events = collect(office)
    office.graph.pipe(COUNTS).join_latest(other).observe(id)
    await office.read(other, contract="effectively_once", name="other").ready()
    await office.read(COUNTS, contract="effectively_once", name="billing").ready()
    await mesh.advance(1)
    refused = await mesh.command("reader rewind office billing --yes", check=False)
    assert refused.code == 1
    assert "also has the events of edge/line/other" in refused.out
    assert values(events) == [0, 1, 2]
