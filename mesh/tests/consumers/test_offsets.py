"""What an offset has to remember across restarts, commands and outages, and who may claim one."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

import meshfold as mf
from meshfold.core.errors import FrameRejected, WiringError
from meshfold.mesh import Consumer
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.pipelines.inputs import live_inputs
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.protocol import consumer_findings
from meshfold_mesh.protocol.consumers import (
    CONSUMER_REGISTER,
    RegisterTask,
    TaskProgress,
)

pytestmark = pytest.mark.slow

NUMBERS = mf.route("feed/line/numbers", int, retention="1d")
OWN = mf.route("worker/line/numbers", int, retention="1d")
SUMS = mf.route("worker/line/sums", int, retention="1d")


def declare(node: mf.Node, numbers: mf.Route[int] = NUMBERS, **options: Any) -> Consumer:
    return node.pipe(numbers).scan(mf.sum_()).into(SUMS, name="sums", **options)


async def start(
    mesh: SimulatedMesh, numbers: mf.Route[int] = NUMBERS, **options: Any
) -> tuple[mf.Node, mf.Node, list[int]]:
    async def summing(node: mf.Node, stop: asyncio.Event) -> None:
        declare(node, numbers, **options)

    sums = list[int]()
    feed, worker = await mesh.start("feed", ("worker", summing))
    feed.on(SUMS, name="results")(sums.append)
    return feed, worker, sums


async def test_a_pipeline_looks_for_the_last_event_only_once(simulated_mesh: SimulatedMesh) -> None:
    feed, _, sums = await start(simulated_mesh, since="last")
    await simulated_mesh.advance(3)
    await simulated_mesh.stop("worker")
    for number in (100, 20, 3):
        await feed.publish(NUMBERS, number)
    await simulated_mesh.restart("worker")
    await simulated_mesh.advance(3)
    assert sums == [100, 120, 123]


async def test_a_pipeline_that_begins_at_the_last_event_gets_all_after_it_is_ready(
    simulated_mesh: SimulatedMesh,
) -> None:
    feed, worker = await simulated_mesh.start("feed", "worker")
    await feed.bridge.share(NUMBERS).ready()
    consumer = await declare(worker, since="last").ready()
    feed.bridge.graph.publish_many(NUMBERS, [100, 20, 3])
    await simulated_mesh.advance(3)
    assert consumer.counters["read"] == 3


async def test_events_that_expire_before_a_silence_are_shown(simulated_mesh: SimulatedMesh) -> None:
    numbers = NUMBERS.with_options(retention="5s")
    feed, _, sums = await start(simulated_mesh, numbers)
    await feed.publish(numbers, 100)
    await simulated_mesh.until(lambda: sums)
    await simulated_mesh.stop("worker")
    await feed.publish(numbers, 20)
    await simulated_mesh.advance(20)
    await simulated_mesh.restart("worker")
    await simulated_mesh.advance(5)
    (warning,) = (line for line in (await simulated_mesh.status()).warnings if "sums has gaps" in line)
    assert "events expired, were lost" in warning


async def test_a_name_is_in_use_until_its_last_checkpoint_is_stored(simulated_mesh: SimulatedMesh) -> None:
    worker = await simulated_mesh.start("worker")
    is_called = asyncio.Event()

    async def slow(number: int) -> None:
        is_called.set()
        await asyncio.sleep(2)

    handler = worker.on(OWN)(slow)
    await worker.publish(OWN, 1)
    await is_called.wait()
    closing = handler.close()
    await simulated_mesh.advance(0.5)
    with pytest.raises(WiringError, match="is still closing"):
        worker.on(OWN)(slow)
    await closing
    worker.on(OWN)(slow)


async def test_a_skip_that_arrives_after_an_outage_repeats_no_own_event(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    _, worker, sums = await start(mesh, OWN)
    await worker.publish(OWN, 100)
    await mesh.until(lambda: sums)
    await mesh.stop("worker")

    async def publishing(node: mf.Node, stop: asyncio.Event) -> None:
        await node.publish(OWN, 7)

    await mesh.restart("worker", publishing)
    await mesh.advance(2)
    await mesh.command("consumer seek sums --to now --yes")

    async def summing(node: mf.Node, stop: asyncio.Event) -> None:
        declare(node, OWN)

    with mesh.disconnect("worker"):
        worker = await mesh.restart("worker", summing)
        await worker.publish(OWN, 20, until="processed")
        await mesh.stop("worker")
    worker = await mesh.restart("worker")
    await mesh.advance(5)
    await worker.publish(OWN, 3)
    await mesh.advance(5)
    assert sums == [100, 107, 127, 130]
    (row,) = (await mesh.command("consumer show sums --json")).json["consumers"]
    assert (row["lag"], row["missed"], row["pending"]) == (0, 0, None)


async def test_an_event_that_is_read_again_is_not_counted_as_recovered(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    handlers = list[Consumer]()
    handled = list[int]()

    async def handle(number: int) -> None:
        await asyncio.sleep(3600 if number == 1 and len(handlers) == 1 else 0)
        handled.append(number)

    async def handling(node: mf.Node, stop: asyncio.Event) -> None:
        handlers.append(node.on(NUMBERS, concurrency=2)(handle))

    feed, _ = await mesh.start("feed", ("worker", handling))
    for number in (1, 2):
        await feed.publish(NUMBERS, number, key=str(number))
        await mesh.advance(1)
    mesh.kill("worker")
    await mesh.restart("worker")
    await mesh.until(lambda: handled == [2, 1])
    assert handlers[-1].counters["recovered"] == 0
    assert "shared_dead_letters" not in handlers[-1].counters


async def test_a_backward_seek_replaces_the_dead_letters_and_no_redrive_doubles_their_events(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("refused")
    began = datetime.fromtimestamp(0, UTC).isoformat()
    errors: dict[int, type[Exception]] = {2: mf.Rejected, 101: mf.Rejected}

    def check(number: int) -> int:
        if number in errors:
            raise errors[number]("refused")
        return number

    feed, worker = await mesh.start("feed", "worker")
    sums = list[int]()
    feed.on(SUMS, name="results")(sums.append)
    windows = (
        worker.pipe(NUMBERS).map(check).tumbling_window("10s", aggregate=lambda values: check(sum(values)))
    )
    windows.into(SUMS, name="sums", retry=mf.Retry(100, backoff_max=1))
    for number, time_s in ((100, 1), (1, 2), (2, 3), (50, 30)):
        await feed.publish(NUMBERS, number, time=(1_893_000_000 + time_s) * 10**9)
    await mesh.advance(3)
    assert (await mesh.command("consumer show sums --json")).json["consumers"][0]["dead"] == 2

    errors = {100: ValueError}
    await mesh.command(f"consumer rewind sums --since {began} --yes")
    await mesh.advance(1)
    await mesh.command("consumer redrive sums")
    errors = {}
    await mesh.advance(5)
    assert sums == [103]
    assert not (await mesh.status()).problems


RULES = """
[roles.worker]
reads = ["feed/>"]
runs = ["sums"]
[roles.reader]
reads = [">"]
[nodes]
worker = ["worker"]
reader = ["feed"]
"""


@pytest.mark.mesh(rules=RULES)
async def test_a_node_that_may_not_run_a_consumer_cannot_make_it_wait(simulated_mesh: SimulatedMesh) -> None:
    feed = await simulated_mesh.start("feed")
    await feed.pipe(NUMBERS).into(mf.route("feed/line/copy", int, retention="1d"), name="sums").ready()
    await feed.publish(NUMBERS, 100)
    worker = await simulated_mesh.start("worker")
    consumer = declare(worker, failover=True)
    await simulated_mesh.until(lambda: consumer.counters["read"], 10)
    progress = msgspec.msgpack.encode(TaskProgress([]))
    with pytest.raises(WiringError):
        await feed.admin.query(CONSUMER_REGISTER, RegisterTask("x" * 100, "main", "handler", 0, progress))
    of_newer_level = b"\xc1L\xff" + progress
    with pytest.raises(FrameRejected, match="format level 255"):
        await feed.admin.query(CONSUMER_REGISTER, RegisterTask("x", "main", "handler", 0, of_newer_level))


async def test_latest_values_do_not_pile_up_while_a_pipeline_retries(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("division")
    monkeypatch.setattr(live_inputs, "AHEAD_MAX", 3)
    limits = mf.route("feed/line/limits", int, latest=True)
    divisors = [0]
    seen = list[int]()

    def build(graph: mf.Graph) -> None:
        graph.pipe(NUMBERS).map(lambda number: number // divisors[-1]).into(SUMS)
        graph.observe(limits, lambda event: seen.append(event.value))

    feed, worker = await mesh.start("feed", "worker")
    worker.pipeline("sums", retry=mf.Retry(100, backoff_max=1))(build)
    await feed.publish(NUMBERS, 1)
    await mesh.advance(1)
    for limit in range(20):
        await feed.publish(limits, limit)
        await mesh.advance(0.1)
    divisors.append(1)
    await mesh.until(lambda: 19 in seen)
    assert seen == [0, 1, 19]


@pytest.mark.soak_variants
@pytest.mark.parametrize(("kind", "clock"), [("handler", "+2s"), ("pipeline", "+2s"), ("handler", "-2s")])
async def test_a_skip_leaves_out_exactly_the_own_events_that_were_stored(
    simulated_mesh: SimulatedMesh, kind: str, clock: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("is down")
    failing = {2, 3}
    done = list[int]()

    def call(number: int) -> int:
        if number in failing:
            raise ConnectionError("the server is down")
        done.append(number)
        return number

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        if kind == "handler":
            node.on(OWN, name="job")(call)
        else:
            node.pipe(OWN).map(call).into(SUMS, name="job", retry=mf.Retry(100, backoff_max=1))

    worker = await mesh.start(("worker", app))
    mesh.set_clock("worker", clock)
    for number in (1, 2, 3):
        await worker.publish(OWN, number, until="broker")
        await mesh.advance(0.2)
    assert (await mesh.command("consumer seek job --to now --yes --json")).json["skipped"] == 2
    failing.clear()
    await worker.publish(OWN, 4)
    await mesh.advance(3)
    with mesh.disconnect("worker"):
        worker = await mesh.restart("worker")
        await worker.publish(OWN, 5, until="processed")
        await mesh.until(lambda: 5 in done)
    assert done == [1, 4, 5]


async def test_a_command_for_a_node_that_is_cut_off_is_applied_when_it_returns_unless_it_is_cancelled(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    feed, _, sums = await start(mesh)
    await feed.publish(NUMBERS, 100)
    await mesh.advance(7)
    with mesh.disconnect("worker"):
        await mesh.command("consumer rewind sums --yes")
        assert "unreachable, rewind pending" in (await mesh.command("consumer ls --node worker")).out
        assert (await mesh.command("consumer cancel sums --json")).json["cancelled"] == "rewind"
        assert (await mesh.command("consumer cancel sums", check=False)).code == 1
        await mesh.command("consumer rewind sums --yes")
    await mesh.advance(20)
    assert "pending" not in (await mesh.command("consumer ls --node worker")).out
    assert sums == [100]

    monkeypatch.setattr(consumer_findings, "OVERDUE_MS", -1)
    monkeypatch.setattr(GraphRunner, "seek", lambda *_: asyncio.Event().wait())
    await mesh.command("consumer rewind sums --yes")
    assert "its command rewind has been pending" in str((await mesh.status()).warnings)
    assert "its command rewind has been pending" in (await mesh.command("route top")).out
