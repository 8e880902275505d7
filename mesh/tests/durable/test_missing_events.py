"""Every event that a reader misses is counted, and its offset stays small,
however often the producer restarts.
"""

from collections.abc import Iterable
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.store_faults import disk_of
from mesh.tests.support.storing import COUNTS, consume, store, values
from meshfold.core import Event
from meshfold.mesh import Publisher
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.offset import RUNS_MAX

pytestmark = pytest.mark.slow


async def run_producer(mesh: SimulatedMesh, numbers: Iterable[int], retention: str = "7d") -> Publisher:
    edge = await mesh.restart("edge")
    bridge = edge.bridge.share(COUNTS.with_options(retention=retention))
    for number in numbers:
        await store(edge, bridge, [number])
    return bridge


@pytest.mark.soak_variants
@pytest.mark.parametrize("later", [0, 3])
async def test_whole_runs_and_their_ends_are_counted_when_they_expire(
    simulated_mesh: SimulatedMesh, later: int
) -> None:
    mesh = simulated_mesh
    _, office = await mesh.start("edge", "office")
    shared = await run_producer(mesh, range(2), retention="1m")
    consume(office, [])
    await shared.reached("processed")
    await mesh.stop("office")
    edge = mesh.node("edge")
    assert edge is not None
    await store(edge, shared, range(5))
    await run_producer(mesh, range(7), retention="1m")
    shared = await run_producer(mesh, range(4), retention="1m")
    await mesh.advance(90)
    edge = mesh.node("edge")
    assert edge is not None
    await store(edge, shared, range(later))

    office = await mesh.start("office")
    events: list[Event[Any]] = []
    handler = consume(office, events)
    await mesh.advance(5)
    assert len(events) == later
    assert handler.counters["dropped"] == {"expired": 5 + 7 + 4}

    handler = consume(await mesh.restart("office"), [])
    await mesh.advance(5)
    assert handler.counters["dropped"] == {}


@pytest.mark.soak_variants
@pytest.mark.parametrize("first", ["office", "edge"])
async def test_expired_events_that_a_restarted_producer_stores_again_are_not_missed(
    simulated_mesh: SimulatedMesh, first: str
) -> None:
    mesh = simulated_mesh
    _, office = await mesh.start("edge", "office")
    shared = await run_producer(mesh, [0], retention="1m")
    consume(office, [])
    await shared.reached("processed")
    await mesh.stop("office")
    await run_producer(mesh, [1, 2], retention="1m")
    shared = await run_producer(mesh, [3, 4, 5], retention="1m")
    await shared.reached("local")
    mesh.kill("edge")
    await mesh.advance(90)

    events: list[Event[Any]] = []
    if first == "edge":
        await run_producer(mesh, [6], retention="1m")
    handler = consume(await mesh.start("office"), events)
    await mesh.advance(3)
    if first == "office":
        await run_producer(mesh, [6], retention="1m")
    await mesh.advance(5)
    assert values(events) == [3, 4, 5, 6]
    (row,) = (await mesh.command("consumer ls --json", check=False)).json["consumers"]
    assert (row["missed"], row["lag"], handler.counters["dropped"]) == (2, 0, {"expired": 2})
    assert row["counters"]["recovered"] == 3


