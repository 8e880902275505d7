"""Flow policies and credit: which policy is in force, and how it holds producers up."""

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from meshfold.core import Event, Graph, QueueFull, Schema, SchemaMismatch, WiringError, route
from meshfold_core.flow.mailbox import Mailbox
from meshfold_core.model.policy import CREDIT_CLASSES, FlowPolicy, builtin_policy

INT: Schema[int] = Schema.int()
A = route("dock", "crane", "a", schema=INT)
B = route("dock", "crane", "b", schema=INT)
C = route("dock", "crane", "c", schema=INT)
BULK = route("dock", "crane", "scan", schema=Schema.bytes(), layer="bulk")
COMMAND = route("dock", "crane", "move", schema=INT, plane="write", variant="request")


def box(graph: Graph, **options: Any) -> Mailbox[int]:
    return graph.mailbox("orders", **options, schema=INT)


def collect(graph: Graph, r: Any) -> list[Event[Any]]:
    seen: list[Event[Any]] = []
    graph.observe(r, seen.append)
    return seen


@pytest.fixture
def releasing() -> Iterator[list[threading.Thread]]:
    threads: list[threading.Thread] = []
    yield threads
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()


@pytest.mark.covers("M33")
def test_unknown_values_are_refused_and_fields_compose_one_by_one() -> None:
    with pytest.raises(WiringError, match="whatever"):
        FlowPolicy(overflow="whatever")  # type: ignore[arg-type]
    graph = Graph()
    graph.flow.configure(FlowPolicy(async_boundary="queued", overflow="drop_oldest"))
    graph.flow.configure(FlowPolicy(overflow="drop_newest", backpressure="isolate"), source=A)
    graph.flow.configure(FlowPolicy(overflow="latest"), sink=B)
    policy = graph.flow.policy(A, B, FlowPolicy(credit_class="debug"))
    assert policy == FlowPolicy("isolate", "debug", "none", "queued", "latest")
    orders = box(graph, overflow_policy="reject")
    assert graph.flow.policy(A, orders).overflow == "drop_newest"
    assert graph.flow.policy(C, orders).overflow == "reject"
    assert graph.flow.policy(C, orders).mailbox == "orders"
    assert [builtin_policy(r).credit_class for r in (A, BULK, COMMAND)] == [
        "default",
        "bulk_payload",
        "control",
    ]


@pytest.mark.covers("M33")
def test_the_policy_that_is_shown_is_the_one_that_is_executed() -> None:
    graph = Graph()
    seen = collect(graph, B)
    gate = threading.Event()
    graph.observe(A, lambda event: gate.wait(60), capacity=1, overflow="drop_newest", replay_latest=False)
    policy = FlowPolicy(async_boundary="queued", overflow="drop_newest", credit_class="control")
    edge = graph.connect(A, B, flow=policy)
    description = graph.flow.describe(edge)
    assert description.flow is graph.flow.describe(edge.number).flow
    assert (description.flow.overflow, description.kind) == ("drop_newest", "mailbox")
    assert description.credit is not None
    assert description.credit.capacity == CREDIT_CLASSES["control"].envelopes
    graph.publish_many(A, list(range(10)))
    assert [event.value for event in seen] == list(range(10))
    gate.set()
    inline = graph.connect(B, C)
    assert graph.flow.describe(inline).flow.async_boundary == "inline"
    edge.close()
    with pytest.raises(WiringError, match="no edge"):
        graph.flow.describe(edge)
    text: Any = graph.mailbox("text", schema=Schema.str())
    with pytest.raises(SchemaMismatch):
        graph.connect(A, text)


