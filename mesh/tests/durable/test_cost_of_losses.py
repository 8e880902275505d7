"""After a loss at the broker, the work of writers and voters follows what was lost, not what is stored."""

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.recount import is_entry, miscounts, stored_messages
from mesh.tests.support.store_faults import disk_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.ledger import earlier_usages
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_testing.programs import BrokerProgram

pytestmark = pytest.mark.slow

TRACES = mf.route("truck/engine/traces", bytes, retention="7d")
WATTS = mf.route("meter/power/watts", int, retention="7d")


class Counting:
    """The headers that ledgers have read."""

    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.is_paused = False


@pytest.fixture
def counting(monkeypatch: pytest.MonkeyPatch) -> Counting:
    counting = Counting()
    original = Ledger.count

    async def count(ledger: Ledger, messages: Sequence[StreamMessage]) -> None:
        while counting.is_paused and ledger.head.losses:  # noqa: ASYNC110 - it is set on another loop
            await asyncio.sleep(0.5)
        counting.numbers += [message.seq for message in messages]
        await original(ledger, messages)

    monkeypatch.setattr(Ledger, "count", count)
    return counting


async def lose_end(mesh: SimulatedMesh, seconds: float, *voters: str) -> None:
    mesh.cut_power("broker", *voters, unsynced=seconds)
    await mesh.restart("broker")
    for voter in voters:
        await mesh.start(voter)


def lose_entry(mesh: SimulatedMesh, route: mf.Route[Any], bytes_min: int = 0) -> None:
    """Remove the second entry of a size."""
    entries = filter(is_entry, stored_messages(mesh)[route.address])
    seq = [entry.seq for entry in entries if len(entry.data) >= bytes_min][1]
    broker = mesh._program("broker")
    assert isinstance(broker, BrokerProgram)
    max(broker.store.streams.values(), key=lambda stream: stream.last_seq).remove(seq)


async def check_store(mesh: SimulatedMesh, route: mf.Route[Any], values: Sequence[Any]) -> None:
    """Assert that all values are stored and counted."""
    await mesh.advance(40)
    assert not miscounts(mesh)
    office = await mesh.start("office")
    assert sorted(hash(event.value) for event in await office.history(route)) == sorted(map(hash, values))
    assert not (await mesh.status()).problems


@pytest.mark.soak_variants
@pytest.mark.parametrize("loss", ["of another device", "of its end", "in the middle"])
async def test_a_device_transfers_only_what_the_broker_has_lost(
    simulated_mesh: SimulatedMesh, loss: str
) -> None:
    """Its newest rows are not confirmed yet when the end is lost."""
    mesh = simulated_mesh
    truck, meter = await mesh.start("truck", "meter")
    traces = [mesh.random.randbytes(100_000) for _ in range(20)]
    for number, trace in enumerate(traces):
        await mesh.advance(20 if number == 10 else 0.05)
        await truck.publish(TRACES, trace, until="broker")
    if loss == "of another device":
        await mesh.advance(0.05)
        await meter.publish(WATTS, 1, until="broker")
    await mesh.advance(20 if loss == "in the middle" else 0.03)
    before = mesh.network_bytes(truck)
    if loss == "in the middle":
        lose_entry(mesh, TRACES, 100_000)
    else:
        await lose_end(mesh, 0.05)
    # A device at the low reporting rate learns of a loss within a minute.
    await mesh.advance(110)
    assert (mesh.network_bytes(truck) - before) // 100_000 == (loss != "of another device")
    await check_store(mesh, TRACES, traces)


async def test_a_lost_label_that_is_replayed_with_another_body_does_not_prevent_the_refill(
    simulated_mesh: SimulatedMesh,
) -> None:
    """Another writer of the route can do that, and the voters do not read the bodies."""
    mesh = simulated_mesh
    meter = await mesh.start("meter")
    for number in range(6):
        await mesh.advance(1)
        await meter.publish(WATTS, number, until="broker")
    await mesh.until(lambda: not meter.bridge.share(WATTS).counters["unconfirmed"])
    lost = list(filter(is_entry, stored_messages(mesh)[WATTS.address]))[3:]
    mesh.kill("broker")
    (stream,) = disk_of(mesh).streams.values()
    stream.truncate(lost[0].time_ns)
    for entry in lost:
        forged = entry._replace(seq=stream.last_seq + 1, time_ns=time.time_ns(), data=bytes(len(entry.data)))
        stream.append(forged, None)
    await mesh.restart("broker")
    await mesh.advance(60)
    assert (await (await mesh.start("office")).history(WATTS)).values == list(range(6))


