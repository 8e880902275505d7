"""What a queue promises about attempts, leases, pauses, removal and versions, in the simulation."""

import asyncio
import contextlib
import itertools
from dataclasses import dataclass
from typing import Any

import pytest

from mesh.tests.support.owning import let_all_own
from meshfold.core import Event, Retry, Route, Schema, route
from meshfold.core.errors import EncodeError, LeaseExpired, WiringError
from meshfold.mesh import Job, Node, QueueConsumer, not_before
from meshfold.testing import SimulatedMesh
from meshfold_core.flow.mailbox import MailboxConfig
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.consumers.queues.settings import QueueSettings

pytestmark = pytest.mark.slow

JOBS = route("shop", "mail", "jobs", schema=Schema.int(), retention="7d")
SENT = route("shop", "mail", "sent", schema=Schema.int(), retention="7d")
ONCE: dict[str, Any] = {"job_lease": 1.0, "retry": Retry(0)}
SMALL: dict[str, Any] = {"capacity": 4}


async def start(mesh: SimulatedMesh, *names: str) -> list[Node]:
    """Start nodes that may run every queue."""
    await let_all_own(mesh, "shop")
    nodes = [await mesh.start(name) for name in names]
    for name in names:
        await mesh.command(f"grant issue {name} 'state.internal.consumers.>' --action OWN")
    await mesh.advance(1)
    return nodes


async def store(node: Node, jobs: Route[Any], values: Any, **envelope: Any) -> list[Event[Any]]:
    shared = await node.bridge.share(jobs).ready()
    events = [node.bridge.graph.publish(jobs, value, **envelope) for value in values]
    await shared.reached("broker")
    return events


async def receive(consumer: QueueConsumer[Any], within_s: float = 30.0) -> Job[Any]:
    return await asyncio.wait_for(consumer.areceive(), within_s)


async def drain(consumer: QueueConsumer[Any], quiet_s: float = 2.0) -> list[Any]:
    """Acknowledge jobs until none comes for some time. Return their values."""
    values: list[Any] = []
    with contextlib.suppress(TimeoutError):
        while True:
            with await receive(consumer, quiet_s) as job:
                values.append(job.value)
    return values


async def problems(mesh: SimulatedMesh) -> str:
    return "\n".join((await mesh.status()).problems)


async def test_prefetched_jobs_use_no_attempt_when_a_worker_closes(simulated_mesh: SimulatedMesh) -> None:
    (node,) = await start(simulated_mesh, "a")
    await store(node, JOBS, range(10))
    queue = node.queue("mail", JOBS, **ONCE)
    for number in range(3):
        async with queue.consumer(prefetch=256) as consumer:
            job = await receive(consumer)
            assert (job.value, job.attempt) == (number, 1)
            assert "DELIVERY_DUPLICATED" not in job.event.taints
    snapshot = await queue.snapshot()
    assert (snapshot.depth, snapshot.dead) == (7, 3)


@pytest.mark.soak_variants
@pytest.mark.parametrize(("works_s", "crashes"), [(0.0, 3), (2.0, 2)])
async def test_a_job_that_kills_its_worker_takes_no_other_job_with_it(
    simulated_mesh: SimulatedMesh, works_s: float, crashes: int
) -> None:
    mesh = simulated_mesh
    host, _ = await start(mesh, "host", "worker")
    await store(host, JOBS, range(10))
    queue = host.queue("mail", JOBS, capacity=64, retry=Retry(1, backoff=0))
    seen: list[int] = []

    async def work(node: Node, stop: asyncio.Event) -> None:
        async for job in node.queue("mail", JOBS, host=False).consumer(prefetch=256):
            seen.append(job.value)
            if job.value == 3:
                await stop.wait()
            job.ack()

    async def run() -> None:
        mesh.kill("worker")
        before = seen.count(3)
        mesh.launch("worker", work)
        await mesh.until(lambda: seen.count(3) > before or 9 in seen)
        await mesh.advance(works_s)

    while 9 not in seen:
        await run()
    await mesh.advance(1)
    snapshot = await queue.snapshot()
    assert (snapshot.depth, snapshot.dead, seen.count(3)) == (0, 1, crashes)
    assert set(seen) == set(range(10))
    mesh.kill("worker")


