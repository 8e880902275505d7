"""The state machines of pipelines and queues, without a network:
a takeover is a new task from the saved state.
"""

import random
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from meshfold.core import (
    Event,
    Graph,
    ManualClock,
    Retry,
    Route,
    Schema,
    mean,
    route,
    value,
)
from meshfold.core.errors import WiringError
from meshfold_core.flow.mailbox import MailboxConfig
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.base.partition_key import Key
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import ChangelogRecord
from meshfold_mesh.consumers.failover.roster import place
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.partitions.keys import Partitioner
from meshfold_mesh.consumers.pipelines.operators_task import Build, OperatorWiring, pipeline_spec
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.queues.queue_task import QueueTask, queue_spec
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.protocol.queues import LeaseQuery, Outcome, SettleQuery, SettleResponse
from meshfold_native import batch_events, unpack_events

SHARED = MailboxConfig(1024, "mpmc_unique")
NUMBERS = route("hub", "in", "numbers", schema=Schema.int(), retention="7d")
MEANS = route("line", "out", "means", schema=Schema.float(), retention="7d")
TOTALS = route("line", "out", "totals", schema=Schema.int(), retention="7d")
ALARMS = route("line", "out", "alarms", schema=Schema.str(), retention="7d")


class InMemory(Checkpoints):
    """Only what restores a task."""

    producer_id = ProducerId.named("test")
    producer = b"producer"
    limit_bytes = 1 << 20
    input_bytes_max: Any = None
    commit: Any = None
    send: Any = None

    def __init__(self, state: ChangelogState) -> None:
        self._state = state

    @property
    def state(self) -> ChangelogState:
        return self._state


class Host:
    """Runs a task, and collects its committed outputs."""

    def __init__(self, spec: TaskSpec) -> None:
        self.spec = spec
        self.clock = ManualClock(10**18)
        self.changelog = ChangelogState()
        self.out: dict[Route[Any], list[Event[Any]]] = {r: [] for r in spec.outputs}
        self.take_over()
        self.commit()

    @property
    def parts(self) -> dict[str, bytes]:
        return dict(self.changelog.parts)

    def take_over(self) -> None:
        head = TaskHeader.of(self.spec, self.parts, self.clock.now()[0])
        self.graph = TaskGraph(self.spec, head, InMemory(self.changelog), self.clock)

    def commit(self, after_s: float = 0.0) -> None:
        self.clock.advance(after_s)
        self.graph.advance()
        parts, outputs = self.graph.capture(self.graph.task.save(Rewrite()), None, whole=False)
        for record in self.changelog.change(
            1, self.changelog.number + 1, parts, outputs, Rewrite()
        ).records():
            assert self.changelog.apply(record)
        self.graph.task.committed(outputs)
        producer_id = self.graph.producer_id
        for r, events in self.out.items():
            for one in (one for one in outputs if one.address == r.address and one.count):
                events += batch_events(
                    r, one.meta, one.payload, InMemory.producer, producer_id.incarnation, ()
                )

    @property
    def queue(self) -> QueueTask:
        assert isinstance(self.graph.task, QueueTask)
        return self.graph.task


def failover_pipeline(build: Build) -> TaskSpec:
    return pipeline_spec(
        ConsumerOptions.of("test", state_bytes=1 << 20), OperatorWiring.of("test", build, None)
    )


def test_a_record_after_a_later_claim_does_not_count() -> None:
    state = ChangelogState()
    assert state.apply(ChangelogRecord("commit", 1, 1, {"a": b"1", "b": b"1"}))
    assert state.apply(ChangelogRecord("claim", 2))
    assert not state.apply(ChangelogRecord("commit", 1, 2, {"a": b"deposed"}, after=1))
    assert state.apply(next(state.change(2, 2, {"a": b"1", "c": b"2"}, [], Rewrite()).records()))
    assert not state.apply(ChangelogRecord("commit", 2, 4, {"a": b"after a gap"}, after=3))
    assert (dict(state.parts), state.number, state.unreachable) == ({"a": b"1", "c": b"2"}, 2, 4)


@pytest.mark.parametrize("nodes", range(1, 8))
def test_placement_is_even_and_mostly_stays(nodes: int) -> None:
    tasks = [str(at) for at in range(65)]
    names = [f"n{at}" for at in range(nodes + 1)]
    before = place(tasks, names[:-1])
    after = place(tasks, names[::-1])
    loads = Counter(after.values())
    assert len(after) == 65 and max(loads.values()) - min(loads[name] for name in names) <= 1
    assert sum(before[task] != after[task] for task in tasks) <= 2 * max(loads.values())