async def test_a_large_event_is_refilled_if_one_of_its_entries_is_lost(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    truck = await mesh.start("truck")
    traces = [b"first", mesh.random.randbytes(2_000_000), b"last"]
    for trace in traces:
        await truck.publish(TRACES, trace, until="broker")
    await mesh.until(lambda: not truck.bridge.share(TRACES).counters["unconfirmed"], within=150)
    lose_entry(mesh, TRACES, 100_000)
    await mesh.until(lambda: truck.bridge.share(TRACES).counters["refilled"] == 1, within=150)
    await check_store(mesh, TRACES, traces)


async def test_two_outboxes_of_a_route_do_not_hide_each_others_losses(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    results = mf.route("meter/power/results", int, retention="7d")
    meter = await mesh.start("meter")

    @meter.pipeline("negated")
    def negated(graph: mf.Graph) -> None:
        graph.pipe(WATTS).map(lambda value: -value).into(results)

    for number in range(1, 9):
        await meter.publish(WATTS, number, until="broker")
        await meter.publish(results, number, until="broker")
        await mesh.advance(1)
    await mesh.advance(70)
    for _ in range(3):
        lose_entry(mesh, results)
    await mesh.advance(40)
    await check_store(mesh, results, [*range(-8, 0), *range(1, 9)])


@pytest.mark.soak_variants
@pytest.mark.parametrize(("lost_s", "voters"), [(3, ()), (45, ()), (45, ("hub",))])
async def test_the_voter_continues_from_its_last_intact_position(
    simulated_mesh: SimulatedMesh,
    counting: Counting,
    monkeypatch: pytest.MonkeyPatch,
    lost_s: int,
    voters: tuple[str, ...],
) -> None:
    """The longer loss reaches behind the saved head. A route is expiring, and a second loss follows."""
    monkeypatch.setattr(earlier_usages, "INTERVAL_MS", 50_000)
    mesh = simulated_mesh
    brief = mf.route("meter/power/brief", int, retention="100s")
    meter = await mesh.start("meter")
    for number in range(100):
        await meter.publish(WATTS, number, until="broker")
    old_seq = stored_messages(mesh)[WATTS.address][-1].seq
    for number in range(100, 200):
        await mesh.advance(2)
        await meter.publish(WATTS, number, until="broker")
        await meter.publish(brief, number, until="broker")
    await mesh.advance(0.5)
    counting.numbers.clear()
    await lose_end(mesh, lost_s, *voters)
    await mesh.advance(20)
    assert 0 < len(counting.numbers) < (75 if lost_s == 3 else 130)
    await lose_end(mesh, 20, *voters)
    await mesh.advance(20)
    assert min(counting.numbers) > old_seq
    await check_store(mesh, WATTS, range(200))


async def start_meter(mesh: SimulatedMesh) -> mf.Node:
    """Store and confirm ten events. The last five are 15 s old, and the others 30 s."""
    meter = await mesh.start("meter")
    for number in range(10):
        await meter.publish(WATTS, number, until="broker")
        await mesh.advance(15 if number % 5 == 4 else 0.01)
    assert not meter.bridge.share(WATTS).counters["unconfirmed"]
    return meter


@pytest.mark.soak_variants
@pytest.mark.parametrize("has_lost_end", [False, True])
@pytest.mark.usefixtures("fast_rate")
async def test_new_events_wait_for_the_count_only_if_they_would_overtake_lost_ones(
    simulated_mesh: SimulatedMesh, counting: Counting, has_lost_end: bool
) -> None:
    """The voter is killed while it counts."""
    mesh = simulated_mesh
    meter = await start_meter(mesh)
    counting.is_paused = True
    lose_entry(mesh, WATTS)
    await lose_end(mesh, 20 * has_lost_end)
    await mesh.advance(10)
    await meter.publish(WATTS, 10)
    await mesh.advance(10)
    assert bool(meter.bridge.share(WATTS).counters["unsent"]) == has_lost_end
    mesh.kill("hub")
    counting.is_paused = False
    await mesh.start("hub")
    await mesh.until(lambda: meter.bridge.share(WATTS).counters["refilled"] == 1 + 5 * has_lost_end)
    await check_store(mesh, WATTS, range(11))


@pytest.mark.usefixtures("fast_rate")
async def test_a_voter_that_is_killed_between_the_writes_of_a_recovery_counts_nothing_twice(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    meter = await start_meter(mesh)
    await meter.publish(WATTS, 10, until="broker")
    await mesh.advance(0.1)
    original = StoreCatalog.put_encoded_usages
    written: list[str] = []

    async def put(catalog: StoreCatalog, usages: dict[str, bytes]) -> None:
        await original(catalog, usages)
        written.extend(usages)
        await asyncio.Event().wait()

    with monkeypatch.context() as patched:
        patched.setattr(StoreCatalog, "put_encoded_usages", put)
        await lose_end(mesh, 1)
        await mesh.until(lambda: written)
        mesh.kill("hub")
    await mesh.start("hub")
    await check_store(mesh, WATTS, range(11))


@pytest.mark.usefixtures("fast_rate")
async def test_latest_values_return_if_their_snapshot_is_lost_after_the_trim(
    simulated_mesh: SimulatedMesh, counting: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The floor of the route is then beyond the end of the stream, whose numbers are used again."""
    monkeypatch.setattr(earlier_usages, "INTERVAL_MS", 70_000)
    mesh = simulated_mesh
    limits = mf.route("meter/power/limits", bytes, latest=True)
    meter = await start_meter(mesh)
    await meter.publish(limits, b"old", key="a", until="broker")
    await mesh.advance(150)
    since_s = mesh.elapsed_s
    for _ in range(8):
        await meter.publish(limits, mesh.random.randbytes(9000), key="b", until="broker")
    last_seq = stored_messages(mesh)[limits.address][-1].seq
    await mesh.until(lambda: stored_messages(mesh)[limits.address][0].seq > last_seq)
    counting.numbers.clear()
    await lose_end(mesh, mesh.elapsed_s - since_s)
    await meter.publish(limits, b"new", key="b", until="broker")
    await check_store(mesh, WATTS, range(10))
    assert min(counting.numbers) > 10
    reader = await mesh.start("reader")
    assert {key: event.value for key, event in (await reader.latest(limits)).items()} == {
        "a": b"old",
        "b": b"new",
    }
