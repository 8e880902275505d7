"""A reader finds every break in the events of a producer, and only the results that lack some are tainted."""

import asyncio
import contextlib
import random
import shutil
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import meshfold as mf
from mesh.tests.durable.test_progress_reports import read
from mesh.tests.support.lossy_readers import lossy_readers
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.shreddable import rules_for
from mesh.tests.support.store_faults import api, disk_of
from meshfold.core.errors import QueueFull, TooLarge
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.batch_sealer import BatchSealer
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import pack, unpack
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_security import Header

pytestmark = pytest.mark.slow

FLEET = mf.route("{truck}/tank/litres", int, retention="7d")
COPIES = mf.route("shared/tank/copies", int, retention="7d")
PRICES = mf.route("shared/tank/prices", int, retention="7d")
SUMS = mf.route("shared/tank/sums", int, retention="7d")


def summing(r: mf.Route[int], width: str = "10s", **options: Any) -> Any:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(r).tumbling_window(width, aggregate=mf.sum_()).map(int).into(SUMS, name="sums", **options)

    return office_app


async def sums(node: mf.Node, device: str | None = "truck-1") -> list[int | str]:
    final = [event for event in await node.history(SUMS, device=device) if not event.provisional]
    return ["tainted" if "STATE_PARTIAL" in event.taints else event.value for event in final]


async def wait_for_sums(
    mesh: SimulatedMesh, node: mf.Node, count: int, device: str | None = "truck-1"
) -> list[int | str]:
    for _ in range(20):
        if len(await sums(node, device)) >= count:
            break
        await mesh.skip("1m")
        await mesh.advance(3)
    return await sums(node, device)


def remove_outboxes(mesh: SimulatedMesh, node: str) -> None:
    files = list(mesh.folder(node).rglob("durable*"))
    assert files
    for path in files:
        (shutil.rmtree if path.is_dir() else Path.unlink)(path)


@pytest.fixture
def patches() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def hide_entry(patches: contextlib.ExitStack, r: mf.Route[int], index: int, *, has_runs: bool = True) -> None:
    """Keep the events of one entry, and their copies, from all readers. Nobody refills them.

    :param has_runs: whether the numbers begin again when the writer restarts
    """
    numbers: dict[object, int] = {}

    def is_kept(frame: bytes) -> bool:
        header = Header.parse(frame)
        name = has_runs and header.incarnation, header.first_seq
        return not header.n_events or numbers.setdefault(name, len(numbers)) != index

    def lossy(entry: StreamMessage) -> StreamMessage | None:
        if entry.data and entry.subject.endswith(r.address):
            frames = list(filter(is_kept, unpack(entry.data)))
            return entry._replace(data=pack(frames)) if frames else None
        return entry

    patches.enter_context(lossy_readers(lossy))