async def test_a_living_worker_keeps_its_lease_and_shares_what_it_has_prefetched(
    simulated_mesh: SimulatedMesh,
) -> None:
    host, worker = await start(simulated_mesh, "host", "worker")
    await store(host, JOBS, range(4))
    queue = host.queue("mail", JOBS, **ONCE, lease=30)
    slow = await receive(worker.queue("mail", JOBS, **ONCE, host=False).consumer(prefetch=8))
    assert await drain(queue.consumer(), 8) == [1, 2, 3]
    with simulated_mesh.disconnect("broker"):
        await simulated_mesh.advance(12)
    await simulated_mesh.advance(8)
    await slow.ack()
    assert (await queue.snapshot()).dead == 0


@pytest.mark.parametrize(("is_awaited", "round_trips_max"), [(False, 0.3), (True, 1.2)])
async def test_a_short_job_takes_one_round_trip_at_most(
    simulated_mesh: SimulatedMesh, is_awaited: bool, round_trips_max: float
) -> None:
    mesh = simulated_mesh
    host, worker = await start(mesh, "host", "worker")
    await store(host, JOBS, range(101))
    host.queue("mail", JOBS)
    consumer = worker.queue("mail", JOBS, host=False).consumer()
    first = await receive(consumer)
    with mesh.delay("worker", 0.1):
        began_s = mesh.elapsed_s
        await first.ack()
        round_trip_s = mesh.elapsed_s - began_s
        for number in range(1, 101):
            job = await receive(consumer)
            assert (job.value, job.attempt) == (number, 1)
            settlement = job.ack()
            if is_awaited:
                await settlement
        assert mesh.elapsed_s - began_s < 100 * round_trips_max * round_trip_s


async def test_no_job_waits_behind_a_long_one(simulated_mesh: SimulatedMesh) -> None:
    host, worker = await start(simulated_mesh, "host", "worker")
    await store(host, JOBS, range(60))
    queue = host.queue("mail", JOBS)
    consumer = worker.queue("mail", JOBS, host=False).consumer()
    for _ in range(20):
        (await receive(consumer)).ack()
    long = await receive(consumer)
    assert (await queue.snapshot()).groups[0].leased > 5
    assert sorted(await drain(queue.consumer(), 0.3)) == list(range(21, 60))
    await long.ack()


async def test_no_prefetched_job_overtakes_a_failed_one_with_its_key(simulated_mesh: SimulatedMesh) -> None:
    (host,) = await start(simulated_mesh, "host")
    await store(host, JOBS, range(40), key="one")
    consumer = host.queue("mail", JOBS, retry=Retry(1, backoff=1.0)).consumer()
    for _ in range(20):
        (await receive(consumer)).ack()
    (await receive(consumer)).nack()
    assert await drain(consumer) == list(range(20, 40))


