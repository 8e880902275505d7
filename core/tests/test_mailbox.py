"""Mailboxes: who receives which entry, in which order, what a full mailbox does, and what it reports."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshfold.core import Event, Graph, QueueFull, Retry, Schema, WiringError, WouldBlock, route
from meshfold.core.errors import LeaseExpired, TooLarge
from meshfold_core.flow.mailbox import Consumer, Mailbox
from meshfold_core.manifest.document import mailbox_config_of
from meshfold_core.model.clocks import ManualClock

INT: Schema[int] = Schema.int()
A = route("dock", "crane", "a", schema=INT)
B = route("dock", "crane", "b", schema=INT)
C = route("dock", "crane", "c", schema=INT)
BULK = route("dock", "crane", "scan", schema=Schema.bytes(), layer="bulk")
COMMAND = route("dock", "crane", "move", schema=INT, plane="write", variant="request")


def box(graph: Graph, **options: Any) -> Mailbox[int]:
    return graph.mailbox("orders", **options, schema=INT)


def drain(consumer: Consumer[int]) -> list[int]:
    found = []
    for delivery in consumer:
        found.append(delivery.value)
        delivery.ack()
    return found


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


# Descriptors


@pytest.mark.parametrize(
    "wrong",
    [
        {"capacity": 0},
        {"capacity": True},
        {"delivery_mode": "anyhow"},
        {"ordering_policy": "nice"},
        {"overflow_policy": "whatever"},
        {"overflow_policy": "drop_oldest", "spill": "folder"},
        {"lease": 0},
        {"retry": 3},
        {"weights": {"a": 0}},
        {"capacity": 1 << 21},
    ],
)
@pytest.mark.covers("M35")
def test_a_descriptor_that_does_not_hold_together_is_refused(wrong: dict[str, Any]) -> None:
    graph = Graph()
    with pytest.raises(WiringError):
        box(graph, **wrong)
    assert graph.flow.edges() == []


@pytest.mark.covers("M35")
def test_a_consumer_takes_and_acknowledges() -> None:
    graph = Graph()
    orders = box(graph)
    with pytest.raises(WiringError, match="exists"):
        box(graph)
    consumer = orders.consumer()
    assert consumer.receive_nowait() is None
    event = orders.publish(1)
    with consumer.receive(60) or pytest.fail("nothing came") as delivery:
        assert (delivery.value, delivery.attempt, delivery.event.id) == (1, 1, event.id)
        assert orders.snapshot().depth == 1
    snapshot = graph.flow.mailbox("orders")
    assert (snapshot.depth, snapshot.counters.delivered, snapshot.counters.pending) == (0, 1, 0)
    assert (snapshot.groups[0].acks, snapshot.credit, snapshot.largest_depth) == (1, 128, 1)
    orders.close()
    orders.close()
    with pytest.raises(WiringError, match="closed"):
        consumer.receive_nowait()
    with pytest.raises(WiringError, match="no mailbox"):
        graph.flow.mailbox("other")


@pytest.mark.covers("M35")
async def test_an_async_consumer_waits_without_blocking_the_loop() -> None:
    graph = Graph()
    orders = box(graph)
    consumer = orders.consumer()
    waiting = asyncio.ensure_future(consumer.areceive())
    await asyncio.sleep(0)
    orders.publish(7)
    delivery = await asyncio.wait_for(waiting, 60)
    delivery.ack()
    given_up = asyncio.ensure_future(consumer.areceive())
    await asyncio.sleep(0)
    given_up.cancel()
    orders.publish(8)
    async for found in consumer:
        assert found.value == 8
        found.ack()
        break


# Overflow


@pytest.mark.covers("M36")
def test_block_overflow_waits(releasing: list[threading.Thread]) -> None:
    graph = Graph()
    orders = box(graph, capacity=2)
    consumer = orders.consumer()
    orders.publish(1)
    orders.publish(2)
    done = threading.Event()

    def produce() -> None:
        orders.publish(3)
        done.set()

    releasing.append(threading.Thread(target=produce))
    releasing[0].start()
    while orders.snapshot().blocked == 0:
        pass
    assert not done.is_set()
    assert graph.flow.snapshot(orders.ingress).blocked_senders == 1
    assert graph.flow.published(orders.ingress) == 2
    first = consumer.receive_nowait()
    assert first is not None
    # A lease alone frees nothing: the entry is still ours.
    assert orders.snapshot().credit == 0
    first.ack()
    assert done.wait(60)
    assert drain(consumer) == [2, 3]
    snapshot = orders.snapshot()
    assert (snapshot.counters.delivered, snapshot.counters.dropped) == (3, {})
    assert snapshot.blocked_writes >= 1


@pytest.mark.covers("M36")
def test_block_gives_up_after_its_timeout_and_never_waits_inside_an_observer() -> None:
    graph = Graph()
    orders = box(graph, capacity=1, block_timeout=0.01)
    orders.publish(1)
    with pytest.raises(QueueFull):
        orders.publish(2)
    with pytest.raises(WouldBlock):
        graph.try_publish(orders.ingress, 2)
    graph.observe(A, lambda event: orders.publish(event.value))
    graph.publish(A, 2)
    count, rows = graph.failures()
    assert count == 1
    assert "no room" in rows[0][1]
    assert graph.flow.published(orders.ingress) == 1


@pytest.mark.covers("M36")
async def test_an_awaiting_publish_waits_for_credit_and_can_be_cancelled() -> None:
    graph = Graph()
    orders = box(graph, capacity=1)
    consumer = orders.consumer()
    await graph.apublish(orders.ingress, 1)
    cancelled = asyncio.ensure_future(graph.apublish(orders.ingress, 2))
    waiting = asyncio.ensure_future(graph.apublish(orders.ingress, 3))
    await asyncio.sleep(0)
    cancelled.cancel()
    assert not waiting.done()
    assert drain(consumer) == [1]
    event = await asyncio.wait_for(waiting, 60)
    assert (event.value, event.seq) == (3, 2)


@pytest.mark.covers("M36")
def test_reject_tells_the_producer_and_stores_nothing() -> None:
    graph = Graph()
    orders = box(graph, capacity=1, overflow_policy="reject")
    orders.publish(1)
    with pytest.raises(QueueFull, match="orders"):
        orders.publish(2)
    latest = graph.latest(orders.ingress)
    assert latest is not None
    assert (latest.value, graph.flow.published(orders.ingress)) == (1, 1)
    assert orders.snapshot().rejected == 1
    assert drain(orders.consumer()) == [1]


@pytest.mark.parametrize(
    ("policy", "left", "reason"),
    [
        ("drop_newest", [1, 2], "overflow_newest"),
        ("drop_oldest", [3, 4], "overflow_oldest"),
        ("latest", [1, 4], "coalesced"),
    ],
)
@pytest.mark.covers("M36")
def test_what_is_lost_is_counted(policy: str, left: list[int], reason: str) -> None:
    graph = Graph()
    orders = box(graph, capacity=2, overflow_policy=policy)
    graph.publish_many(orders.ingress, [1, 2, 3, 4])
    counters = orders.snapshot().counters
    assert (counters.dropped, counters.unexplained) == ({reason: 2}, 0)
    assert drain(orders.consumer()) == left


@pytest.mark.covers("M36")
def test_a_leased_entry_is_never_dropped() -> None:
    graph = Graph()
    orders = box(graph, capacity=1, overflow_policy="drop_oldest")
    consumer = orders.consumer()
    orders.publish(1)
    delivery = consumer.receive_nowait()
    assert delivery is not None
    orders.publish(2)
    assert orders.snapshot().counters.dropped == {"overflow_newest": 1}
    delivery.ack()


@pytest.mark.covers("M36")
def test_what_is_past_its_time_makes_room_before_a_write_is_refused() -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    orders = box(graph, capacity=2, overflow_policy="reject", ttl=10.0)
    orders.publish(1)
    clock.advance(5)
    orders.publish(2)
    with pytest.raises(QueueFull):
        orders.publish(3)
    clock.advance(5)
    orders.publish(4)
    assert orders.snapshot().counters.dropped == {"deadline": 1}
    assert drain(orders.consumer()) == [2, 4]


@pytest.mark.covers("M36")
def test_a_folder_keeps_everything_in_order(tmp_path: Path) -> None:
    graph = Graph()
    orders = box(graph, capacity=4, spill=tmp_path)
    consumer = orders.consumer()
    graph.publish_many(orders.ingress, list(range(40)))
    snapshot = orders.snapshot()
    assert (snapshot.depth, snapshot.spilled, snapshot.counters.pending) == (4, 36, 40)
    got = []
    for number in range(60):
        if number < 20:
            orders.publish(40 + number)
        got += drain(consumer) if number % 7 == 0 else []
    got += drain(consumer)
    assert got == list(range(60))
    counters = orders.snapshot().counters
    assert (counters.delivered, counters.dropped, counters.unexplained) == (60, {}, 0)


@pytest.mark.covers("M36")
def test_what_is_on_disk_comes_first_in_the_next_life(tmp_path: Path) -> None:
    graph = Graph()
    orders = box(graph, capacity=1, spill=tmp_path)
    graph.publish_many(orders.ingress, [1, 2, 3])
    orders.close()
    again = Graph()
    orders = box(again, capacity=1, spill=tmp_path)
    orders.publish(4)
    assert orders.snapshot().spilled == 3
    assert drain(orders.consumer()) == [2, 3, 4]
    assert orders.snapshot().counters.unexplained == 0


@pytest.mark.covers("M36")
def test_a_spill_that_cannot_be_written_is_counted_and_told(tmp_path: Path) -> None:
    graph = Graph()
    orders = box(graph, capacity=1, spill=tmp_path)
    spill: Any = orders._spill
    spill.close()
    graph.publish_many(orders.ingress, [1, 2])
    counters = orders.snapshot().counters
    assert (counters.dropped, counters.unexplained) == ({"overflow_newest": 1}, 0)
    assert "disk" in graph.failures()[1][0][1]


@pytest.mark.covers("M36")
def test_an_event_larger_than_the_mailbox_is_refused() -> None:
    graph = Graph()
    scans = graph.mailbox("scans", max_bytes=100, schema=Schema.bytes())
    scans.publish(b"x" * 60)
    with pytest.raises(WouldBlock):
        graph.try_publish(scans.ingress, b"x" * 60)
    with pytest.raises(TooLarge):
        scans.publish(b"x" * 101)
    assert (scans.snapshot().payload_bytes, scans.snapshot().depth) == (60, 1)


# Delivery modes


@pytest.mark.covers("M37")
def test_mpsc_serial_has_one_consumer() -> None:
    graph = Graph()
    orders = box(graph)
    first = orders.consumer()
    with pytest.raises(WiringError, match="one consumer"):
        orders.consumer()
    with pytest.raises(WiringError, match="one consumer"):
        graph.connect(orders, A)
    first.close()
    graph.connect(orders, A)
    with pytest.raises(WiringError):
        graph.connect(orders, B)


@pytest.mark.covers("M37")
def test_mpmc_unique_gives_each_entry_to_one_member_of_each_group() -> None:
    graph = Graph()
    orders = box(graph, delivery_mode="mpmc_unique")
    one, two, other = orders.consumer(), orders.consumer(), orders.consumer("audit")
    graph.publish_many(orders.ingress, list(range(10)))
    got: list[list[int]] = [[], []]
    for _ in range(5):
        for place, consumer in enumerate((one, two)):
            delivery = consumer.receive_nowait()
            assert delivery is not None
            got[place].append(delivery.value)
            delivery.ack()
    assert sorted(got[0] + got[1]) == list(range(10))
    assert len(got[0]) == 5
    assert orders.snapshot().depth == 10
    assert drain(other) == list(range(10))
    assert orders.snapshot().depth == 0


@pytest.mark.covers("M37")
def test_two_connected_routes_share_what_is_unique_and_copy_what_is_replicated() -> None:
    for mode, wanted in (("mpmc_unique", 6), ("mpmc_replicated", 12)):
        graph = Graph()
        orders = box(graph, delivery_mode=mode)
        seen = [collect(graph, A), collect(graph, B)]
        edges = [graph.connect(orders, A), graph.connect(orders, B)]
        events = [orders.publish(number) for number in range(6)]
        assert sum(map(len, seen)) == wanted
        assert all(part for part in seen)
        assert seen[0][0].parents[0] in {event.id for event in events}
        edges[0].close()
        orders.publish(9)
        assert seen[0][-1].value != 9
        assert seen[1][-1].value == 9


@pytest.mark.covers("M37")
def test_mpmc_replicated_gives_every_consumer_its_own_copy() -> None:
    graph = Graph()
    orders = box(graph, delivery_mode="mpmc_replicated")
    one, two = orders.consumer(), orders.consumer()
    graph.publish_many(orders.ingress, [1, 2, 3])
    assert drain(one) == [1, 2, 3]
    assert orders.snapshot().depth == 3
    two.close()
    assert orders.snapshot().depth == 0


@pytest.mark.covers("M37")
def test_key_affine_keeps_a_key_with_its_member_until_nothing_of_it_is_in_flight() -> None:
    graph = Graph()
    orders = box(graph, delivery_mode="key_affine", capacity=512)
    one, two = orders.consumer(name="one"), orders.consumer(name="two")
    for number in range(200):
        orders.publish(number, key=f"k{number % 20}")
    held: dict[str, set[str]] = {}
    first = {name: consumer.receive_nowait() for name, consumer in (("one", one), ("two", two))}
    for name, delivery in first.items():
        assert delivery is not None
        held.setdefault(str(delivery.event.key), set()).add(name)
    third = orders.consumer(name="three")
    order: dict[str, list[int]] = {}
    for name, consumer in (("three", third), ("one", one), ("two", two)):
        for delivery in consumer:
            key = str(delivery.event.key)
            held.setdefault(key, set()).add(name)
            order.setdefault(key, []).append(delivery.value)
            delivery.ack()
    assert all(len(names) == 1 for names in held.values()), held
    assert {name for names in held.values() for name in names} == {"one", "two", "three"}
    assert all(values == sorted(values) for values in order.values())


# Orderings


@pytest.mark.covers("M38")
def test_priority_is_stable() -> None:
    graph = Graph()
    orders = box(graph, ordering_policy="priority_stable")
    for number, qos in enumerate((0, 5, 1, 5, 0)):
        orders.publish(number, qos=qos)
    assert drain(orders.consumer()) == [1, 3, 2, 0, 4]


@pytest.mark.covers("M38")
def test_turns_are_taken_by_weight() -> None:
    graph = Graph()
    orders = box(graph, ordering_policy="weighted_fair", weights={"a": 3})
    for number in range(16):
        orders.publish(number, key="a" if number < 8 else "b")
    assert drain(orders.consumer()) == [0, 1, 2, 8, 3, 4, 5, 9, 6, 7, 10, 11, 12, 13, 14, 15]


@pytest.mark.covers("M38")
def test_producers_take_turns() -> None:
    graph = Graph()
    orders = box(graph, ordering_policy="round_robin_by_producer")
    graph.publish_many(orders.ingress, [1, 2, 3])
    far = Graph(name="far")
    with far.links.tap(orders.ingress) as tap:
        far.publish_many(orders.ingress, [10, 20])
        batch = tap.drain()
        assert batch is not None
        graph.links.inlet(orders.ingress).push(
            batch.meta, batch.payload, producer=far.producer, incarnation=far.incarnation
        )
    assert len(orders.snapshot().producers) == 2
    assert drain(orders.consumer()) == [1, 10, 2, 20, 3]


@pytest.mark.covers("M38")
def test_keyed_fifo_lets_one_entry_of_a_key_be_in_flight() -> None:
    graph = Graph()
    orders = box(graph, ordering_policy="keyed_fifo", delivery_mode="mpmc_unique")
    consumer = orders.consumer()
    for number in range(4):
        orders.publish(number, key="ab"[number % 2])
    first, second = consumer.receive_nowait(), consumer.receive_nowait()
    assert consumer.receive_nowait() is None
    assert first is not None
    assert second is not None
    assert (first.value, second.value) == (0, 1)
    second.ack()
    third = consumer.receive_nowait()
    assert third is not None
    assert third.value == 3


@pytest.mark.covers("M38")
def test_latest_only_holds_one_and_unordered_says_so() -> None:
    graph = Graph()
    latest = box(graph, ordering_policy="latest_only")
    graph.publish_many(latest.ingress, [1, 2, 3])
    assert latest.snapshot().counters.dropped == {"coalesced": 2}
    assert drain(latest.consumer()) == [3]
    loose = graph.mailbox("loose", ordering_policy="unordered", schema=INT)
    loose.publish(1)
    delivery = loose.consumer().receive_nowait()
    assert delivery is not None
    assert delivery.event.taints == ["ORDER_POSSIBLY_OUT_OF_ORDER"]


# Payloads; leases, redelivery, dead letters


@pytest.mark.covers("M39")
def test_queued_entries_keep_their_payloads_and_reach_observers_when_connected() -> None:
    graph = Graph()
    orders = box(graph)
    graph.flow.retain(orders.ingress, history=0)
    graph.publish_many(orders.ingress, [1, 2, 3])
    seen = collect(graph, A)
    graph.connect(orders, A)
    assert [event.value for event in seen] == [1, 2, 3]


@pytest.mark.covers("M39")
def test_given_back_entries_come_first_again_and_say_so() -> None:
    graph = Graph()
    orders = box(graph)
    consumer = orders.consumer()
    graph.publish_many(orders.ingress, [1, 2])
    delivery = consumer.receive_nowait()
    assert delivery is not None
    delivery.nack(reason="busy")
    delivery.nack()
    again = consumer.receive_nowait()
    assert again is not None
    assert (again.value, again.attempt, again.event.taints) == (1, 2, ["DELIVERY_DUPLICATED"])
    with pytest.raises(LeaseExpired) as caught:
        delivery.ack()
    assert caught.value.current == again.ticket
    again.ack()
    again.ack()
    assert drain(consumer) == [2]


@pytest.mark.covers("M39")
def test_a_lease_that_runs_out_gives_the_entry_to_somebody_else() -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    orders = box(graph, delivery_mode="mpmc_unique", lease=5.0, retry=Retry(4, backoff=1.0, factor=1))
    slow, quick = orders.consumer(), orders.consumer()
    orders.publish(1)
    late = slow.receive_nowait()
    assert late is not None
    clock.advance(5)
    graph.advance()
    assert quick.receive_nowait() is None
    clock.advance(1)
    graph.advance()
    found = quick.receive_nowait()
    assert found is not None
    assert found.attempt == 2
    with pytest.raises(LeaseExpired):
        late.ack()
    found.ack()
    assert orders.snapshot().counters.delivered == 1


@pytest.mark.covers("M39")
def test_a_consumer_that_waits_gets_what_runs_out_without_anybody_else_doing_anything() -> None:
    graph = Graph()
    orders = box(graph, delivery_mode="mpmc_unique", lease=0.05)
    slow, quick = orders.consumer(), orders.consumer()
    orders.publish(1)
    assert slow.receive_nowait() is not None
    found = quick.receive(60)
    assert found is not None
    assert found.attempt == 2
    found.ack()


@pytest.mark.covers("M39")
def test_after_the_last_attempt_it_goes_to_the_dead_letter_route_with_the_reason() -> None:
    graph = Graph()
    orders = box(graph, retry=Retry(1, backoff=0))
    dead_letters = collect(graph, orders.dead_letter_route)
    consumer = orders.consumer()
    event = orders.publish(1)
    orders.publish(2)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError), consumer.receive(60) or pytest.fail("nothing"):
            raise ZeroDivisionError("by zero")
    assert [(e.value, e.parents) for e in dead_letters] == [(1, [event.id])]
    assert "attempt 2: ZeroDivisionError: by zero" in str(dead_letters[0].operator)
    delivery = consumer.receive_nowait()
    assert delivery is not None
    delivery.nack(retryable=False)
    assert [e.value for e in dead_letters] == [1, 2]
    assert orders.snapshot().groups[0].dead_letters == 2
    assert graph.failures()[0] == 2


@pytest.mark.covers("M40")
def test_a_snapshot_tells_the_truth() -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    orders = box(graph, capacity=3, overflow_policy="drop_oldest")
    consumer = orders.consumer(name="picker")
    graph.publish_many(orders.ingress, [1, 2, 3, 4])
    clock.advance(2)
    assert consumer.receive_nowait() is not None
    snapshot = orders.snapshot()
    assert (snapshot.depth, snapshot.credit, snapshot.oldest_age, snapshot.payload_bytes) == (3, 0, 2.0, 24)
    (group,) = snapshot.groups
    assert (group.name, group.members, group.waiting, group.leased) == ("consumers", ("picker",), 2, 1)
    assert snapshot.producers == {(graph.producer, graph.incarnation): 3}
    assert snapshot.counters.dropped == {"overflow_oldest": 1}
    (edge,) = graph.flow.edges()
    assert (edge.name, edge.kind) == ("orders", "mailbox")


@pytest.mark.slow
@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("publish"), st.integers(0, 2)),
            st.tuples(st.sampled_from("ranl"), st.integers(0, 5)),
        ),
        max_size=60,
    ),
    st.sampled_from(
        ["fifo", "priority_stable", "weighted_fair", "round_robin_by_producer", "keyed_fifo", "unordered"]
    ),
    st.sampled_from(["mpsc_serial", "mpmc_unique", "key_affine"]),
    st.sampled_from(["reject", "drop_oldest", "drop_newest", "latest"]),
)
@settings(max_examples=120, deadline=None)
@pytest.mark.covers("M37")
def test_nothing_is_lost_or_given_twice(
    steps: list[tuple[str, int]], ordering: Any, mode: Any, overflow: Any
) -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    orders = box(
        graph,
        capacity=5,
        ordering_policy=ordering,
        delivery_mode=mode,
        overflow_policy=overflow,
        retry=Retry(999, backoff=0),
        lease=10.0,
    )
    consumers = [orders.consumer() for _ in range(1 if mode == "mpsc_serial" else 2)]
    held: list[Any] = []
    done: list[tuple[str, int]] = []
    number = 0
    for what, value in steps:
        if what == "publish":
            number += 1
            try:
                orders.publish(number, key="abc"[value], qos=value)
            except QueueFull:
                number -= 1
        elif what == "r":
            found = consumers[value % len(consumers)].receive_nowait()
            if found is not None:
                assert found.value not in [other.value for other in held]
                held.append(found)
        elif what == "l":
            clock.advance(10)
            graph.advance()
            held.clear()
        elif held:
            delivery = held.pop(value % len(held))
            if what == "a":
                delivery.ack()
                done.append((str(delivery.event.key), delivery.value))
            else:
                delivery.nack()
    for delivery in held:
        delivery.nack()
    for consumer in [*consumers, *consumers]:
        for delivery in consumer:
            done.append((str(delivery.event.key), delivery.value))
            delivery.ack()
    counters = orders.snapshot().counters
    assert counters.unexplained == 0
    assert counters.pending == 0
    values = [value for _, value in done]
    assert len(values) == len(set(values)) == counters.delivered
    assert counters.delivered + sum(counters.dropped.values()) == number


def test_the_pauses_of_an_entry_grow_as_its_retry_says_and_survive_a_manifest() -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    retry = Retry(4, backoff=1.0, factor=3.0, backoff_max=10.0)
    orders = box(graph, retry=retry)
    consumer = orders.consumer()
    graph.publish(orders.ingress, 7)
    delivered_at = []
    for second in range(40):
        if (delivery := consumer.receive_nowait()) is not None:
            delivered_at.append(second)
            delivery.nack()
        clock.advance(1.0)
    assert delivered_at == [0, 1, 4, 13, 23]
    (entry,) = graph.manifest().mailboxes
    assert mailbox_config_of(entry).retry == retry


def test_with_unordered_a_pause_holds_up_only_its_own_key() -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    orders = box(graph, ordering_policy="unordered", retry=Retry(1, backoff=5.0))
    for number, key in enumerate(("stuck", None, "stuck", "other", None)):
        orders.publish(number, key=key)
    consumer = orders.consumer()
    for _ in range(2):
        next(iter(consumer)).nack()
    assert [delivery.value for delivery in consumer] == [3, 4]
    clock.advance(5)
    assert [delivery.value for delivery in consumer] == [0, 1, 2]


def test_an_error_whose_text_is_not_unicode_gives_the_entry_back() -> None:
    graph = Graph()
    orders = box(graph, retry=Retry(0))
    dead_letters = collect(graph, orders.dead_letter_route)
    consumer = orders.consumer()
    orders.publish(1)
    with pytest.raises(ConnectionError), consumer.receive(60) or pytest.fail("nothing"):
        raise ConnectionError("caf\udce9.csv")
    assert r"caf\udce9.csv" in str(dead_letters[0].operator)