@pytest.mark.soak_variants
@pytest.mark.slow
@pytest.mark.seeds(range(5))
def test_takeovers_at_any_moment_change_no_output(seed: int) -> None:
    def build(graph: Graph) -> None:
        graph.pipe(NUMBERS).tumbling_window("10ns", aggregate=mean()).into(MEANS)
        graph.pipe(NUMBERS).start_with(7).scan(lambda total, one: total + one, 0).into(TOTALS)

    chance = random.Random(seed)
    host = Host(failover_pipeline(build))
    alone = Graph(name="hub")
    expected: dict[Route[Any], list[Event[Any]]] = {MEANS: [], TOTALS: []}
    for r, found in expected.items():
        alone.observe(r, found.append)
    build(alone)
    events = [alone.publish(NUMBERS, at, time=at, key=chance.choice("ab")) for at in range(1, 400)]
    while events:
        count = chance.randint(1, 9)
        host.graph.task.take(NUMBERS, events[:count])
        if committed := chance.random() < 0.7:
            host.commit()
            del events[:count]
        if not committed or chance.random() < 0.5:
            host.take_over()
    for r, found in expected.items():
        rows = [[(one.seq, one.key, one.value, one.parents) for one in run] for run in (found, host.out[r])]
        assert rows[0] == rows[1] != []


def test_a_takeover_neither_raises_nor_repeats_an_alarm() -> None:
    host = Host(failover_pipeline(lambda graph: graph.watchdog(NUMBERS, ALARMS, after=10.0)))
    host.commit(6.0)
    host.clock.advance(3600)
    host.clock.set_wall(5)
    host.take_over()
    host.commit(3.0)
    assert not host.out[ALARMS]
    host.commit(2.0)
    assert len(host.out[ALARMS]) == 1
    host.take_over()
    host.commit(60.0)
    assert len(host.out[ALARMS]) == 1


def test_a_new_version_keeps_saved_values_although_its_routes_have_another_order() -> None:
    rows = route("hub", "in", "rows", schema=Schema.of(list[int], name="row"), retention="7d")

    def old(graph: Graph) -> object:
        return (
            graph.pipe(rows).sliding_count_window(2, aggregate=lambda both: sum(map(sum, both))).into(TOTALS)
        )

    host = Host(failover_pipeline(old))
    source = Graph()
    host.graph.task.take(rows, [source.publish(rows, [1, 2])])
    host.commit()
    host.spec = failover_pipeline(lambda graph: (graph.connect(NUMBERS, TOTALS), old(graph)))
    host.take_over()
    host.graph.task.take(rows, [source.publish(rows, [4])])
    host.commit()
    assert [one.value for one in host.out[TOTALS]] == [3, 7]


def test_a_key_has_the_same_partition_however_it_is_computed() -> None:
    source = Graph()
    events = [source.publish(NUMBERS, at, key=str(at)) for at in range(-20, 20)]
    ways: list[Key] = [None, value, int, str]
    options = ConsumerOptions.of("test", partitions=4)
    partitioners = [Partitioner(options, [NUMBERS], {NUMBERS: by}) for by in ways]
    (partitions,) = {tuple(map(partitioner.partition_of, events)) for partitioner in partitioners}
    assert set(partitions) == {0, 1, 2, 3}


def test_wiring_that_would_lose_events_is_refused() -> None:
    with pytest.raises(WiringError, match="has a queue"):
        failover_pipeline(lambda graph: graph.observe(NUMBERS, print, capacity=8))
    with pytest.raises(WiringError, match="reads no route"):
        failover_pipeline(lambda graph: None)
    host = Host(
        failover_pipeline(lambda graph: graph.observe(NUMBERS, lambda event: graph.publish(TOTALS, 1)))
    )
    host.graph.task.take(NUMBERS, [Graph().publish(NUMBERS, 1)])
    with pytest.raises(WiringError, match="not one of its outputs"):
        host.commit()


