"""The consumers of both brokers deliver the same messages, and wait for the same things."""

import asyncio
import json
import re
from typing import Any

from mesh.tests.support.brokers import WAIT_S
from mesh.tests.support.storing import POLL_S
from mesh.tests.support.wire_client import Delivery, WireClient
from mesh.tests.support.wire_stream import WireStream, code
from meshfold_testing.broker.times import format_time, parse_time

#: The shortest time between heartbeats that a real server takes.
BEATING = {"idle_heartbeat": 10**8}
WINDOW = {"ack_policy": "all", "max_ack_pending": 2, "max_deliver": 1, "ack_wait": 600 * 10**9}


def backlog(made: Any) -> int:
    """How many messages a new consumer has to deliver."""
    return int(made["num_pending"] + made["delivered"]["consumer_seq"])


def numbers(delivery: Delivery) -> tuple[int, int, int]:
    """Its number in the stream, its number at the consumer, and how many messages are left."""
    tokens = delivery.reply.split(".")
    return int(tokens[5]), int(tokens[6]), int(tokens[8])


async def next_message(client: WireClient) -> Delivery:
    """The next delivery that is no heartbeat."""
    while b"Idle Heartbeat" in (delivery := await client.delivery()).headers:
        pass
    return delivery


async def until_idle(client: WireClient) -> tuple[list[Delivery], bytes]:
    """At least one delivery, all up to the next heartbeat, and the headers of that."""
    deliveries = [await next_message(client)]
    while b"Idle Heartbeat" not in (delivery := await client.delivery()).headers:
        deliveries.append(delivery)
    return deliveries, delivery.headers


async def test_a_consumer_delivers_old_and_new_messages_of_its_subjects(stream: WireStream) -> None:
    client = stream.client
    await stream.fill("s.a", "s.x", "s.b.1", "s.a")
    client.send("SUB inbox.c 1")
    assert backlog(await stream.consume("c", filter_subjects=["s.a", "s.b.*"])) == 3
    old = [await client.delivery() for _ in range(3)]
    assert [numbers(delivery) for delivery in old] == [(1, 1, 2), (3, 2, 1), (4, 3, 0)]
    time_ns = parse_time((await stream.call("STREAM.MSG.GET.S", seq=1))["message"]["time"])
    assert old[0] == Delivery("s.a", "1", b"data", f"$JS.ACK.S.c.1.1.1.{time_ns}.2")
    await stream.fill("s.x", "s.b.2")
    assert numbers(await client.delivery())[:2] == (6, 4)


async def test_a_consumer_starts_at_a_number_or_at_a_time(stream: WireStream) -> None:
    await stream.fill("s.a", "s.a", "s.a", "s.a")
    await stream.call("STREAM.MSG.DELETE.S", seq=1)
    time_ns = parse_time((await stream.call("STREAM.MSG.GET.S", seq=3))["message"]["time"])
    by_seq = [{"deliver_policy": "by_start_sequence", "opt_start_seq": seq} for seq in (1, 4, 6)]
    by_time = [
        {"deliver_policy": "by_start_time", "opt_start_time": format_time(start_ns)}
        for start_ns in (1, time_ns, time_ns + 1, time_ns + 10**12)
    ]
    starts: list[Any] = [*by_seq, *by_time]
    backlogs = [backlog(await stream.consume(f"c{index}", **start)) for index, start in enumerate(starts)]
    assert backlogs == [3, 1, 0, 3, 2, 1, 0]
    await stream.fill("s.a", "s.a")
    firsts = []
    for index in range(len(starts)):
        stream.client.send(f"SUB inbox.c{index} {index}")
        while (delivery := await stream.client.delivery()).sid != str(index):
            pass
        firsts.append(numbers(delivery)[0])
    assert firsts == [2, 4, 6, 2, 3, 4, 5]


async def test_a_consumer_of_headers_appends_the_size(stream: WireStream) -> None:
    client = stream.client
    await client.ask("s.a", b"12345", b"NATS/1.0\r\nKey: value\r\n\r\n")
    await client.ask("s.a", b"123")
    await client.ask("s.a", b"1", b"NATS/1.0\r\nKey: unfinished\r\n")
    client.send("SUB inbox.c 1")
    await stream.consume("c", headers_only=True)
    deliveries = [await client.delivery() for _ in range(3)]
    assert [delivery.headers + delivery.data for delivery in deliveries] == [
        b"NATS/1.0\r\nKey: value\r\nNats-Msg-Size: 5\r\n\r\n",
        b"NATS/1.0\r\nNats-Msg-Size: 3\r\n\r\n",
        b"NATS/1.0\r\nKey: unfinishedNats-Msg-Size: 1\r\n\r\n",
    ]