@pytest.mark.covers("M33")
def test_reject_and_block_hold_producers_up_through_operators_and_connections() -> None:
    graph = Graph()
    graph.pipe(A).map(lambda value: value + 1).into(B)
    graph.connect(B, C)
    with graph.stream(C, capacity=2, overflow="reject") as stream:
        graph.publish(A, 1)
        graph.publish(A, 2)
        with pytest.raises(QueueFull):
            graph.publish(A, 3)
        assert graph.flow.published(A) == 2
        assert graph.flow.snapshot(A).available == 0
        assert [event.value for event in stream.blocking(0.0)] == [2, 3]
        graph.publish(A, 3)
    graph.publish_many(A, list(range(10)))
    isolated = Graph()
    isolated.connect(A, B, flow=FlowPolicy(backpressure="isolate"))
    with isolated.stream(B, capacity=1, overflow="block") as stream:
        isolated.publish_many(A, [1, 2, 3])
        assert [event.value for event in stream.blocking(0.0)] == [1]
        # The connection that isolates is where they end.
        (edge,) = [row for row in isolated.flow.edges() if row.kind == "connect"]
        assert edge.counters.dropped == {"overflow_newest": 2}


@pytest.mark.covers("M34")
def test_credit_is_spent_comes_back_and_never_goes_below_zero(releasing: list[threading.Thread]) -> None:
    graph = Graph()
    stream = graph.stream(A, capacity=3, overflow="block", replay_latest=False)
    total = 300

    def produce(first: int) -> None:
        for number in range(total):
            graph.publish(A, first + number)

    for worker in range(3):
        releasing.append(threading.Thread(target=produce, args=(worker * total,)))
        releasing[-1].start()
    got = []
    for event in stream.blocking(60):
        (info,) = graph.flow.credit()
        assert 0 <= info.available <= 3
        got.append(event)
        if len(got) == 3 * total:
            break
    assert [event.seq for event in got] == list(range(1, 3 * total + 1))
    assert sorted(event.value for event in got) == list(range(3 * total))
    (info,) = graph.flow.credit()
    assert (info.spent, info.granted, info.available, info.on_the_way) == (3 * total, 3 * total + 3, 3, 0)
    assert info.authority == "consumer"
    stream.close()
    assert graph.flow.credit() == []
    graph.publish(A, 1)


@pytest.mark.covers("M34")
def test_a_slow_lossy_branch_does_not_hold_up_the_lossless_ones() -> None:
    graph = Graph()
    lossy = graph.stream(A, capacity=1, replay_latest=False)
    sure = graph.stream(A, capacity=5, overflow="reject", replay_latest=False)
    graph.publish_many(A, [1, 2, 3])
    assert graph.flow.snapshot(A).available == 2
    assert graph.flow.snapshot(A).dropped == {"overflow_oldest": 2}
    assert (lossy.counters.pending, sure.counters.pending) == (1, 3)


@pytest.mark.covers("M34")
def test_the_last_of_the_input_queue_is_kept_for_commands() -> None:
    graph = Graph()
    results: list[str] = []
    debug = route("dock", "crane", "log", schema=INT, plane="debug", variant="debug")

    def flood(event: Event[int]) -> None:
        each: tuple[tuple[Any, Any], ...] = ((debug, 1), (BULK, b""), (COMMAND, 1))
        for r, value in each:
            try:
                for _ in range(70_000):
                    graph.publish(r, value)
            except QueueFull:
                results.append(f"{graph.flow.published(r)}")

    graph.observe(A, flood)
    graph.publish(A, 1)
    assert [int(count) for count in results] == [65_536 - 16_384, 16_384 - 1024, 1024]
    assert [graph.flow.snapshot(r).lane for r in (debug, BULK, COMMAND, A)] == [
        "debug",
        "payload",
        "control",
        "metadata",
    ]


@pytest.mark.covers("M15")
def test_connections_go_through_and_cycles_need_a_mailbox() -> None:
    graph = Graph()
    seen = collect(graph, C)
    graph.connect(A, B)
    graph.connect(B, C)
    first = graph.publish(A, 1)
    assert [event.value for event in seen] == [1]
    assert seen[0].trace == first.trace
    with pytest.raises(WiringError, match="cycle"):
        graph.connect(C, A)
    orders = box(graph, capacity=1)
    graph.connect(C, orders)
    graph.pipe(orders.ingress).observe(lambda value: None)
    graph.publish(A, 2)
    assert orders.snapshot().depth == 1