async def test_a_new_reader_has_missed_nothing_that_expired_before_it(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    shared = edge.bridge.share(COUNTS.with_options(retention="1m"))
    await store(edge, shared, range(5))
    await mesh.advance(90)
    await store(edge, shared, [5])
    events: list[Event[Any]] = []
    handler = consume(office, events)
    await mesh.until(lambda: events)
    assert values(events) == [5]
    assert handler.counters["dropped"] == {}


async def test_a_offset_forgets_earlier_runs_and_still_knows_their_events(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    _, office = await mesh.start("edge", "office")
    events: list[Event[Any]] = []
    handler = consume(office, events)
    runs = RUNS_MAX + 3
    for number in range(runs):
        shared = await run_producer(mesh, [number])
    await shared.reached("processed")
    (runner,) = parts_of(office).consumer_runtime.runners()
    note = runner.saved_offset().encode()
    assert sum(event.incarnation in note for event in events) == RUNS_MAX

    mesh.wipe_broker()
    await mesh.until(lambda: handler.counters["duplicates"] == runs)
    assert values(events) == list(range(runs))


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_accepted", [False, True])
async def test_a_lost_run_is_missed_until_it_returns_after_many_later_runs(
    simulated_mesh: SimulatedMesh, is_accepted: bool
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    _, office = await mesh.start("edge", "office")
    runs = RUNS_MAX + 3
    ends: list[int] = []
    for number in range(runs):
        await run_producer(mesh, [number])
        await mesh.stop("edge")
        ends += [stream.last_seq for stream in disk_of(mesh).streams.values()]
    (stream,) = disk_of(mesh).streams.values()
    for seq in range(ends[0], ends[1]):
        stream.remove(seq + 1)
    await mesh.advance(40)
    if is_accepted:
        await mesh.command("route accept-loss --yes")
    events: list[Event[Any]] = []
    handler = consume(office, events)
    await mesh.until(lambda: len(events) == runs - 1)
    assert handler.counters["dropped"] == {"link_loss": 1}
    await run_producer(mesh, [runs])
    await mesh.until(lambda: runs in values(events))
    assert values(events) == [0, *range(2, runs), 1, runs]
    assert (handler.counters["dropped"], handler.counters["recovered"]) == ({}, 1)


async def test_an_appended_run_that_returns_after_its_loss_was_accepted_is_no_duplicate(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("lost")
    _, office = await mesh.start("edge", "office")
    runs = RUNS_MAX + 3
    ends: list[int] = []
    for number in range(runs):
        await (await mesh.restart("edge")).bridge.append(COUNTS, [(number, {})])
        await mesh.stop("edge")
        ends += [stream.last_seq for stream in disk_of(mesh).streams.values()]
    (stream,) = disk_of(mesh).streams.values()
    for seq in range(ends[0], ends[1]):
        stream.remove(seq + 1)
    await mesh.advance(40)
    await mesh.command("route accept-loss --yes")
    events: list[Event[Any]] = []
    consume(office, events)
    await mesh.until(lambda: len(events) == runs - 1)
    await (await mesh.start("edge")).bridge.append(COUNTS, [(runs, {})])
    await mesh.until(lambda: len(events) > runs)
    assert sorted(values(events)) == list(range(runs + 1))


async def test_expired_events_count_once_if_the_broker_loses_data_before_their_producer_returns(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    _, office = await mesh.start("edge", "office")
    shared = await run_producer(mesh, [0], retention="1m")
    consume(office, [])
    await shared.reached("processed")
    await mesh.stop("office")
    await run_producer(mesh, [1, 2, 3], retention="1m")
    await mesh.advance(90)
    await mesh.stop("edge")
    events: list[Event[Any]] = []
    consume(await mesh.start("office"), events)
    await mesh.advance(5)
    mesh.wipe_broker()
    await mesh.advance(30)
    shared = await run_producer(mesh, [4], retention="1m")
    await shared.reached("processed")
    (row,) = (await mesh.command("consumer ls --json", check=False)).json["consumers"]
    assert (values(events), row["missed"]) == ([4], 3)


async def test_a_refilled_run_that_expires_unread_is_counted(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    _, office = await mesh.start("edge", "office")
    shared = await run_producer(mesh, range(2), retention="1m")
    consume(office, [])
    await shared.reached("processed")
    await mesh.stop("office")
    await run_producer(mesh, range(7), retention="1m")
    mesh.wipe_broker()
    await mesh.advance(90)
    for dropped in ({"expired": 7}, {}):
        handler = consume(await mesh.restart("office"), [])
        await mesh.advance(5)
        assert handler.counters["dropped"] == dropped