async def test_an_idle_consumer_says_how_far_it_is(stream: WireStream) -> None:
    await stream.fill("s.x", "s.a", "s.x")
    stream.client.send("SUB inbox.c 1")
    await stream.consume("c", filter_subjects=["s.a"], **BEATING)
    _, heartbeat = await until_idle(stream.client)
    assert heartbeat == b"NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 1\r\nNats-Last-Stream: 3\r\n\r\n"
    assert await stream.client.delivery() == Delivery("inbox.c", "1", headers=heartbeat)


async def test_flow_control_stops_a_consumer_until_it_is_answered(stream: WireStream) -> None:
    client = stream.client
    await stream.fill(*["s.a"] * 16, data=bytes(500_000))
    client.send("SUB inbox.c 1")
    await stream.consume("c", flow_control=True, **BEATING)
    # m is a message, and F a request of flow control. The limit is 2 MiB, then 4 MiB, then 8 MiB.
    for expected in ("mmmFmm", "mmmFmmmm"):
        deliveries, heartbeat = await until_idle(client)
        assert "".join("m" if delivery.data else "F" for delivery in deliveries) == expected
        request = next(delivery for delivery in deliveries if not delivery.data)
        assert request.headers == b"NATS/1.0 100 FlowControl Request\r\n\r\n"
        assert re.fullmatch(r"\$JS\.FC\.S\.c\.\w+", request.reply)
        assert f"Nats-Consumer-Stalled: {request.reply}\r\n".encode() in heartbeat
        client.publish(request.reply)
    assert numbers(await next_message(client))[0] == 13


async def test_a_window_moves_with_acknowledgements_and_removals(stream: WireStream) -> None:
    client = stream.client
    await stream.fill(*["s.a"] * 8)
    client.send("SUB inbox.c 1")
    await stream.consume("c", **WINDOW, **BEATING)
    deliveries, _ = await until_idle(client)
    assert [numbers(delivery)[0] for delivery in deliveries] == [1, 2]
    client.publish(deliveries[1].reply)
    deliveries, _ = await until_idle(client)
    assert [numbers(delivery)[0] for delivery in deliveries] == [3, 4]
    await stream.call("STREAM.MSG.DELETE.S", seq=3)
    deliveries, _ = await until_idle(client)
    assert [numbers(delivery)[0] for delivery in deliveries] == [5]
    await stream.call("STREAM.PURGE.S", filter="s.a", seq=6)
    assert [numbers(await next_message(client))[0] for _ in range(2)] == [6, 7]


async def test_a_window_moves_by_itself_and_nothing_is_delivered_twice(stream: WireStream) -> None:
    await stream.fill(*["s.a"] * 5)
    stream.client.send("SUB inbox.c 1")
    await stream.consume("c", **WINDOW | {"ack_wait": 5 * 10**7})
    assert [numbers(await stream.client.delivery())[:2] for _ in range(5)] == [(n, n) for n in range(1, 6)]


async def test_a_consumer_waits_for_a_subscription_to_exactly_its_inbox(stream: WireStream) -> None:
    client = stream.client
    await stream.fill("s.a")
    client.send("SUB inbox.* star")
    await stream.consume("c")
    await stream.fill("s.a")
    assert (await stream.call("CONSUMER.INFO.S.c"))["delivered"]["consumer_seq"] == 0
    client.send("SUB inbox.c exact")
    assert sorted([(await client.delivery()).sid for _ in range(4)]) == ["exact", "exact", "star", "star"]


async def test_a_consumer_that_nobody_listens_to_ends(stream: WireStream) -> None:
    async def until_only(*names: str) -> None:
        async with asyncio.timeout(WAIT_S):
            while (await stream.call("CONSUMER.NAMES.S"))["consumers"] != list(names):  # noqa: ASYNC110 - only the broker knows
                await asyncio.sleep(POLL_S)

    stream.client.send("SUB inbox.heard 1")
    for name in ("heard", "unheard"):
        await stream.consume(name, inactive_threshold=5 * 10**7)
    await until_only("heard")
    stream.client.send("UNSUB 1")
    await until_only()


