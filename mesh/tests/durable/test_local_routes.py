"""A route with `local=True` is stored and read on its node, and never sent."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.own_consumers import Rows, passed_and_missed
from meshfold.core import Graph, Route, Taint, WiringError, route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_core.errors import GrantDenied
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.node.apps.runner import App
from meshfold_mesh.protocol.local_routes import LOCAL_BATCHES, LocalRange

pytestmark = pytest.mark.slow

RULES = """
[roles.site]
publishes = ["{self}/>"]
[roles.office]
reads = ["edge/>"]
[nodes]
site = ["edge"]
office = ["office"]
"""
RAW = route("edge/line/raw", int, retention="1d", local=True)
TOTALS = route("edge/line/totals", int, retention="1d")


@pytest.fixture
async def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    await simulated_mesh.apply(RULES)
    return simulated_mesh


def totals() -> App:
    def build(graph: Graph) -> None:
        graph.pipe(RAW).scan(lambda total, one: total + one, 0).into(TOTALS)

    async def app(node: Node, stop: asyncio.Event) -> None:
        node.pipeline("totals")(build)

    return app


async def values(node: Node, of: Route[int], **selection: Any) -> list[int]:
    return [event.value for event in await node.history(of, **selection)]


async def test_consumers_get_each_event_once_offline_and_across_power_failures(mesh: SimulatedMesh) -> None:
    handled: list[int] = []
    rows = Rows()

    async def app(node: Node, stop: asyncio.Event) -> None:
        node.on(RAW, name="list")(lambda value: handled.append(value))
        node.sink("rows", rows, of=RAW)
        await totals()(node, stop)

    edge, office = await mesh.start(("edge", app), "office")
    await edge.publish(RAW, 0, until="processed")
    outage = mesh.disconnect("edge")
    for number in range(1, 5):
        await edge.publish(RAW, number, until="local")
        await mesh.advance(2)
        assert handled == rows.values == await values(edge, RAW) == list(range(number + 1))
        if number % 2:
            mesh.cut_power("edge")
        edge = await mesh.restart("edge")
    outage.end()
    await mesh.advance(30)
    assert await values(office, TOTALS) == [0, 1, 3, 6, 10]
    assert [missed for _, missed in passed_and_missed(edge)] == [0, 0, 0]
    status = await mesh.status()
    assert not status.problems and not status.warnings
    await mesh.check_accounting()


async def test_nothing_is_sent_even_if_the_route_is_declared_otherwise_later(mesh: SimulatedMesh) -> None:
    blobs = route("edge/line/blobs", bytes, retention="1d", local=True)
    edge, office = await mesh.start("edge", "office")
    before = mesh.network_bytes("edge")
    await edge.publish(blobs, bytes(200_000), until="local")
    await mesh.advance(5)
    edge = await mesh.restart("edge")
    sent = blobs.with_options(local=False)
    await edge.publish(sent, b"sent", until="broker")
    assert [event.value for event in await office.history(sent)] == [b"sent"]
    assert mesh.network_bytes("edge") - before < 100_000
    assert [len(event.value) for event in await edge.history(blobs)] == [200_000]


@pytest.mark.parametrize("limit", ["age", "count"])
async def test_retention_removes_events_and_a_consumer_counts_them(mesh: SimulatedMesh, limit: str) -> None:
    raw = route(
        "edge/line/texts", str, retention="1d", retention_events=2 if limit == "count" else None, local=True
    )
    handled: list[int] = []
    edge = await mesh.start("edge")

    async def publish(*numbers: int) -> None:
        # A few small events would wait until deleting them is worth a transaction.
        for number in numbers:
            await edge.publish(raw, str(number).ljust(600_000), until="local")

    consumer = edge.on(raw, name="list")(lambda text: handled.append(int(text)))
    await edge.publish(raw, "0", until="processed")
    await consumer.close()
    await publish(1, 2)
    if limit == "age":
        await mesh.skip("26h")
    await publish(3, 4)
    await mesh.advance(5)
    edge = await mesh.restart("edge")
    assert [int(event.value) for event in await edge.history(raw)] == [3, 4]
    edge.on(raw, name="list")(lambda text: handled.append(int(text)))
    await mesh.advance(3)
    assert handled == [0, 3, 4]
    assert [missed for _, missed in passed_and_missed(edge)] == [2]


async def test_a_reset_and_a_seek_rebuild_the_state_from_it(mesh: SimulatedMesh) -> None:
    edge = await mesh.start(("edge", totals()))
    for number in (1, 2, 3):
        await edge.publish(RAW, number, until="processed")

    async def in_fours(node: Node, stop: asyncio.Event) -> None:
        @node.pipeline("totals")
        def build(graph: Graph) -> None:
            graph.pipe(RAW).sliding_count_window(4, full_only=True, aggregate=mf.sum_()).into(TOTALS)

    edge = await mesh.restart("edge", in_fours)
    await edge.publish(RAW, 4, until="processed")
    await mesh.advance(3)
    results = list(await edge.history(TOTALS))
    assert [event.value for event in results] == [1, 3, 6, 10]
    assert Taint.STATE_PARTIAL not in results[-1].taints
    await mesh.command("consumer rewind totals --yes")
    await mesh.advance(10)
    again = list(await edge.history(TOTALS))
    assert [event.value for event in again] == [10]
    assert again[0].id == results[-1].id


async def test_history_selects_by_key_and_time_in_indexed_blocks(mesh: SimulatedMesh) -> None:
    edge = await mesh.start("edge")
    edge.bridge.share(RAW)
    start_ns = (await edge.publish(RAW, -1)).time
    for part in range(12):
        for number in range(500 * part, 500 * part + 500):
            edge.bridge.graph.publish(RAW, number, key=f"tag-{number // 100}", time=start_ns + number)
        await mesh.advance(2)
    edge = await mesh.restart("edge")
    assert await values(edge, RAW, key="tag-7") == list(range(700, 800))
    assert await values(edge, RAW, since=start_ns + 2990, until=start_ns + 3010) == list(range(2990, 3010))
    everything = await edge.history(RAW)
    assert len(everything) == 6001 and not everything.gaps


async def test_the_commands_show_its_node_and_the_lag_of_a_consumer(mesh: SimulatedMesh) -> None:
    async def app(node: Node, stop: asyncio.Event) -> None:
        @node.on(RAW, name="stuck")
        async def stuck(number: int) -> None:
            if number == 2:
                await stop.wait()

        await totals()(node, stop)

    edge = await mesh.start(("edge", app))
    for number in range(7):
        await edge.publish(RAW, number, until="local")
    await mesh.advance(3)
    tasks = (await mesh.command("consumer ls --json")).json["consumers"]
    assert {task["name"]: task["lag"] for task in tasks} == {"stuck": 5, "totals": 0}
    assert "edge (not shared)" in (await mesh.command("route ls")).out


async def test_what_needs_the_broker_or_another_node_is_rejected(mesh: SimulatedMesh) -> None:
    edge, office = await mesh.start("edge", "office")
    with pytest.raises(WiringError, match="never reach the level `broker`"):
        await edge.publish(RAW, 1, until="broker")
    with pytest.raises(WiringError, match="cannot move to another node"):
        await edge.on(RAW, name="list", failover=True)(print).ready()
    with pytest.raises(WiringError, match="only the node that publishes it"):
        await office.history(RAW)
    with pytest.raises(WiringError, match="only the node that publishes it"):
        await office.on(RAW, name="list")(print).ready()
    assert await values(edge, RAW) == []


async def test_why_and_export_work_on_its_machine_and_name_the_node_elsewhere(
    mesh: SimulatedMesh, tmp_path: Path
) -> None:
    doubled = route("edge/line/doubled", int, retention="1d", local=True)

    async def app(node: Node, stop: asyncio.Event) -> None:
        node.pipe(RAW).map(lambda number: 2 * number).into(doubled)
        node.pipe(doubled).sliding_count_window(20, full_only=True, aggregate=mf.sum_()).into(TOTALS)

    edge, office = await mesh.start(("edge", app), "office")
    for number in range(20):
        await edge.publish(RAW, number, until="processed")
    await mesh.advance(3)
    edge = await mesh.restart("edge")
    (total,) = await office.history(TOTALS)
    tree = await office.diagnostics.why(total.id)
    assert [(cause.route, cause.node, cause.missing) for cause in tree.causes] == [
        (doubled.text, "edge", "local")
    ] * 20
    assert "its route is stored only on edge" in (await mesh.command(f"why {total.id}")).out
    export = f"route export {RAW.text} {tmp_path}/raw.jsonl"
    assert "stored only on edge" in (await mesh.command(export, check=False)).err
    with pytest.raises(GrantDenied):
        await office.admin.query(LOCAL_BATCHES, LocalRange(f"local {RAW.address}", 0, 99), node="edge")

    there = f"--context {mesh.folder('edge')}/context.json"
    shown = (await mesh.command(f"why {total.id} --json {there}")).json
    assert [cause["causes"][0]["value"] for cause in shown["causes"]] == list(map(str, range(20)))
    await mesh.command(f"{export} {there}")
    lines = (tmp_path / "raw.jsonl").read_text().splitlines()
    assert [json.loads(line)["value"] for line in lines] == list(range(20))

    mesh.disconnect("edge")
    tree = await edge.diagnostics.why(tree.causes[3].event)
    assert (tree.value, tree.node, tree.causes[0].value) == ("6", "edge", "3")


async def test_the_operator_reads_a_local_route_of_the_voter_whose_folder_it_uses(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    raw = route("hub/line/raw", int, retention="1d", local=True)
    hub = simulated_mesh.node("hub")
    assert hub is not None
    events = [await hub.publish(raw, number, until="local") for number in range(20)]
    there = f"--context {simulated_mesh.folder('hub')}/context.json"
    shown = (await simulated_mesh.command(f"why {events[0].id} --json {there}")).json
    assert (shown["value"], shown["node"], shown["stored"]) == ("0", "hub", True)
    exported = await simulated_mesh.command(f"route export {raw.text} {tmp_path}/raw.csv {there}")
    assert "wrote 20 events" in exported.out


BLOBS = route("edge/line/blobs", bytes, retention="forever", local=True)
DISK_BYTES = 32 * 2**20


def shrink_disk(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    """Give the node a small disk, of which `BLOBS` uses up the free space."""
    disk_space = LocalStore.disk_space

    async def small(store: LocalStore) -> tuple[int, int]:
        await disk_space(store)
        return DISK_BYTES, free_bytes - (await store.totals(f"local {BLOBS.address}")).size_bytes

    monkeypatch.setattr(LocalStore, "disk_space", small)


async def publish_blobs(mesh: SimulatedMesh, edge: Node, numbers: range) -> None:
    for number in numbers:
        await edge.publish(BLOBS, bytes([number]) + os.urandom(100_000))
        await mesh.advance(2)


@pytest.mark.parametrize("kind", ["handler", "pipeline"])
async def test_before_the_last_tenth_of_the_disk_the_oldest_processed_events_become_a_gap(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    shrink_disk(monkeypatch, DISK_BYTES // 10 + 2_000_000)
    edge = await mesh.start("edge")
    handled: list[int] = []
    if kind == "handler":
        edge.on(BLOBS, name="list")(lambda blob: handled.append(blob[0]))
    else:
        edge.pipe(BLOBS).map(lambda blob: blob[0]).into(RAW, name="list")
    await publish_blobs(mesh, edge, range(40))
    await mesh.advance(10)
    history = await edge.history(BLOBS)
    kept = [blob[0] for blob in history.values]
    assert 10 < len(kept) < 20 and kept == list(range(40 - len(kept), 40))
    assert [gap.reason for gap in history.gaps] == ["expired"]
    assert (handled if kind == "handler" else (await edge.history(RAW)).values) == list(range(40))
    assert "leave a tenth of their disk free" in str((await mesh.status()).warnings)


async def test_unprocessed_events_stay_on_a_disk_that_is_too_full_and_new_ones_wait(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink_disk(monkeypatch, DISK_BYTES // 10 + 2_000_000)
    edge = await mesh.start("edge")
    handled: list[int] = []
    may_continue = asyncio.Event()

    async def handle(blob: bytes) -> None:
        while blob[0] == 2 and not may_continue.is_set():  # noqa: ASYNC110 - it runs in the node's loop
            await asyncio.sleep(1)
        handled.append(blob[0])

    edge.on(BLOBS, name="list")(handle)
    shared = edge.bridge.share(BLOBS)
    for number in range(30):
        edge.bridge.graph.publish(BLOBS, bytes([number]) + os.urandom(100_000))
        await mesh.advance(1)
    assert shared.counters["outbox_bytes"] < 2_200_000 and shared.counters["pending"]
    assert "its outbox is full" in str((await mesh.status()).problems)
    may_continue.set()
    await mesh.advance(60)
    assert handled == list(range(30))


async def test_a_start_on_a_disk_that_is_too_full_deletes_nothing(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    edge = await mesh.start("edge")
    await publish_blobs(mesh, edge, range(20))
    await mesh.stop(edge)
    shrink_disk(monkeypatch, 2_100_000)
    edge = await mesh.start("edge")
    edge.bridge.share(BLOBS)
    await mesh.advance(30)
    assert len(await edge.history(BLOBS)) == 20