async def test_an_acknowledgement_that_arrives_during_a_checkpoint_waits_for_the_next_one(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    host, *workers = await start(mesh, "host", "a", "b")
    await store(host, JOBS, range(2))
    host.queue("mail", JOBS)
    consumers = [worker.queue("mail", JOBS, host=False).consumer() for worker in workers]
    first, second = [await receive(consumer) for consumer in consumers]
    await mesh.advance(1)
    commit = BrokerCheckpoints.commit
    is_committing = asyncio.Event()

    async def slow_commit(*arguments: Any) -> None:
        is_committing.set()
        await asyncio.sleep(0.5)
        await commit(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(BrokerCheckpoints, "commit", slow_commit)
        first.ack()
        await is_committing.wait()
        await second.ack()
        mesh.kill("host")
    successor = await mesh.restart("host")
    assert (await successor.queue("mail", JOBS).snapshot()).depth == 0


async def test_a_dropped_job_and_one_that_runs_too_long_are_failed_attempts(
    simulated_mesh: SimulatedMesh,
) -> None:
    (node,) = await start(simulated_mesh, "a")
    await store(node, JOBS, range(2))
    queue = node.queue("mail", JOBS, **ONCE)
    consumer = queue.consumer(job_timeout=5)
    await receive(consumer)
    hung = await receive(consumer)
    await simulated_mesh.until(lambda: hung.lost)
    with pytest.raises(LeaseExpired):
        await hung.ack()
    await simulated_mesh.advance(1)
    dropped, timed_out = (await queue.snapshot()).dead_letters
    assert "dropped the job" in dropped.reason and "longer than 5 s" in timed_out.reason


@pytest.mark.soak_variants
@pytest.mark.parametrize("ordering", ["fifo", "priority_stable", "keyed_fifo", "round_robin_by_producer"])
async def test_a_backoff_holds_up_only_its_own_key(simulated_mesh: SimulatedMesh, ordering: Any) -> None:
    (node,) = await start(simulated_mesh, "a")
    await store(node, JOBS, range(6), key="stuck")
    await store(node, JOBS, range(6, 12), key="other")
    rules: dict[str, Any] = {"capacity": 4, "ordering_policy": ordering, "retry": Retry(1, backoff=6)}
    if ordering == "keyed_fifo":
        rules["delivery_mode"] = "key_affine"
    consumer = node.queue("mail", JOBS, **rules).consumer()
    (await consumer.areceive()).nack()
    # Nothing else runs between the two calls, so the request for the next job could overtake the outcome.
    with await consumer.areceive() as job:
        assert job.value == 6
    assert await drain(consumer) == list(range(7, 12))
    assert await drain(consumer, 5) == list(range(6))


def test_the_default_pauses_outlast_ten_minutes() -> None:
    retry = QueueSettings.of("mail", JOBS, MailboxConfig(), None, None, None).config.retry
    assert retry is not None and sum(map(retry.delay, range(1, retry.times + 1))) > 600


async def test_delayed_jobs_wait_and_hold_up_nothing_even_over_a_restart(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    (node,) = await start(mesh, "a")
    began_s = mesh.elapsed_s
    await store(node, JOBS, range(6), key="same", guards=[not_before(25)])
    await store(node, JOBS, [6], key="same")
    queue = node.queue("mail", JOBS, **SMALL)
    assert await drain(queue.consumer(), 4) == [6]
    assert (await queue.snapshot()).delayed == 6
    await queue.close()
    await mesh.advance(10)
    consumer = node.queue("mail", JOBS, **SMALL).consumer()
    job = await receive(consumer)
    assert job.value == 0 and 25 <= mesh.elapsed_s - began_s < 27
    for give_back, attempt in ((Job[int].postpone, 1), (lambda job, delay: job.nack(delay=delay), 2)):
        began_s = mesh.elapsed_s
        await give_back(job, 3)
        job = await receive(consumer)
        assert (job.value, job.attempt) == (0, attempt) and 3 <= mesh.elapsed_s - began_s < 4
    with pytest.raises(WiringError):
        job.postpone(float("nan"))


async def test_a_job_is_cancelled_wherever_it_is(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    (node,) = await start(mesh, "a")
    batches = [await store(node, JOBS, range(first, first + 10)) for first in (0, 10, 20)]
    events = list(itertools.chain(*batches))
    queue = node.queue("mail", JOBS, **SMALL)
    consumer = queue.consumer(prefetch=2)
    await (await receive(consumer)).nack(retryable=False)
    await (await receive(consumer)).postpone(5)
    running = await receive(consumer)
    assert await queue.cancel(events[number].id for number in (0, 1, 2, 3, 8)) == 5
    assert (await mesh.command(f"queue cancel mail --job {events[25].id} --json")).json["cancelled"] == 0
    await mesh.until(lambda: running.lost)
    assert await drain(consumer, 6) == [4, 5, 6, 7, *range(9, 25), *range(26, 30)]
    snapshot = await queue.snapshot()
    assert (snapshot.dead, snapshot.counters["cancelled"]) == (0, 6)


async def test_dead_letters_are_a_problem_and_a_purge_reaches_the_route(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    (node,) = await start(mesh, "a")
    for first in range(0, 40, 10):
        await store(node, JOBS, range(first, first + 10))
    queue = node.queue("mail", JOBS, **SMALL)
    consumer = queue.consumer()
    await (await receive(consumer)).nack(retryable=False)
    assert "the consumer mail has dead letters: 1" in await problems(mesh)
    assert (await mesh.command("queue purge mail", check=False)).code
    assert await queue.discard() == 1
    assert not await problems(mesh)
    assert await queue.purge() == 39
    await store(node, JOBS, [40])
    await queue.close()
    assert await drain(node.queue("mail", JOBS, **SMALL).consumer(), 5) == [40]


async def test_the_host_refuses_a_result_that_is_no_value(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = await start(simulated_mesh, "a")
    await store(node, JOBS, [1])
    queue = node.queue("mail", JOBS, results=SENT)
    monkeypatch.setattr(Job, "_encode", lambda self, result: result)
    with pytest.raises(EncodeError):
        await (await receive(queue.consumer())).ack(b"\xff\xff\xff")
    snapshot = await queue.snapshot()
    assert "published" not in snapshot.counters and "result was rejected" in snapshot.dead_letters[0].reason


@dataclass
class Refund:
    amount: float


def in_euros(old: Refund) -> Refund:
    if old.amount < 0:
        raise ValueError("negative")
    return Refund(old.amount / 100)


CENTS = Schema.of(Refund, name="refund")
EUROS = Schema.of(Refund, name="refund", version=2).accepts(CENTS, in_euros)
OLD_JOBS, NEW_JOBS = (
    route("shop", "pay", "refunds", schema=schema, retention="7d") for schema in (CENTS, EUROS)
)
OLD_PAID, NEW_PAID = (
    route("shop", "pay", "paid", schema=schema, retention="7d") for schema in (CENTS, EUROS)
)


async def test_saved_jobs_and_dead_letters_are_converted_or_refused(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop, old, new = await start(mesh, "shop", "old", "new")
    await store(shop, OLD_JOBS, [Refund(amount) for amount in (100, 200, -1, 300, 400, 500, 600)])
    queue = old.queue("refunds", OLD_JOBS, **SMALL)
    await (await receive(queue.consumer())).nack(retryable=False)
    await queue.close()

    queue = new.queue("refunds", NEW_JOBS, **SMALL)
    assert "cannot convert" in (await queue.snapshot(30)).dead_letters[1].reason
    await queue.close()

    queue = old.queue("refunds", OLD_JOBS, **SMALL)
    mesh.allow_failures("holds jobs of another schema")
    await mesh.until(lambda: queue.state == "failed")
    await queue.close()

    queue = new.queue("refunds", NEW_JOBS, **SMALL)
    consumer = queue.consumer()
    assert [refund.amount for refund in await drain(consumer, 5)] == [2, 3, 4, 5, 6]
    assert await queue.redrive() == 1
    assert await drain(consumer) == [Refund(1)]


async def test_old_and_new_workers_run_side_by_side(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop, old, new = await start(mesh, "shop", "old", "new")
    await store(shop, OLD_JOBS, [Refund(100), Refund(200)])
    first = old.queue("refunds", OLD_JOBS, results=OLD_PAID)
    await first.snapshot(30)
    second = new.queue("refunds", NEW_JOBS, results=NEW_PAID)
    upgraded = second.consumer()
    assert await drain(upgraded) == []
    assert "a consumer waits for another version of refunds" in await problems(mesh)
    reader = shop.queue("refunds", NEW_JOBS, host=False).consumer()
    with await receive(reader) as job:
        assert job.value == Refund(1)
    await reader.close()

    await first.close()
    job = await receive(upgraded)
    assert job.value == Refund(2)
    await job.ack(job.value)
    await store(shop, OLD_JOBS, [Refund(300)])
    assert await drain(old.queue("refunds", OLD_JOBS, host=False).consumer()) == []
    assert await drain(upgraded) == [Refund(3)]


@dataclass
class RefundWithNote:
    amount: float
    note: str = "none"


async def test_workers_with_compatible_schemas_share_the_jobs_under_either_host(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop, old, new = await start(simulated_mesh, "shop", "old", "new")
    noted = Schema.of(RefundWithNote)
    jobs = route("shop", "pay", "refunds", schema=noted, retention="7d")
    paid = route("shop", "pay", "paid", schema=noted, retention="7d")
    await store(shop, OLD_JOBS, [Refund(amount) for amount in range(5)])
    first = old.queue("refunds", OLD_JOBS, results=OLD_PAID)
    await (await receive(first.consumer())).nack(retryable=False)
    second = new.queue("refunds", jobs, results=paid)
    old_worker = shop.queue("refunds", OLD_JOBS, results=OLD_PAID, host=False).consumer()
    new_worker = second.consumer()
    for amount in (1, 3):
        job = await receive(old_worker)
        await job.ack(job.value)
        noted_job = await receive(new_worker)
        await noted_job.ack(noted_job.value)
        assert (job.value, noted_job.value) == (Refund(amount), RefundWithNote(amount + 1))
        await first.close()
    assert await second.redrive() == 1
    assert await drain(new_worker) == [RefundWithNote(0)]
