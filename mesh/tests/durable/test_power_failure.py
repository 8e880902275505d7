"""Server, voter and producer lose power together, and the server loses what it has not synced."""

import asyncio

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

READINGS = mf.route("meter/line/readings", int, retention="1d")
HOST = ("broker", "hub", "meter")


async def stored(mesh: SimulatedMesh) -> list[int]:
    """Return the events as a new reader gets them."""
    seen: list[int] = []

    async def reader(node: mf.Node, stop: asyncio.Event) -> None:
        node.on(READINGS)(seen.append)

    await mesh.advance(15)
    await mesh.start(reader)
    await mesh.advance(2)
    assert not (await mesh.status()).problems
    return seen


@pytest.mark.parametrize("publishes_again", [True, False])
@pytest.mark.parametrize("count", [25, 32, 39])
async def test_the_outbox_refills_what_the_server_had_not_synced(
    simulated_mesh: SimulatedMesh, count: int, publishes_again: bool
) -> None:
    """The counts put the failure at different times between two checkpoints of the voter."""
    mesh = simulated_mesh
    meter = await mesh.start("meter")
    for number in range(count):
        await meter.publish(READINGS, number, until="broker")
        await mesh.advance(0.25)
    mesh.cut_power(*HOST, unsynced=3)
    await mesh.restart("broker")
    await mesh.start("hub")
    meter = await mesh.start("meter")
    if publishes_again:
        await meter.publish(READINGS, count)
    assert await stored(mesh) == list(range(count + publishes_again))


async def test_the_lag_is_right_after_the_server_has_used_lost_numbers_again(
    simulated_mesh: SimulatedMesh,
) -> None:
    """The voter has forgotten the lost messages too, so it sees no loss. The reader has counted them."""
    mesh = simulated_mesh
    seen: list[int] = []
    meter, office = await mesh.start("meter", "office")
    office.on(READINGS, name="save")(seen.append)
    await meter.publish(READINGS, 0, until="broker")
    await mesh.advance(6)
    for number in range(1, 9):
        await meter.publish(READINGS, number, until="broker")
        await mesh.advance(0.25)
    mesh.cut_power(*HOST, unsynced=2.1)
    await mesh.restart("broker")
    await mesh.start("hub")
    meter = await mesh.start("meter")
    for number in range(9, 29):
        await meter.publish(READINGS, number, until="broker")
    await mesh.until(lambda: len(seen) == 29)
    await mesh.advance(3)
    (row,) = (await mesh.command("consumer ls --json")).json["consumers"]
    assert (row["lag"], row["missed"]) == (0, 0)


async def test_a_route_on_which_only_an_earlier_run_has_published_is_refilled(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    meter = await mesh.start("meter")
    await meter.publish(READINGS, 1)
    await mesh.advance(15)
    await mesh.restart("meter")
    await mesh.advance(5)
    mesh.wipe_broker()
    assert await stored(mesh) == [1]


async def test_an_outbox_that_needs_room_keeps_the_rows_that_no_voter_has_confirmed(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    photos = mf.route("meter/line/photos", bytes, retention="1d")
    meter = await mesh.start("meter")
    shared = await meter.bridge.share(photos, outbox_bytes=2**20).ready()
    await mesh.advance(5)
    mesh.kill("hub")
    # They fill the outbox beyond the level at which it evicts rows.
    published = [mesh.random.randbytes(100_000) for _ in range(9)]
    for photo in published:
        await meter.publish(photos, photo, until="broker")
    await mesh.advance(40)
    assert shared.counters["unsent"] == 0 and shared.counters["unconfirmed"] >= len(published)
    mesh.wipe_broker()
    await mesh.start("hub")
    seen: list[bytes] = []
    office = await mesh.start("office")
    office.on(photos, name="save")(seen.append)
    await mesh.until(lambda: published[-1] in seen)
    assert len(seen) == len(published) and seen == published


@pytest.mark.parametrize("idle_s", [15, 17.5])
async def test_a_nearly_full_outbox_refills_events_that_are_lost_as_soon_as_they_are_confirmed(
    simulated_mesh: SimulatedMesh, idle_s: float
) -> None:
    """It asks for confirmations early, but the voter notices a loss only after it has saved its count.

    The idle times put the events at different times between two checkpoints of the voter.
    """
    mesh = simulated_mesh
    photos = mf.route("meter/line/photos", bytes, retention="1d")
    meter = await mesh.start("meter")
    shared = await meter.bridge.share(photos, outbox_bytes=2**20).ready()
    await mesh.advance(idle_s)
    synced_s = mesh.elapsed_s
    published = [mesh.random.randbytes(100_000) for _ in range(10)]
    for photo in published:
        await meter.publish(photos, photo, until="broker")
    await mesh.until(lambda: not shared.counters["unconfirmed"])
    mesh.cut_power("broker", "hub", unsynced=mesh.elapsed_s - synced_s + 1)
    await mesh.restart("broker")
    await mesh.start("hub")
    await mesh.advance(15)
    seen: list[bytes] = []
    office = await mesh.start("office")
    office.on(photos, name="save")(seen.append)
    await mesh.until(lambda: published[-1] in seen)
    # The outbox may have evicted confirmed rows down to three quarters of its size.
    assert len(seen) >= 7 and seen == published[-len(seen) :]


async def test_a_run_that_begins_with_an_emptied_outbox_sends_its_events(
    simulated_mesh: SimulatedMesh,
) -> None:
    """Only the saved progress still knows the numbers of the expired rows."""
    mesh = simulated_mesh
    brief = mf.route("meter/line/brief", int, retention="20s")
    seen: list[int] = []
    meter, office = await mesh.start("meter", "office")
    office.on(brief, name="save")(seen.append)
    shared = await meter.bridge.share(brief).ready()
    for number in range(3):
        await meter.publish(brief, number, until="broker")
    await mesh.until(lambda: not shared.counters["outbox_bytes"], within=240)
    meter = await mesh.restart("meter")
    await meter.publish(brief, 3, until="broker")
    await mesh.until(lambda: 3 in seen)
    assert seen == [0, 1, 2, 3]


@pytest.mark.soak_variants
@pytest.mark.parametrize("partitions", [0, 2])
@pytest.mark.parametrize("count", [25, 36])
async def test_work_on_another_host_stores_its_state_and_results_again(
    simulated_mesh: SimulatedMesh, count: int, partitions: int
) -> None:
    """It keeps its lease, and the voter has forgotten the lost messages too.

    Later another worker takes over.
    """

    def build(graph: mf.Graph) -> None:
        graph.pipe(NUMBERS).scan(mf.sum_()).into(RESULTS)

    def declare(node: mf.Node) -> object:
        if partitions:
            return node.pipeline("sums", key_by=lambda _: "all", partitions=partitions, lease=20)(build)
        return node.pipeline("sums", failover=True, lease=20)(build)

    async def worker(node: mf.Node, stop: asyncio.Event) -> None:
        declare(node)

    mesh = simulated_mesh
    plant = await Plant.start(mesh)
    await mesh.start(("w1", worker))
    for _ in range(count):
        await plant.store([1])
        await mesh.advance(0.25)
    mesh.cut_power("broker", "hub", unsynced=3)
    await mesh.restart("broker")
    await mesh.start("hub")
    await plant.store([1])
    await plant.has(list(range(1, count + 2)))
    await mesh.advance(6)
    mesh.kill("w1")
    await mesh.start(("w2", worker))
    await plant.store([1])
    await plant.has(list(range(1, count + 3)), within=60)
    assert [event.value for event in await plant.source.history(RESULTS)] == plant.results