@pytest.mark.soak_variants
@pytest.mark.slow
@pytest.mark.parametrize("ordering", ["fifo", "priority_stable", "keyed_fifo", "weighted_fair", "unordered"])
@pytest.mark.seeds(range(3))
def test_a_queue_with_takeovers_and_lost_answers_acts_like_a_mailbox(ordering: Any, seed: int) -> None:
    # Only with this ordering do both hold up the same jobs during a backoff.
    backoff = 0.25 if ordering == "unordered" else 0.0
    rules = MailboxConfig(256, "mpmc_unique", ordering, retry=Retry(2, backoff=backoff))
    chance = random.Random(seed)
    host = Host(queue_spec(QueueSettings.of("test", NUMBERS, rules, TOTALS, None, None)))
    alone = Graph(clock=host.clock)
    box = alone.mailbox(
        "test",
        schema=Schema.int(),
        capacity=rules.capacity,
        delivery_mode=rules.delivery_mode,
        ordering_policy=ordering,
        retry=rules.retry,
    )
    consumer = box.consumer()
    acked = list[int]()
    for at in range(150):
        key = chance.choice("abc")
        qos = chance.randrange(3)
        box.publish(at, key=key, qos=qos)
        host.queue.take(NUMBERS, [alone.publish(NUMBERS, at, key=key, qos=qos)])
    who = ("test", "consumers", "one")
    incarnation = host.graph.producer_id.incarnation
    while box.snapshot().depth:
        host.commit(0.125)
        query = LeaseQuery(*who, 1, NUMBERS.schema.id, incarnation=incarnation)
        host.queue.join(query)
        expected = consumer.receive_nowait()
        leased = host.queue.lease(query)
        host.commit()
        host.take_over()
        assert host.queue.lease(query) == leased and bool(leased.leases) == (expected is not None)
        if expected is None:
            continue
        (job,) = unpack_events(NUMBERS, leased.jobs)
        (lease,) = leased.leases
        ticket = lease.ticket
        attempt = lease.attempt
        assert (job.value, job.taints, attempt) == (expected.value, expected.event.taints, expected.attempt)
        luck = chance.random()
        if luck < 0.5:
            expected.nack()
        else:
            expected.ack()
            acked.append(job.value)
        outcome = Outcome(ticket, "retry" if luck < 0.5 else "ack", job.payload)
        assert host.queue.settle(SettleQuery(*who[:2], "other", incarnation, ticket, [outcome])).expired == [
            ticket
        ]
        for _ in range(2):
            settle = SettleQuery(*who, incarnation, ticket, [outcome], TOTALS.schema.description)
            assert host.queue.settle(settle) == SettleResponse([])
            host.commit()
            host.take_over()
    assert [one.value for one in host.out[TOTALS]] == acked
    assert len(host.graph.dead) == 150 - len(acked) > 0


def test_a_silent_consumer_loses_its_jobs_and_a_huge_job_blocks_nothing() -> None:
    host = Host(queue_spec(QueueSettings.of("test", ALARMS, SHARED, None, None, None)))
    source = Graph()
    host.queue.take(ALARMS, [source.publish(ALARMS, text) for text in ("x" * 300_000, "small")])
    for attempt, member in enumerate(("dies", "next"), 1):
        query = LeaseQuery("test", "consumers", member, 5, ALARMS.schema.id)
        host.queue.join(query)
        leased = host.queue.lease(query)
        assert [lease.attempt for lease in leased.leases] == [attempt]
        host.queue.lease(replace(query, incarnation=leased.incarnation, running=[leased.leases[0].ticket]))
        host.commit(7.0)
        host.commit(1.0)
    assert "lazy payload" in host.graph.dead.find()[0].reason
    assert host.queue.redrive(host.graph.dead.find()) == []


@pytest.mark.parametrize(("names", "tickets"), [(2100, 0), (250, 1024)])
def test_invented_consumers_neither_fill_the_state_nor_evict_the_answers_of_others(
    names: int, tickets: int
) -> None:
    host = Host(queue_spec(QueueSettings.of("test", NUMBERS, SHARED, None, None, None)))
    host.queue.take(NUMBERS, [Graph().publish(NUMBERS, 1)])
    query = LeaseQuery("test", "consumers", "honest/one", 1, NUMBERS.schema.id)
    host.queue.join(query)
    leased = host.queue.lease(query)
    ack = SettleQuery(
        "test", "consumers", query.member, leased.incarnation, 1, [Outcome(leased.leases[0].ticket, "ack")]
    )
    assert host.queue.settle(ack) == SettleResponse([])
    outcomes = [Outcome(2**62, "ack")] * tickets
    for at in range(names):
        host.queue.settle(SettleQuery("test", "consumers", f"liar/{at}", b"", 1, outcomes))
    host.commit()
    host.take_over()
    assert sum(map(len, host.parts.values())) < 2**20 and len(host.parts) < 2100
    assert host.queue.settle(ack) == SettleResponse([])


def test_a_local_copy_makes_the_commits_after_a_gap_reachable() -> None:
    first = ChangelogRecord("commit", 1, 1, {"sum": b"1"})
    lost = ChangelogRecord("commit", 1, 2, {"sum": b"2"}, after=1)
    last = ChangelogRecord("commit", 1, 3, {"count": b"3"}, after=2)
    fenced = ChangelogRecord("commit", 1, 4, {"sum": b"4"}, after=3)
    stored, copy = ChangelogState(), ChangelogState()
    for record in (first, last, ChangelogRecord("claim", 2), fenced):
        stored.apply(record)
    for record in (first, lost):
        copy.apply(record)
    stored.fill_gap(copy)
    assert (stored.number, stored.unreachable, dict(stored.parts)) == (3, 3, {"sum": b"2", "count": b"3"})