async def test_consumers_are_created_once_listed_described_and_deleted(stream: WireStream) -> None:
    await stream.fill("s.a", "s.b")
    for name in ("b", "a", "a"):
        assert backlog(await stream.consume(name, filter_subjects=["s.a"])) == 1
    start = {"deliver_policy": "by_start_sequence", "opt_start_seq": 2}
    assert code(await stream.consume("a", filter_subjects=["s.a"], **start)) == 10012
    changes: list[dict[str, object]] = [{"deliver_subject": ""}, {"ack_policy": "all", "max_deliver": 1}]
    for changed in changes:
        assert code(await stream.consume("a", filter_subjects=["s.a"], **changed)) == 10012
    pages = [(await stream.call("CONSUMER.NAMES.S", offset=offset))["consumers"] for offset in range(3)]
    assert pages == [["a", "b"], ["b"], []]
    assert (await stream.call("CONSUMER.INFO.S.a"))["config"]["filter_subjects"] == ["s.a"]
    assert (await stream.call("CONSUMER.DELETE.S.a"))["success"]
    assert (
        code(await stream.call("CONSUMER.DELETE.S.a"))
        == code(await stream.call("CONSUMER.INFO.S.a"))
        == 10014
    )


async def test_a_consumer_continues_with_changed_settings(stream: WireStream) -> None:
    await stream.fill("s.a", "s.b", "s.b")
    await stream.consume("c", filter_subjects=["s.a"])
    changed: dict[str, object] = {"filter_subjects": ["s.b"], "deliver_subject": "inbox.other"}
    assert backlog(await stream.consume("c", **changed)) == 2
    stream.client.send("SUB inbox.other 1")
    assert [(await stream.client.delivery()).subject for _ in range(2)] == ["s.b", "s.b"]
    assert code(await stream.consume("c", filter_subjects=["s.b"])) == 10013
    assert code(await stream.consume("c", **changed, idle_heartbeat=10**9)) == 10012
    assert code(await stream.consume("c", **changed, headers_only=True)) is None
    await stream.fill("s.a", "s.b")
    last = await stream.client.delivery()
    assert (last.subject, last.data) == ("s.b", b"")


async def test_impossible_consumers_are_refused(stream: WireStream) -> None:
    cases: list[tuple[dict[str, object], int]] = [
        ({"deliver_subject": "inbox.*"}, 10079),
        ({"deliver_subject": "s.inbox"}, 10081),
        ({"filter_subjects": ["s.a", "s.*"]}, 10138),
        ({"filter_subjects": ["s.a", "s.a"]}, 10138),
        ({"filter_subjects": ["s..a"]}, 10052),
        ({"deliver_policy": "by_start_sequence"}, 10094),
        ({"opt_start_seq": 1}, 10094),
        ({"deliver_policy": "by_start_time", "opt_start_time": "noon"}, 10025),
    ]
    assert [(settings, code(await stream.consume("c", **settings))) for settings, _ in cases] == cases
    assert await stream.state("consumer_count") == [0]


async def test_a_pull_consumer_ends_each_batch_with_a_status(stream: WireStream) -> None:
    client = stream.client
    await stream.fill(*["s.a"] * 4, data=bytes(1000))
    assert backlog(await stream.consume("c", deliver_subject="")) == 4
    client.send("SUB inbox.c.* 1")
    for batch, max_bytes, expected, status in (
        (5, 500, [], b"409 Message Size Exceeds MaxBytes"),
        (5, 1500, [(1, 1, 3)], b"409 Message Size Exceeds MaxBytes"),
        (2, 9000, [(2, 2, 2), (3, 3, 1)], b"409 Batch Completed"),
        (5, 9000, [(4, 4, 0)], b"404 No Messages"),
        (5, 9000, [], b"404 No Messages"),
    ):
        request = json.dumps({"batch": batch, "max_bytes": max_bytes, "no_wait": True}).encode()
        client.publish("$JS.API.CONSUMER.MSG.NEXT.S.c", request, "inbox.c.7")
        assert [numbers(await client.delivery()) for _ in expected] == expected
        end = await client.delivery()
        assert (end.subject, end.headers.split(b"\r\n")[0]) == ("inbox.c.7", b"NATS/1.0 " + status)
