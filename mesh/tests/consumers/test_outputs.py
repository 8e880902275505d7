"""What a checkpoint waits for, and what happens to the outputs after it."""

import asyncio
import threading
from collections.abc import Sequence

import pytest

import meshfold as mf
from meshfold.connectors import Setup
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

NUMBERS = mf.route("feed/line/numbers", int, retention="1d")
COPIES = mf.route("worker/line/copies", int, retention="1d")
SLOW = mf.route("worker/line/slow", int, retention="1d", linger="60s")
LAST = mf.route("worker/line/last", int, latest=True)


class Peer:
    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[int]], offset: bytes) -> None:
        await asyncio.sleep(1)

    async def close(self) -> None:
        pass


@pytest.mark.soak_variants
@pytest.mark.parametrize("kind", ["handler", "sink", "pipeline"])
async def test_a_checkpoint_does_not_wait_for_the_routes_of_others(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    async def measuring(node: mf.Node, stop: asyncio.Event) -> None:
        for number in range(20):
            await node.publish(SLOW, number)
            await asyncio.sleep(0.5)

    feed, worker = await simulated_mesh.start("feed", ("worker", measuring))
    slow = await worker.bridge.share(SLOW).ready()

    async def copy(number: int) -> None:
        await asyncio.sleep(1)
        await worker.publish(COPIES, number)

    if kind == "handler":
        worker.on(NUMBERS)(copy)
    elif kind == "sink":
        worker.sink("peer", Peer(), of=NUMBERS)
    else:
        worker.pipe(NUMBERS).map(abs).into(LAST)
    await simulated_mesh.advance(3)
    worker.bridge.graph.publish(SLOW, 1)
    await feed.publish(NUMBERS, 1, until="processed")
    await simulated_mesh.advance(3)
    assert slow.counters["pending"] == slow.counters["offered"] > 10


@pytest.mark.soak_variants
@pytest.mark.parametrize("way", ["node", "node.bridge.graph", "thread"])
async def test_a_checkpoint_waits_for_what_its_handler_has_published(
    simulated_mesh: SimulatedMesh, way: str
) -> None:
    feed, worker = await simulated_mesh.start("feed", "worker")
    await worker.bridge.share(SLOW).ready()

    @worker.on(NUMBERS)
    def copy(number: int) -> None:
        if way == "node":
            worker.publish(SLOW, number)
        elif way == "node.bridge.graph":
            worker.bridge.graph.publish(SLOW, number)
        else:
            thread = threading.Thread(target=worker.publish, args=(SLOW, number))
            thread.start()
            thread.join()

    await feed.publish(NUMBERS, 7, until="processed")
    simulated_mesh.kill("worker")
    await simulated_mesh.restart("worker")
    await simulated_mesh.advance(3)
    assert [event.value for event in await feed.history(SLOW)] == [7]


async def test_a_crash_loses_no_latest_value_with_a_linger(simulated_mesh: SimulatedMesh) -> None:
    last = LAST.with_options(latest=True, linger="10s")

    async def copying(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(NUMBERS).map(abs).into(last)

    feed, _ = await simulated_mesh.start("feed", ("worker", copying))
    await feed.publish(NUMBERS, 7, until="processed")
    await simulated_mesh.advance(5)
    simulated_mesh.kill("worker")
    await simulated_mesh.restart("worker")
    feed.bridge.read(last)
    assert (await simulated_mesh.until(lambda: feed.bridge.graph.latest(last))).value == 7


async def test_the_results_of_a_consumer_that_is_closed_offline_are_sent(
    simulated_mesh: SimulatedMesh,
) -> None:
    own = mf.route("worker/line/own", int, retention="1d")
    copies: list[int] = []
    feed, worker = await simulated_mesh.start("feed", "worker")
    feed.on(COPIES, name="copies")(copies.append)
    for number in (1, 2):
        consumer = await worker.pipe(own).map(abs).into(COPIES).ready()
        outage = simulated_mesh.disconnect("worker")
        await simulated_mesh.advance(20)
        await worker.publish(own, number, until="processed")
        await consumer.close()
        await simulated_mesh.advance(5)
        outage.end()
        await simulated_mesh.until(lambda: copies[-1:] == [number])  # noqa: B023 - it is called at once
    assert copies == [1, 2]
