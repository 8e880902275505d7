"""Both brokers route messages alike, and end the same connections."""

import asyncio
import json
import os
from datetime import datetime

import pytest

from mesh.tests.support.brokers import WAIT_S, AnyBroker, restart
from mesh.tests.support.storing import POLL_S
from mesh.tests.support.wire_client import CLOSED, Delivery, WireClient, WireClients, error
from meshfold_testing.broker import BrokerLimits

HEADERS = b"NATS/1.0\r\nMf-Key: value\r\n\r\n"
MIB = 1024 * 1024


async def test_the_greeting_offers_headers_and_jetstream_and_has_a_new_nonce(clients: WireClients) -> None:
    first = (await clients.greeted()).info
    second = (await clients.greeted()).info
    expected = {"proto": 1, "headers": True, "jetstream": True, "auth_required": True, "max_payload": MIB}
    assert {key: first[key] for key in expected} == expected
    assert "cluster" not in first
    assert first["server_id"] == second["server_id"]
    assert first["nonce"] != second["nonce"]


async def test_each_matching_subscription_gets_a_copy_until_it_ends(client: WireClient) -> None:
    client.send("SUB a.b exact", "SUB a.* star", "SUB a.> tail", "SUB *.c other", "SUB x.y exact")

    async def takers(subject: str) -> list[str]:
        client.publish(subject)
        return sorted(item.sid for item in await client.flush() if isinstance(item, Delivery))

    assert await takers("a.b") == ["exact", "star", "tail"]
    assert await takers("a.b.c") == ["tail"]
    assert await takers("a") == await takers("x.y") == await takers("a..b") == []
    client.send("UNSUB star", "UNSUB unknown")
    assert await takers("a.b") == ["exact", "tail"]
    client.send("SUB a.*.c star")
    assert await takers("a.b.c") == ["star", "tail"]


async def test_commands_may_arrive_in_pieces_in_lower_case_and_with_tabs(client: WireClient) -> None:
    size = len(HEADERS)
    commands = b"sub\tt 1\r\nhpub t  back %d\t%d\r\n%b\r\n\r\n\r\nPUB t 0\r\n\r\n" % (size, size + 4, HEADERS)
    for byte in commands:
        client.writer.write(bytes([byte]))
        await asyncio.sleep(0)
    assert await client.flush() == [Delivery("t", "1", b"\r\n\r\n", "back", HEADERS), Delivery("t", "1")]


async def test_a_client_without_echo_does_not_get_its_own_messages(clients: WireClients) -> None:
    key = os.urandom(32)
    quiet = await clients.greeted()
    quiet.log_in(clients.jwt(key), key, echo=False)
    quiet.send("SUB t 1")
    quiet.publish("t", b"own")
    assert await quiet.flush() == []
    (await clients.connect()).publish("t", b"other")
    assert await quiet.read() == Delivery("t", "1", b"other")


async def test_only_a_requester_that_wants_it_is_told_that_nobody_listens(clients: WireClients) -> None:
    key = os.urandom(32)
    asker = await clients.greeted()
    asker.log_in(clients.jwt(key), key, no_responders=True)
    bystander = await clients.connect()
    bystander.send("SUB back.* 1", "SUB heard 2")
    bystander.publish("nobody", reply="back.1")
    assert await bystander.flush() == []
    asker.send("SUB back.* 7")
    asker.publish("nobody", reply="back.2")
    asker.publish("heard", reply="back.3")
    status = b"NATS/1.0 503\r\nNats-Subject: nobody\r\n\r\n"
    assert await asker.flush() == [Delivery("back.2", "7", headers=status)]
    assert await bystander.flush() == [Delivery("heard", "2", reply="back.3")]


async def test_a_bad_pattern_or_a_reserved_reply_is_refused_and_the_client_stays(client: WireClient) -> None:
    client.send("SUB a.>.b 2", "SUB t 3")
    assert await client.flush() == [error("Invalid Subject")]
    for reply in ("$JS.ACK.S.C.1.1.1.1.0", "_R_.x", "_GR_.x"):
        client.publish("t", reply=reply)
        assert await client.flush() == [error(f'Permissions Violation for Publish with Reply of "{reply}"')]


async def test_a_command_that_is_malformed_or_too_large_ends_the_connection(clients: WireClients) -> None:
    for command, text in (
        ("HELLO", "Unknown Protocol Operation"),
        ("PUB t 1\r\nabc", "Unknown Protocol Operation"),
        ("PUB t x", ""),
        ("HPUB t 5 4", ""),
        ("SUB t", ""),
        (f"PUB t {MIB + 1}", "Maximum Payload Violation"),
        (f"HPUB t 12 {MIB + 1}", "Maximum Payload Violation"),
    ):
        client = await clients.connect()
        client.send(command)
        assert await client.until(CLOSED) == ([error(text)] if text else []), command


async def test_the_longest_line_is_taken_and_a_longer_one_ends_the_connection(client: WireClient) -> None:
    client.send(f"SUB {'x' * (BrokerLimits().line_bytes - 2)} 1")
    assert await client.flush() == []
    client.send(f"SUB {'x' * (BrokerLimits().line_bytes - 1)} 2")
    # The error is lost if the broker closes the socket before it has read the end of the line.
    assert await client.until(CLOSED) in ([error("maximum control line exceeded")], [])


@pytest.mark.parametrize("limits", [BrokerLimits(ping_s=0.05, login_s=WAIT_S)])
async def test_a_silent_client_gets_two_pings_and_is_disconnected(clients: WireClients) -> None:
    client = await clients.attempt()
    received = [await client.read(answer_pings=False) for _ in range(4)]
    assert received == ["PING", "PING", error("Stale Connection"), CLOSED]


@pytest.mark.parametrize(
    "limits",
    [
        BrokerLimits(pending_bytes=2 * MIB, write_s=600, login_s=WAIT_S),
        BrokerLimits(write_s=0.3, login_s=WAIT_S),
    ],
    ids=["too much", "too long"],
)
async def test_a_client_that_does_not_read_is_disconnected(clients: WireClients) -> None:
    slow = await clients.connect()
    slow.send("SUB t 1")
    await slow.flush()
    key = os.urandom(32)
    sender = await clients.greeted()
    sender.log_in(clients.jwt(key), key, no_responders=True)
    sender.send("SUB back 1")
    # It is less than the usual limit, and more than the sockets take.
    for _ in range(24):
        sender.publish("t", bytes(MIB))
    async with asyncio.timeout(WAIT_S):
        while not await sender.flush():
            sender.publish("t", reply="back")
            await asyncio.sleep(POLL_S)
    assert len(await slow.until(CLOSED)) < 24


async def test_a_traced_message_is_delivered_and_reported(client: WireClient) -> None:
    client.send("SUB t 1", "SUB trace 2")
    client.publish("t", b"data", headers=b"NATS/1.0\r\nNats-Trace-Dest: trace\r\n\r\n")
    received = {delivery.subject: delivery.data for delivery in [await client.delivery() for _ in range(2)]}
    report = json.loads(received["trace"])
    assert received["t"] == b"data"
    assert report["server"]["name"] == client.info["server_name"]
    assert report["request"]["header"] == {"Nats-Trace-Dest": ["trace"]}
    assert report["events"][0]["type"] == "in"
    assert datetime.fromisoformat(report["events"][0]["ts"]).tzinfo is not None


async def test_a_broker_that_stops_closes_its_connections(broker: AnyBroker, client: WireClient) -> None:
    await restart(broker)
    assert await client.read() == CLOSED
