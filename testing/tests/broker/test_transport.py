"""What `NatsTransport` promises, over both brokers."""

import asyncio

import pytest

from mesh.tests.support.brokers import OPEN, WAIT_S, AnyBroker, arrived, restart
from meshfold.core.errors import GrantDenied, TooLarge, TransportClosed, TransportTimeout, WiringError
from meshfold.core.ports import Message, Transport, TransportEvent
from meshfold_mesh.transport.broker import Permissions


async def connected(broker: AnyBroker, name: str, permissions: Permissions = OPEN) -> Transport:
    """A connected client."""
    client = broker.client(name, permissions)
    await client.connect()
    return client


async def test_messages_arrive_in_order_with_subject_reply_and_headers(broker: AnyBroker) -> None:
    first = await connected(broker, "one")
    second = await connected(broker, "two")
    queue: asyncio.Queue[Message] = asyncio.Queue()
    await second.subscribe("t.>", queue.put_nowait)
    for number in range(100):
        await first.publish(f"t.{number}", str(number).encode())
    got = [await arrived(queue) for _ in range(100)]
    assert [(message.subject, message.data) for message in got] == [
        (f"t.{number}", str(number).encode()) for number in range(100)
    ]
    await first.publish("t.h", b"", reply="back", headers={"Mf-Key": "value: with, all"})
    message = await arrived(queue)
    assert (message.reply, message.headers) == ("back", {"Mf-Key": "value: with, all"})
    await first.close()
    await second.close()


async def test_a_wildcard_takes_one_token_and_a_tail_the_rest(broker: AnyBroker) -> None:
    client = await connected(broker, "one")
    star: asyncio.Queue[Message] = asyncio.Queue()
    tail: asyncio.Queue[Message] = asyncio.Queue()
    await client.subscribe("a.*.c", star.put_nowait)
    await client.subscribe("a.>", tail.put_nowait)
    for subject in ("a.b.c", "a.b.c.d", "a", "b.b.c", "a.x"):
        await client.publish(subject, b"")
    await client.publish("a.end.c", b"")
    assert [(await arrived(star)).subject for _ in range(2)] == ["a.b.c", "a.end.c"]
    assert [(await arrived(tail)).subject for _ in range(4)] == ["a.b.c", "a.b.c.d", "a.x", "a.end.c"]
    await client.close()


async def test_a_request_is_answered_once_and_nobody_listening_is_a_timeout(broker: AnyBroker) -> None:
    asker = await connected(broker, "asker")
    server = await connected(broker, "server")

    def answer(message: Message) -> None:
        for word in (b"first", b"second"):
            task = asyncio.get_running_loop().create_task(server.publish(message.reply, word))
            tasks.append(task)

    tasks: list[asyncio.Task[None]] = []
    await server.subscribe("ask", answer)
    assert (await asker.request("ask", b"?", timeout_s=WAIT_S)).data == b"first"
    with pytest.raises(TransportTimeout, match="nobody"):
        await asker.request("nobody", b"", timeout_s=WAIT_S)
    await asyncio.gather(*tasks)
    await asker.close()
    await server.close()


async def test_a_refused_subscription_is_an_error_that_names_it(broker: AnyBroker) -> None:
    client = await connected(broker, "narrow", Permissions(pub=("t.>",), sub=("t.open", "_MF.narrow.>")))
    with pytest.raises(GrantDenied, match=r"t\.secret"):
        await client.subscribe("t.secret", lambda message: None)
    await client.subscribe("t.open", lambda message: None)
    assert client.counters()["permission"] == 1
    await client.close()


async def test_a_refused_publish_reaches_nobody_and_is_told(broker: AnyBroker) -> None:
    narrow = await connected(broker, "narrow", Permissions(pub=("t.>",), sub=()))
    reader = await connected(broker, "reader")
    told: asyncio.Queue[TransportEvent] = asyncio.Queue()
    queue: asyncio.Queue[Message] = asyncio.Queue()
    narrow.on_event(told.put_nowait)
    await reader.subscribe(">", queue.put_nowait)
    await narrow.publish("secret.x", b"no")
    await narrow.publish("t.x", b"yes")
    assert (await arrived(queue)).data == b"yes"
    event = await asyncio.wait_for(told.get(), WAIT_S)
    assert event.kind == "permission" and "secret.x" in event.detail
    await narrow.close()
    await reader.close()


async def test_a_login_without_permissions_can_do_nothing(broker: AnyBroker) -> None:
    client = await connected(broker, "nothing", Permissions(pub=(), sub=()))
    with pytest.raises(GrantDenied):
        await client.subscribe("secret.>", lambda message: None)
    await client.close()


async def test_a_responder_may_answer_where_it_may_not_publish(broker: AnyBroker) -> None:
    asker = await connected(broker, "asker")
    permissions = Permissions(pub=(), sub=("ask",), allow_responses=True)
    server = await connected(broker, "server", permissions)
    tasks: list[asyncio.Task[None]] = []

    def answer(message: Message) -> None:
        tasks.append(asyncio.get_running_loop().create_task(server.publish(message.reply, b"yes")))

    await server.subscribe("ask", answer)
    assert (await asker.request("ask", b"?", timeout_s=WAIT_S)).data == b"yes"
    await asyncio.gather(*tasks)
    await asker.close()
    await server.close()


