"""Pipelines without failover, whose checkpoints are on the disk of their node."""

import asyncio
import itertools
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.checkpoints import disk
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row

pytestmark = pytest.mark.slow

NUMBERS = mf.route("feed/line/numbers", int, retention="1d")
SUMS = mf.route("worker/line/sums", int, retention="1d")
WORDS = mf.route("feed/line/words", str, retention="1d")


async def summing(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipeline("sums")(lambda graph: graph.pipe(NUMBERS).scan(mf.sum_()).into(SUMS))


async def start(mesh: SimulatedMesh) -> tuple[mf.Node, list[int]]:
    sums = list[int]()
    feed, _ = await mesh.start("feed", ("worker", summing))
    feed.on(SUMS, name="sums")(sums.append)
    return feed, sums


async def test_readers_get_the_results_of_a_restored_backup(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    feed, sums = await start(simulated_mesh)
    await feed.publish(NUMBERS, 100)
    await simulated_mesh.until(lambda: sums)
    await simulated_mesh.stop("worker")
    (database,) = simulated_mesh.folder("worker").rglob("durable.db")
    shutil.copy(database, tmp_path / "backup")
    await simulated_mesh.restart("worker")
    await feed.publish(NUMBERS, 20)
    await simulated_mesh.until(lambda: len(sums) == 2)
    await simulated_mesh.stop("worker")
    shutil.copy(tmp_path / "backup", database)
    await feed.publish(NUMBERS, 3)
    await simulated_mesh.restart("worker")
    await simulated_mesh.until(lambda: 123 in sums)


@pytest.mark.soak_variants
@pytest.mark.parametrize("transactions", range(3))
async def test_a_crash_after_any_transaction_repeats_no_result(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, transactions: int
) -> None:
    mesh = simulated_mesh
    feed, sums = await start(mesh)
    await feed.publish(NUMBERS, 100)
    await mesh.until(lambda: sums)
    await mesh.advance(5)
    folder = mesh.folder("worker")
    write = LocalStore.write
    started = itertools.count()

    def hanging_write(store: LocalStore, rows: Sequence[Row], values: Mapping[str, bytes]) -> Any:
        if rows and store._path.is_relative_to(folder) and next(started) >= transactions:
            return asyncio.get_running_loop().create_future()
        return write(store, rows, values)

    with monkeypatch.context() as patch:
        patch.setattr(LocalStore, "write", hanging_write)
        for number in (20, 3):
            await feed.publish(NUMBERS, number)
            await mesh.advance(1)
        mesh.kill("worker")
    await mesh.restart("worker")
    await feed.publish(NUMBERS, 1000)
    await mesh.until(lambda: 1123 in sums)
    assert sums == [100, 120, 123, 1123]


async def test_a_checkpoint_that_is_loaded_in_several_pages_repeats_no_result(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "LOAD_BYTES", 1)
    mesh = simulated_mesh
    feed, sums = await start(mesh)
    for number in (100, 20):
        await feed.publish(NUMBERS, number)
        await mesh.advance(1)
    await mesh.restart("worker")
    await feed.publish(NUMBERS, 3)
    await mesh.until(lambda: 123 in sums)
    assert sums == [100, 120, 123]


async def test_a_run_that_ends_while_its_checkpoint_waits_for_the_disk_repeats_no_result(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[str] = []

    async def end_on_request(checkpoints: disk.DiskCheckpoints, request: Callable[[], object]) -> None:
        await poll_until(lambda: bool(requests))
        requests.clear()

    monkeypatch.setattr(disk.DiskCheckpoints, "maintain", end_on_request)
    mesh = simulated_mesh
    feed, sums = await start(mesh)
    await mesh.advance(3)
    folder = mesh.folder("worker")
    write = LocalStore.write

    async def slow_write(store: LocalStore, rows: Sequence[Row], values: Mapping[str, bytes]) -> None:
        if store._path.is_relative_to(folder):
            await asyncio.sleep(5)
        await write(store, rows, values)

    with monkeypatch.context() as patch:
        patch.setattr(LocalStore, "write", slow_write)
        await feed.publish(NUMBERS, 100)
        await mesh.advance(1)
        requests.append("end the run")
        await mesh.until(lambda: sums)
        # Only the first checkpoint of the next run reaches the disk.
        await mesh.advance(7)
        mesh.kill("worker")
    await mesh.restart("worker")
    await feed.publish(NUMBERS, 3)
    await mesh.until(lambda: 103 in sums)
    assert sums == [100, 103]


async def test_consumers_share_their_transactions(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    transactions: list[int] = []
    write = LocalStore.write

    def counting_write(store: LocalStore, rows: Sequence[Row], values: Mapping[str, bytes]) -> Any:
        if count := sum(row.route.startswith("checkpoint of") for row in rows):
            transactions.append(count)
        return write(store, rows, values)

    worker = await simulated_mesh.start("worker")
    numbers = mf.route("worker/own/numbers", int, retention="1d")
    consumers = [
        worker.pipe(numbers).into(mf.route(f"worker/own/copy{place}", int, retention="1d"))
        for place in range(20)
    ]
    await worker.publish(numbers, 1)
    await simulated_mesh.advance(5)
    monkeypatch.setattr(LocalStore, "write", counting_write)
    await worker.publish(numbers, 2)
    await simulated_mesh.until(lambda: all(consumer.counters["published"] == 2 for consumer in consumers))
    assert sum(transactions) >= 20 and len(transactions) <= 6


async def test_the_state_is_encrypted(simulated_mesh: SimulatedMesh) -> None:
    feed, worker = await simulated_mesh.start("feed", "worker")
    consumer = worker.pipeline("words")(
        lambda graph: graph.pipe(WORDS).sliding_count_window(5, aggregate=len).into(SUMS)
    )
    await feed.publish(WORDS, "confidential")
    await simulated_mesh.until(lambda: consumer.counters["read"])
    await simulated_mesh.stop("worker")
    files = [path for path in simulated_mesh.folder("worker").rglob("*") if path.is_file()]
    assert not any(b"confidential" in path.read_bytes() for path in files)


async def test_a_restore_that_is_cancelled_closes_its_graph(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = await simulated_mesh.start("worker")
    graphs: list[mf.Graph] = []
    closed: list[mf.Graph] = []
    close = TaskGraph.close

    def build(graph: mf.Graph) -> None:
        graphs.append(graph)
        if len(graphs) > 1:
            time.sleep(5)
        graph.pipe(NUMBERS).scan(mf.sum_()).into(SUMS)

    def record(task: TaskGraph) -> None:
        closed.append(task.graph)
        close(task)

    monkeypatch.setattr(TaskGraph, "close", record)
    consumer = worker.pipeline("sums")(build)
    await simulated_mesh.until(lambda: len(graphs) > 1)
    await consumer.close()
    await simulated_mesh.until(lambda: graphs[-1] in closed)
