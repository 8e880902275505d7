"""Work queues."""

import asyncio
import time
from typing import Any

import pytest

from mesh.tests.support.failover import LEASE_S, collect, worker
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Retry, Schema, route
from meshfold.core.errors import GrantDenied, LeaseExpired, SchemaMismatch, WiringError
from meshfold.security import Capability, Caveat, CaveatKind
from meshfold_core.model.registry import Action
from meshfold_core.payloads.lazy import LazyPayloadSource
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.consumers import CONSUMER_SHOW, ShowTasks
from meshfold_mesh.protocol.queues import QUEUE_LEASE, LeaseQuery
from meshfold_mesh.telemetry.metrics import render

pytestmark = pytest.mark.slow

JOBS = route("hub", "in", "jobs", schema=Schema.int(), retention="7d")
DONE = route("line", "out", "done", schema=Schema.int(), retention="7d")
DEAD_LETTERS = route("line", "out", "dead_letter", schema=Schema.int(), retention="7d")


@pytest.fixture(autouse=True)
def patient_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    """No consumer counts as silent, however busy the machine is."""
    monkeypatch.setattr("meshfold_mesh.consumers.queues.members.SILENT_NS", 600 * 10**9)


async def test_leases_and_waiting_jobs_survive_a_takeover(mesh: LocalMesh) -> None:
    rules: dict[str, Any] = {"capacity": 4, "job_lease": 600.0}
    mesh.grant("hub", Capability(Action.WRITE_REQUEST, "state.internal.consumers.squares.>"))
    async with mesh.node("hub") as hub, worker(mesh, "a") as a, worker(mesh, "b") as b:
        hub.bridge.share(JOBS)
        hub.bridge.graph.publish_many(JOBS, list(range(20)))
        first = a.queue("squares", JOBS, **rules, results=DONE, lease=LEASE_S)
        async with hub.queue("squares", JOBS, results=DONE, host=False).consumer() as consumer:
            slow = await consumer.areceive()
            done = collect(hub, DONE)
            second = b.queue("squares", JOBS, **rules, results=DONE, lease=LEASE_S)
            await first.close()
            async for job in consumer:
                job.ack(job.value**2)
                if job.value == 19:
                    break
            await slow.ack(0)
        await until(lambda: len(done) >= 20)
        assert [one.value for one in done] == [at**2 for at in range(1, 20)] + [0]
        assert done[-1].parents == [slow.id] and done[-1].trace == slow.event.trace
        (group,) = (await second.snapshot(WAIT_S)).groups
        assert (group.acks, group.redeliveries) == (20, 0)


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_urgent_jobs_come_first_and_failed_ones_wait_for_the_backoff(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        shared = hub.bridge.share(JOBS)
        for number, qos in enumerate((0, 5)):
            hub.bridge.graph.publish(JOBS, number, qos=qos)
        await shared.reached("broker", WAIT_S)
        rules: dict[str, Any] = {
            "capacity": 8,
            "ordering_policy": "priority_stable",
            "retry": Retry(4, backoff=0.2, factor=1),
        }
        async with a.queue("ranked", JOBS, **rules, lease=LEASE_S).consumer() as consumer:
            urgent = await consumer.areceive()
            await urgent.ack()
            other = await consumer.areceive()
            began = time.monotonic()
            other.nack()
            again = await consumer.areceive()
            assert (urgent.value, again.id, again.attempt) == (1, other.id, 2)
            assert time.monotonic() - began >= 0.2
        assert b'meshfold_outbox_unsent_batches{node="hub",route="hub/in/jobs"} 0' in render(
            [await hub.diagnostics.report("outboxes")]
        )


async def test_a_dead_letter_returns_only_to_its_group(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(JOBS)
        event = hub.bridge.graph.publish(JOBS, 1)
        rules: dict[str, Any] = {"capacity": 8, "retry": Retry(1, backoff=0)}
        queue = a.queue(
            "orders", JOBS, **rules, dead_letter_route=DEAD_LETTERS, groups=["print", "bill"], lease=LEASE_S
        )
        printer = queue.consumer()
        for _ in range(2):
            with pytest.raises(OSError), await printer.areceive():
                raise OSError("no paper")
        dead_letters = collect(hub, DEAD_LETTERS)
        await until(lambda: dead_letters)
        assert dead_letters[0].operator == "orders dead letter: print, attempt 2: OSError: no paper"
        assert b'task="queue",type="dead_letters"} 1.0' in render([await a.diagnostics.report()])
        await (await queue.consumer("bill").areceive()).ack()
        assert [await queue.redrive(jobs, timeout=WAIT_S) for jobs in (["other"], None, None)] == [0, 1, 0]
        again = await printer.areceive()
        assert (again.id, again.attempt) == (event.id, 1)
        await again.ack()
        assert (await queue.snapshot(WAIT_S)).depth == 0


async def test_the_result_of_an_expired_lease_is_dropped(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(JOBS)
        hub.bridge.graph.publish(JOBS, 1)
        queue = a.queue("slow", JOBS, retry=Retry(999, backoff=0), results=DONE)
        consumer = queue.consumer(job_timeout=0.2)
        late = await consumer.areceive()
        again = await asyncio.to_thread(consumer.receive, WAIT_S)
        assert again is not None and "DELIVERY_DUPLICATED" in again.event.taints
        with pytest.raises(LeaseExpired):
            await late.ack(1)
        assert "published" not in (await queue.snapshot(WAIT_S)).counters


async def test_the_host_refuses_consumers_that_do_not_fit(mesh: LocalMesh) -> None:
    mesh.grant("outsider", Capability(Action.META_READ | Action.PAYLOAD_OPEN, ">"))
    async with (
        mesh.node("hub"),
        worker(mesh, "a") as a,
        worker(mesh, "b") as b,
        mesh.node("outsider", granted=False) as outsider,
    ):
        with pytest.raises(WiringError, match="no group"):
            await a.queue("jobs", JOBS).consumer("unknown").areceive()
        with pytest.raises(SchemaMismatch):
            await b.queue("jobs", JOBS, results=DONE, host=False).consumer().areceive()
        host = parts_of(outsider).consumer_runtime.queues.host_of("jobs")
        with pytest.raises(GrantDenied):
            await host.ask(QUEUE_LEASE, LeaseQuery("jobs", "consumers", "thief", 1, b""), WAIT_S)
        with pytest.raises(GrantDenied):
            await host.change_letters("redrive", None, WAIT_S)
        with pytest.raises(GrantDenied):
            await host.cancel(["job"], WAIT_S)
        with pytest.raises(GrantDenied):
            await host.purge(WAIT_S)


async def test_a_worker_opens_a_lazy_job_at_its_producer(mesh: LocalMesh) -> None:
    scans = route("hub", "in", "scans", schema=Schema.bytes(), retention="7d", lazy_bytes=2**24)
    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(scans)
        hub.bridge.graph.payloads.publish(scans, LazyPayloadSource(lambda: bytes(1_000_000)))
        job = await a.queue("scans", scans).consumer().areceive()
        assert (await a.bridge.graph.payloads.aopen(job.event)).data == bytes(1_000_000)


async def test_a_snapshot_shows_no_more_than_the_grant_allows(mesh: LocalMesh) -> None:
    # Nodes with such names may not read the queue by default.
    since = (Caveat(CaveatKind.SINCE_MS, (1,)),)
    mesh.grant("link-late", Capability(Action.META_READ, ">"), Capability(Action.PAYLOAD_OPEN, ">", since))
    mesh.grant("outsider", Capability(Action.OWN, "outsider.>"))
    async with (
        mesh.node("hub") as hub,
        worker(mesh, "a") as a,
        mesh.node("link-late") as late,
        mesh.node("outsider", granted=False) as blind,
    ):
        hub.bridge.share(JOBS)
        hub.bridge.graph.publish(JOBS, 1)
        job = await a.queue("jobs", JOBS, lease=LEASE_S).consumer().areceive()
        await job.nack(retryable=False, reason="secret")
        for node, reason in ((hub, "consumers, attempt 1: secret"), (late, "")):
            snapshot = await parts_of(node).consumer_runtime.queues.host_of("jobs").snapshot(WAIT_S)
            assert [letter.reason for letter in snapshot.dead_letters] == [reason]
        for name in ("jobs", "unknown"):
            with pytest.raises(GrantDenied, match="may not see consumers"):
                await parts_of(blind).requester.ask(
                    parts_of(a).me.identity, CONSUMER_SHOW, ShowTasks([(name, "queue")]), WAIT_S
                )