@pytest.mark.parametrize("writer", ["node", "node, with partitions", "task", "task with failover"])
@pytest.mark.seeds([0], new=11)
async def test_a_random_entry_that_vanishes_taints_only_its_result(
    simulated_mesh: SimulatedMesh, patches: contextlib.ExitStack, writer: str, seed: int
) -> None:
    async def copier_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(FLEET.of("truck-1")).into(COPIES, failover="failover" in writer)

    mesh = simulated_mesh
    is_task = writer.startswith("task")
    lost = random.Random(f"{writer} {seed}").randrange(6)
    hide_entry(patches, COPIES if is_task else FLEET.of("truck-1"), lost, has_runs="failover" not in writer)
    app = summing(
        COPIES if is_task else FLEET, "30s", **({"partitions": 2} if "partitions" in writer else {})
    )
    _, truck, other, *_ = await mesh.start(app, "truck-1", "truck-2", *[copier_app] * is_task)
    for _ in range(3):
        # Each run has two entries, so the lost one begins or ends a run.
        await mesh.advance(40 - time.time() % 30)
        for _ in range(2):
            await truck.publish(FLEET.of("truck-1"), 1, until="broker")
            await other.publish(FLEET.of("truck-2"), 1)
            await mesh.advance(1)
        for name in ("copier" if is_task else "truck-1", "office"):
            mesh.kill(name)
            restarted = await mesh.start(name)
            truck = restarted if name == "truck-1" else truck
    got = await wait_for_sums(mesh, other, 3, None if is_task else "truck-1")
    assert got[lost // 2 :] == ["tainted", 2, 2][: 3 - lost // 2]
    # The gap begins at the last report or event before it, which can be in the previous window.
    assert got[: max(0, (lost - 1) // 2)] == [2] * max(0, (lost - 1) // 2)
    assert is_task or await wait_for_sums(mesh, other, 3, "truck-2") == [2, 2, 2]


async def test_a_reader_without_reports_gets_the_gap_with_the_next_batch(
    simulated_mesh: SimulatedMesh, patches: contextlib.ExitStack
) -> None:
    mesh = simulated_mesh
    r = FLEET.of("truck-1")
    hide_entry(patches, r, 1)
    office, truck = await mesh.start("office", "truck-1")
    for time_ns in (10, 20, 30, 40):
        await truck.publish(r, 1, time=time_ns, until="broker")
        truck = await mesh.restart("truck-1")
    batches = await read(office, ReaderOffset(), r, progress=False)
    gaps = [[(gap.cause, gap.until_ns) for gap in batch.findings.gaps] for batch in batches]
    assert gaps == [[], [("lost", 20)], []]


@pytest.mark.parametrize("returns", [True, False], ids=["running", "stopped"])
async def test_input_that_expires_unread_taints_its_sum(simulated_mesh: SimulatedMesh, returns: bool) -> None:
    mesh = simulated_mesh
    fleet = FLEET.with_options(retention="1h")
    _, truck = await mesh.start(summing(fleet, "1d"), "truck-1")
    await truck.publish(fleet.of("truck-1"), 1, until="broker")
    await mesh.advance(3)
    await mesh.stop("office")
    await truck.publish(fleet.of("truck-1"), 2, until="broker")
    await (mesh.advance(1) if returns else mesh.stop(truck))
    await mesh.skip("1d")
    await mesh.advance(20)
    office = await mesh.start("office")
    if not returns:
        await mesh.command("node retire truck-1")
    assert await wait_for_sums(mesh, office, 1) == ["tainted"]


@pytest.mark.soak_variants
@pytest.mark.parametrize("to", ["now", "1s"])
async def test_a_forward_seek_taints_the_open_window(simulated_mesh: SimulatedMesh, to: str) -> None:
    mesh = simulated_mesh
    _, truck = await mesh.start(summing(FLEET, "1m"), "truck-1")
    await mesh.advance(60 - time.time() % 60)
    await truck.publish(FLEET.of("truck-1"), 1, until="broker")
    await mesh.advance(3)
    await mesh.stop("office")
    await truck.publish(FLEET.of("truck-1"), 2, until="broker")
    await mesh.advance(3)
    await mesh.command(f"consumer seek sums --to {to} --yes")
    office = await mesh.start("office")
    await mesh.advance(60)
    await truck.publish(FLEET.of("truck-1"), 4)
    assert await wait_for_sums(mesh, office, 2) == ["tainted", 4]


@pytest.mark.parametrize("since", ["last", "time"])
async def test_only_the_window_that_reaches_before_the_start_is_tainted(
    simulated_mesh: SimulatedMesh, since: str
) -> None:
    mesh = simulated_mesh
    office, truck = await mesh.start("office", "truck-1")
    await mesh.advance(4 - time.time() % 4)
    for litres in (1, 2):
        await mesh.advance(1)
        start = datetime.fromtimestamp(time.time() - 0.5, UTC)
        await truck.publish(FLEET.of("truck-1"), litres, until="broker")
    output = mf.route("office/tank/sums", int)
    office.bridge.graph.pipe(FLEET).tumbling_window("4s", aggregate=mf.sum_()).map(int).into(output)
    results = office.bridge.graph.stream(output)
    office.bridge.read(FLEET, since="last" if since == "last" else start)
    first = await anext(results)
    await truck.publish(FLEET.of("truck-1"), 4)
    got = [(event.value, "STATE_PARTIAL" in event.taints) for event in (first, await anext(results))]
    assert got == [(2, True), (4, False)]


async def test_results_wait_for_a_refill(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    hub = mesh.node("hub")
    assert hub is not None
    truck = await mesh.start("truck-1")
    for litres in (1, 2, 3):
        await truck.publish(FLEET.of("truck-1"), litres, until="broker")
        await mesh.advance(4)
    await mesh.advance(10)
    second = (await read(truck, ReaderOffset(), FLEET.of("truck-1"), own=False, progress=False))[1]
    with mesh.disconnect("truck-1"):
        await Reply(api(hub, "MSG.DELETE", seq=second.seq), parts_of(hub).scope.loop)
        office = await mesh.start(summing(FLEET, "4s"))
        await mesh.skip("10m")
        await mesh.advance(10)
        assert await sums(office) in ([], [1])
    assert await wait_for_sums(mesh, office, 3) == [1, 2, 3]


@pytest.mark.soak_variants
@pytest.mark.parametrize("fault", ["new disk", "too large"])
async def test_events_that_never_reach_the_store_are_a_gap(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    mesh = simulated_mesh
    r = FLEET.of("truck-1")
    office, truck = await mesh.start(summing(FLEET, "2m"), "truck-1")
    truck.bridge.share(r)
    truck.bridge.graph.publish(r, 1)
    await mesh.advance(10)
    if fault == "too large":
        with monkeypatch.context() as patch:
            patch.setattr(BatchSealer, "seal", Mock(side_effect=TooLarge("the batch is too large")))
            with pytest.raises(QueueFull):
                await truck.publish(r, 1)
    else:
        with mesh.disconnect("truck-1"):
            await truck.publish(r, 1)
            mesh.kill(truck)
        remove_outboxes(mesh, "truck-1")
        truck = await mesh.start("truck-1")
        await truck.publish(r, 1)
    assert await wait_for_sums(mesh, office, 1) == ["tainted"]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("fate", "has_times"), [("lost", False), ("lost", True), ("refilled", True), ("read before", False)]
)
async def test_the_last_appended_events_are_a_gap_while_the_store_lacks_them(
    simulated_mesh: SimulatedMesh, fate: str, has_times: bool
) -> None:
    async def append(node: mf.Node, litres: int) -> None:
        await node.bridge.append(
            COPIES, [(litres, {"time": time.time_ns() - 3600 * 10**9} if has_times else {})]
        )
        await mesh.advance(3)

    mesh = simulated_mesh
    mesh.allow_failures("lost")
    _, server = await mesh.start(summing(COPIES, "5m"), "server")
    await append(server, 1)
    if fate != "read before":
        await mesh.stop("office")
    (stream,) = disk_of(mesh).streams.values()
    first_seq = stream.last_seq + 1
    await append(server, 2)
    await mesh.stop(server)
    for seq in range(first_seq, stream.last_seq + 1):
        stream.remove(seq)
    if fate != "refilled":
        remove_outboxes(mesh, "server")
    office = await mesh.restart("office")
    await mesh.advance(5)
    server = await mesh.start("server")
    await mesh.advance(10)
    await mesh.skip("5m")
    await append(server, 4)
    assert (await wait_for_sums(mesh, office, 1, None))[0] == ("tainted" if fate == "lost" else 3)


@pytest.mark.soak_variants
@pytest.mark.parametrize("fate", ["restored", "replaced", "intact"])
async def test_a_new_consumer_finds_the_lost_events_that_no_outbox_has(
    simulated_mesh: SimulatedMesh, tmp_path: Path, fate: str
) -> None:
    async def publish(litres: int) -> None:
        for name in ("truck-1", "truck-2"):
            node = simulated_mesh.node(name)
            assert node is not None
            await node.publish(FLEET.of(name), litres, until="broker")
        await simulated_mesh.advance(5)

    mesh = simulated_mesh
    mesh.allow_failures("lost")
    office, *_ = await mesh.start("office", "truck-1", "truck-2")
    await publish(1)
    await mesh.stop("truck-1")
    shutil.copytree(mesh.folder("truck-1"), tmp_path / "image")
    await mesh.restart("truck-1")
    await publish(2)
    if fate == "restored":
        mesh.kill("truck-1")
        shutil.rmtree(mesh.folder("truck-1"))
        shutil.copytree(tmp_path / "image", mesh.folder("truck-1"))
        await mesh.restart("truck-1")
    elif fate == "replaced":
        await mesh.replace("truck-1")
    await mesh.advance(10)
    await publish(4)
    mesh.wipe_broker()
    await mesh.advance(40)
    assert bool((await mesh.status()).problems) == (fate != "intact")
    await summing(FLEET, "2m")(office, asyncio.Event())
    await mesh.advance(5)
    assert await wait_for_sums(mesh, office, 1) == [7 if fate == "intact" else "tainted"]
    assert await wait_for_sums(mesh, office, 1, "truck-2") == [7]


async def publish_and_lose(mesh: SimulatedMesh, name: str, r: mf.Route[int], value: int) -> None:
    """Run a node for one event, and remove all entries of that run once the voters have counted them."""
    (stream,) = disk_of(mesh).streams.values()
    first_seq = stream.last_seq + 1
    await (await mesh.start(name)).publish(r, value, until="broker")
    await mesh.stop(name)
    await mesh.advance(15)
    for seq in range(first_seq, stream.last_seq + 1):
        stream.remove(seq)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("fate", "options"),
    [("accepted", {}), ("refilled", {"partitions": 2, "key_by": {FLEET: mf.device}}), ("read before", {})],
)
async def test_lookups_are_tainted_while_the_store_lacks_the_last_version_of_a_table(
    simulated_mesh: SimulatedMesh, fate: str, options: dict[str, Any]
) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(FLEET).lookup_join(PRICES, max).into(SUMS, name="sums", **options)

    async def look_up() -> list[int | str]:
        await mesh.advance(10)
        await truck.publish(FLEET.of("truck-1"), 1, until="broker")
        await mesh.advance(10)
        return await sums(truck)

    mesh = simulated_mesh
    mesh.allow_failures("lost")
    _, truck, server = await mesh.start(office_app, "truck-1", "server")
    await server.publish(PRICES, 2, until="broker")
    assert await look_up() == [2]
    await mesh.stop("server")
    if fate != "read before":
        await mesh.stop("office")
    await publish_and_lose(mesh, "server", PRICES, 3)
    await mesh.restart("office")
    assert await look_up() == [2, 3 if fate == "read before" else "tainted"]
    if fate == "refilled":
        await mesh.start("server")
        assert await look_up() == [2, 3, 3]
    else:
        await mesh.command("route accept-loss --yes")
        await mesh.command("consumer rewind sums --yes")
        await look_up()
        assert await wait_for_sums(mesh, truck, 3) == [2, "tainted", "tainted"]


async def test_the_accepted_loss_of_the_last_events_of_a_node_taints_a_shared_state(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("lost")
    office, *trucks = await mesh.start("office", "truck-1", "truck-2")
    for truck in trucks:
        await truck.publish(FLEET.of(truck.name), 1, until="broker")
    await mesh.advance(5)
    await mesh.stop("truck-1")
    await publish_and_lose(mesh, "truck-1", FLEET.of("truck-1"), 2)
    await mesh.advance(40)
    await mesh.command("route accept-loss --yes")
    await trucks[1].publish(FLEET.of("truck-2"), 1, until="broker")
    office.pipe(FLEET).key_by(lambda _: "all").scan(lambda total, litres: total + litres, 0).into(
        SUMS, name="sums"
    )
    await mesh.advance(5)
    assert await sums(office, None) == [1, 2, "tainted"]


async def test_results_that_are_repeated_after_lost_checkpoints_are_tainted_until_a_rewind(
    simulated_mesh: SimulatedMesh,
) -> None:
    async def publish(litres: int) -> list[tuple[int, bool]]:
        await truck.publish(FLEET.of("truck-1"), litres, until="broker")
        await mesh.advance(30)
        return sorted(
            (sum_.value, "DELIVERY_DUPLICATED" in sum_.taints) for sum_ in await truck.history(SUMS)
        )

    mesh = simulated_mesh
    mesh.allow_failures("lost")
    app = summing(FLEET, failover=True)
    truck, _ = await mesh.start("truck-1", ("w1", app))
    assert await publish(1) == [(1, False)]
    mesh.kill("w1")
    mesh.wipe_broker()
    await mesh.start(("w2", app))
    await mesh.advance(60)
    await mesh.start("w1")
    assert await publish(2) == [(1, False), (1, True), (2, False)]
    assert sorted((await truck.history(SUMS)).to_arrow()["state_partial"].to_pylist()) == [False, False, True]
    await mesh.command("consumer rewind sums --yes")
    assert await publish(3) == [(1, False), (2, False), (3, False)]


async def test_a_full_outbox_and_queue_reject_events_and_lose_none(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    r = FLEET.of("truck-1")
    monkeypatch.setattr("meshfold_mesh.durable.options.SIZE_BYTES_MIN", 1)
    monkeypatch.setattr("meshfold_mesh.durable.writing.sealing_queue.TAP_EVENTS_MAX", 4)
    office, truck = await mesh.start(summing(FLEET, "1m"), "truck-1")
    truck.bridge.share(r, outbox_bytes=2000)
    accepted = 0
    with mesh.disconnect("truck-1"):
        with contextlib.suppress(QueueFull):
            while accepted < 50:
                truck.bridge.graph.publish(r, 1)
                accepted += 1
                await mesh.advance(0.2)
        await mesh.stop(truck)
    assert accepted < 50
    truck = await mesh.start("truck-1")
    await truck.publish(r, 1)
    assert await wait_for_sums(mesh, office, 1) == [accepted + 1]


async def test_an_entry_whose_key_is_missing_is_a_gap(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    r = mf.route("truck-1/tank/driver", int, retention="7d")
    await mesh.apply(rules_for(r))
    _, truck = await mesh.start(summing(r, "1m"), "truck-1")
    await truck.publish(r, 1, until="processed")
    await mesh.stop("office")
    await mesh.command(f"key rotate {r.text}")
    await mesh.advance(5)
    await truck.publish(r, 2, until="broker")
    await mesh.command(f"key shred {r.text} 2", check=False)
    await mesh.advance(5)
    office = await mesh.start("office")
    await mesh.skip("1m")
    await truck.publish(r, 4)
    assert await wait_for_sums(mesh, office, 2, None) == ["tainted", 4]


@pytest.mark.soak_variants
@pytest.mark.parametrize("has_sent_all", [True, False])
async def test_a_retired_node_with_a_temporary_folder_leaves_a_gap_unless_it_has_sent_all(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, has_sent_all: bool
) -> None:
    def find_temporary(context: None, config: None, options: dict[str, Any]) -> object:
        return find_mesh(context, config, options | {"temporary_state": True})

    mesh = simulated_mesh
    mesh.allow_failures("temporary")
    office = await mesh.start(summing(COPIES, "1m"))
    monkeypatch.setattr("meshfold_testing.programs.find_mesh", find_temporary)
    pod = await mesh.start("pod")
    await pod.publish(COPIES, 1)
    with contextlib.nullcontext() if has_sent_all else mesh.disconnect("pod"):
        await pod.publish(COPIES, 2, until="local")
        await mesh.stop(pod)
    await mesh.command("node retire pod --nothing-unsent --if-stopped")
    assert await wait_for_sums(mesh, office, 1, None) == [3 if has_sent_all else "tainted"]


async def test_results_wait_for_a_backlog_that_a_link_sends_backwards(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    centre = await mesh.add_site("centre")
    truck = await mesh.start("truck-1")
    r = FLEET.of("truck-1")
    await mesh.link(centre, routes=["truck-1/>"], options='newest_first = ["truck-1/>"]')
    office = await centre.start(summing(r.at_site("local")))
    await truck.publish(r, 1, until="replicated")
    with mesh.disconnect("relay"):
        for litres in (2, 3, 4, 5):
            await mesh.advance(10)
            await truck.publish(r, litres)
        await mesh.advance(3)
    await mesh.advance(20)
    assert await wait_for_sums(mesh, office, 5, None) == [1, 2, 3, 4, 5]
    assert any(
        batch.findings.late for batch in await read(office, ReaderOffset(), r.at_site("local"), own=False)
    )


@pytest.mark.soak_variants
@pytest.mark.parametrize(("offline_max", "expected"), [("30d", [3]), ("1h", ["tainted"])])
@pytest.mark.mesh(grace="4d")
async def test_results_wait_for_as_long_as_the_link_allows(
    simulated_mesh: SimulatedMesh, offline_max: str, expected: list[object]
) -> None:
    mesh = simulated_mesh
    r = COPIES.with_options(retention="60d")
    centre = await mesh.add_site("centre", grace="4d")
    truck, other = await mesh.start("truck-1", "truck-2")
    await mesh.link(centre, routes=[r.text], options=f'offline_max = "{offline_max}"\nretention = "60d"')
    office = await centre.start(summing(r.at_site("local"), "1d"))
    await other.publish(r, 0)
    await truck.publish(r, 1, until="replicated")
    with mesh.disconnect("truck-1"):
        await truck.publish(r, 2)
        for _ in range(2):
            await mesh.skip("6d")
            await other.publish(r, 0)
            await mesh.advance(20)
    assert (await wait_for_sums(mesh, office, 1, None))[:1] == expected