async def test_payload_and_headers_together_are_measured_before_sending(broker: AnyBroker) -> None:
    client = await connected(broker, "large")
    queue: asyncio.Queue[Message] = asyncio.Queue()
    await client.subscribe("t", queue.put_nowait)
    with pytest.raises(TooLarge):
        await client.publish("t", bytes(client.max_payload_bytes - 1), headers={"Mf-Key": "v" * 100})
    with pytest.raises(WiringError, match="headers"):
        await client.publish("t", b"", headers={"Mf-Key": "v" * 70_000})
    await client.publish("t", bytes(client.max_payload_bytes))
    assert len((await arrived(queue)).data) == client.max_payload_bytes
    await client.close()


async def test_what_is_no_subject_is_refused_before_sending(broker: AnyBroker) -> None:
    client = await connected(broker, "one")
    for subject in ("", ".", "a..b", ".a", "a.", "a b", "a\r\nPUB x 0", "a.*", "a.>", "x" * 2000):
        with pytest.raises(WiringError, match="not a subject"):
            await client.publish(subject, b"")
        with pytest.raises(WiringError, match="not a subject"):
            await client.request(subject, b"", timeout_s=WAIT_S)
    await client.barrier()
    await client.close()


async def test_what_is_no_pattern_cannot_be_subscribed(broker: AnyBroker) -> None:
    client = await connected(broker, "one")
    for subject in ("", "a..b", "a.>.b", "a b"):
        with pytest.raises(WiringError, match="not a subject"):
            await client.subscribe(subject, lambda message: None)
    await client.close()


async def test_a_header_that_could_split_the_message_is_refused(broker: AnyBroker) -> None:
    client = await connected(broker, "one")
    for key, value in (("", "v"), ("a b", "v"), ("a:", "v"), ("a", "x\r\ny"), ("ü", "v")):
        with pytest.raises(WiringError, match="not a header"):
            await client.publish("t", b"", headers={key: value})
    await client.close()


async def test_a_handler_that_raises_loses_only_its_message(broker: AnyBroker) -> None:
    client = await connected(broker, "one")
    queue: asyncio.Queue[Message] = asyncio.Queue()

    def handle(message: Message) -> None:
        if message.data == b"bad":
            raise ValueError("bad")
        queue.put_nowait(message)

    await client.subscribe("t", handle)
    for data in (b"1", b"bad", b"2"):
        await client.publish("t", data)
    assert [(await arrived(queue)).data for _ in range(2)] == [b"1", b"2"]
    assert client.counters()["handler_error"] == 1
    await client.close()


async def test_a_listener_that_raises_hurts_nobody(broker: AnyBroker) -> None:
    client = broker.client("one")

    def fail(event: TransportEvent) -> None:
        raise ValueError(event.kind)

    client.on_event(fail)
    await client.connect()
    await client.barrier()
    assert client.counters()["listener_error"] == 1
    await client.close()


async def test_a_closed_subscription_takes_nothing_more(broker: AnyBroker) -> None:
    client = await connected(broker, "one")
    first: asyncio.Queue[Message] = asyncio.Queue()
    second: asyncio.Queue[Message] = asyncio.Queue()
    subscription = await client.subscribe("t", first.put_nowait)
    await client.subscribe("t", second.put_nowait)
    await subscription.close()
    await subscription.close()
    await client.publish("t", b"1")
    assert (await arrived(second)).data == b"1"
    assert first.empty()
    await client.close()


async def test_a_restarted_broker_is_found_again_with_every_subscription(broker: AnyBroker) -> None:
    client = await connected(broker, "stayer")
    queue: asyncio.Queue[Message] = asyncio.Queue()
    back = asyncio.Event()
    await client.subscribe("t", queue.put_nowait)
    client.on_event(lambda event: back.set() if event.kind == "connected" else None)
    await restart(broker)
    await asyncio.wait_for(back.wait(), WAIT_S)
    await client.barrier()
    await client.publish("t", b"again")
    assert (await arrived(queue)).data == b"again"
    assert client.counters()["reconnects"] == 1
    await client.close()


async def test_what_was_published_before_close_arrives_and_close_is_final(broker: AnyBroker) -> None:
    first = await connected(broker, "one")
    second = await connected(broker, "two")
    queue: asyncio.Queue[Message] = asyncio.Queue()
    await second.subscribe("t", queue.put_nowait)
    for number in range(50):
        await first.publish("t", str(number).encode())
    await first.close()
    await first.close()
    assert [(await arrived(queue)).data for _ in range(50)] == [str(n).encode() for n in range(50)]
    assert not first.connected
    for call in (
        first.publish("t", b""),
        first.subscribe("t", queue.put_nowait),
        first.request("t", b"", timeout_s=WAIT_S),
        first.barrier(),
    ):
        with pytest.raises(TransportClosed):
            await call
    await second.close()
