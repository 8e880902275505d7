"""Both brokers accept the same logins, for the same time, with the same permissions."""

import os
import time
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.brokers import AnyBroker, NatsBroker, SimulatedBroker, public_key, restart
from mesh.tests.support.plain_server import PlainServer
from mesh.tests.support.wire_client import CLOSED, Delivery, WireClient, WireClients, error
from meshfold_mesh.transport.broker import Permissions, account_update_subject, mint_account
from meshfold_mesh.transport.broker.jwt import _sign, key_text
from meshfold_testing.broker import BrokerLimits

REFUSED = [error("Authorization Violation"), CLOSED]


async def update(broker: AnyBroker, clients: WireClients, jwt: str) -> Any:
    """Send an account through the system account, and return the answer."""
    # A real server skips the update of an account that nobody has used yet.
    await clients.connect()
    system = await clients.connect(signer=broker.system)
    return await system.ask(account_update_subject(broker.accounts.account_pub), jwt.encode())


async def refusal(client: WireClient) -> list[Delivery | str]:
    """What a client gets without sending more."""
    return [await client.read(), await client.read()]


async def test_a_login_needs_the_signature_of_the_account_and_of_its_own_key(
    broker: AnyBroker, clients: WireClients
) -> None:
    account_pub = broker.accounts.account_pub
    await clients.connect(signer=broker.account_signer, account_pub=account_pub)
    stranger = os.urandom(32)
    assert await refusal(await clients.attempt(signer=stranger)) == REFUSED
    assert await refusal(await clients.attempt(signer=stranger, account_pub=account_pub)) == REFUSED
    assert await refusal(await clients.attempt(signer=broker.account_signer)) == REFUSED
    key = os.urandom(32)
    jwt = clients.jwt(key)
    forged = f"{jwt.rpartition('.')[0]}.{clients.jwt(stranger).rpartition('.')[2]}"
    for sent, signer in (
        (jwt, stranger),
        (forged, key),
        ("", key),
        ("a.b.c", key),
        (broker.accounts.account_jwt, key),
    ):
        client = await clients.greeted()
        client.log_in(sent, signer)
        assert await refusal(client) == REFUSED


async def test_a_bearer_token_is_refused(broker: AnyBroker, clients: WireClients) -> None:
    key = os.urandom(32)
    for bearer, expected in ((False, "PONG"), (True, REFUSED[0])):
        details = {
            "type": "user",
            "version": 2,
            "subs": -1,
            "data": -1,
            "payload": -1,
            "bearer_token": bearer,
        }
        jwt = _sign({"sub": key_text("user", public_key(key)), "nats": details}, broker.account, "account")
        client = await clients.greeted()
        client.log_in(jwt, key)
        if not bearer:
            client.send("PING")
        assert await client.read() == expected


async def test_nothing_is_possible_before_the_login(clients: WireClients) -> None:
    for command in ("PING", "SUB > 1", "PUB t 0\r\n"):
        client = await clients.greeted()
        client.send(command)
        assert await refusal(client) == REFUSED


@pytest.mark.parametrize("limits", [BrokerLimits(login_s=0.05)])
async def test_a_client_that_does_not_log_in_is_disconnected(clients: WireClients) -> None:
    assert await refusal(await clients.greeted()) == [error("Authentication Timeout"), CLOSED]


async def test_a_login_ends_at_its_time_and_may_be_issued_in_the_future(clients: WireClients) -> None:
    await clients.connect(issued_s=int(time.time()) + 300)
    assert await refusal(await clients.attempt(expires_s=int(time.time()) - 1)) == REFUSED
    # On a busy machine, a short login can end before it arrives.
    for life_s in (1, 4, 16):
        expires_s = int(time.time()) + life_s
        received = await refusal(await clients.attempt(expires_s=expires_s))
        if received != REFUSED:
            break
    assert received == [error("User Authentication Expired"), CLOSED]
    assert time.time() > expires_s - 0.1


async def test_a_revocation_ends_older_logins_of_its_key_until_a_restart(
    broker: AnyBroker, clients: WireClients
) -> None:
    key = os.urandom(32)
    until_s = int(time.time()) - 10
    old = await clients.connect(key, issued_s=until_s)
    new = await clients.connect(key, issued_s=until_s + 1)
    other = await clients.connect(issued_s=until_s)
    revoking = mint_account(
        broker.operator_signer, broker.accounts.account_pub, revoked={public_key(key): until_s}
    )
    assert (await update(broker, clients, revoking))["data"]["code"] == 200
    assert await refusal(old) == [error("User Authentication Revoked"), CLOSED]
    assert await new.flush() == await other.flush() == []
    assert await refusal(await clients.attempt(key, issued_s=until_s)) == REFUSED
    await restart(broker)
    await clients.connect(key, issued_s=until_s)


async def test_an_older_account_replaces_a_newer_one(
    broker: AnyBroker, clients: WireClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = os.urandom(32)
    now_s = int(time.time())
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now_s + 60)
        newer = mint_account(
            broker.operator, broker.accounts.account_pub, revoked={public_key(key): now_s + 600}
        )
    for _ in range(2):
        assert "error" not in await update(broker, clients, newer)
        assert await refusal(await clients.attempt(key)) == REFUSED
    assert "error" not in await update(broker, clients, broker.accounts.account_jwt)
    await clients.connect(key)


async def test_the_logins_of_a_signing_key_end_with_it(broker: AnyBroker, clients: WireClients) -> None:
    account_pub = broker.accounts.account_pub
    former = await clients.connect(signer=broker.account_signer, account_pub=account_pub)
    signer = os.urandom(32)
    assert "error" not in await update(
        broker, clients, mint_account(broker.operator, account_pub, (public_key(signer),))
    )
    assert await former.read() == CLOSED
    assert (
        await refusal(await clients.attempt(signer=broker.account_signer, account_pub=account_pub)) == REFUSED
    )
    await clients.connect(signer=signer, account_pub=account_pub)


async def test_an_account_that_is_malformed_or_another_one_is_refused(
    broker: AnyBroker, clients: WireClients
) -> None:
    for jwt in ("nonsense", broker.accounts.system_jwt):
        assert (await update(broker, clients, jwt))["error"]["code"] == 500
    await clients.connect()


async def test_an_account_that_a_stranger_has_signed_lets_nobody_in(
    broker: AnyBroker, clients: WireClients
) -> None:
    stranger = os.urandom(32)
    account_pub = broker.accounts.account_pub
    forged = mint_account(stranger, account_pub, (public_key(stranger),))
    assert (await update(broker, clients, forged))["error"]["code"] == 500
    assert await refusal(await clients.attempt(signer=stranger, account_pub=account_pub)) == REFUSED


async def test_accounts_do_not_hear_each_other(
    broker: AnyBroker, clients: WireClients, client: WireClient
) -> None:
    key = os.urandom(32)
    victim = await clients.connect(key)
    system = await clients.connect(signer=broker.system)
    system.send("SUB t 1")
    await system.flush()
    account_pub = broker.accounts.account_pub
    revoking = mint_account(broker.operator, account_pub, revoked={public_key(key): int(time.time())})
    client.publish("t")
    client.publish(account_update_subject(account_pub), revoking.encode())
    assert await client.flush() == await system.flush() == await victim.flush() == []


async def test_permissions_decide_what_is_published_and_subscribed(clients: WireClients) -> None:
    client = await clients.connect(permissions=Permissions(pub=("a.*", "b.>"), sub=("a.*", "b.>", "c")))
    allowed = ("a.x", "a.*", "b.*.y", "b.>", "c")
    # The server compares a pattern as if it were a subject, so `a.*` allows `a.>`.
    for pattern in (*allowed, "a.>"):
        client.send(f"SUB {pattern} 1", "UNSUB 1")
    assert await client.flush() == []
    for pattern in ("a", "a.x.y", "*", ">", "b"):
        client.send(f"SUB {pattern} 1")
        assert await client.flush() == [error(f'Permissions Violation for Subscription to "{pattern}"')]
    client.send("SUB c 1", "SUB b.> 2")
    client.publish("c")
    client.publish("b.x", headers=b"NATS/1.0\r\nNats-Trace-Dest: d\r\n\r\n")
    client.publish("b.x.y", reply="any")
    assert await client.flush() == [
        error('Permissions Violation for Publish to "c"'),
        error('Permissions Violation for Publish to "d"'),
        Delivery("b.x.y", "2", reply="any"),
    ]


async def test_a_request_may_be_answered_once(clients: WireClients, client: WireClient) -> None:
    responder = await clients.connect(permissions=Permissions(pub=("t",), sub=("ask",), allow_responses=True))
    responder.send("SUB ask 1")
    await responder.flush()
    client.send("SUB back.* 1")
    client.publish("ask", reply="back.1")
    await responder.delivery()
    for subject in ("back.2", "back.1", "back.1"):
        responder.publish(subject)
    assert await responder.flush() == [
        error(f'Permissions Violation for Publish to "back.{n}"') for n in (2, 1)
    ]
    assert await client.flush() == [Delivery("back.1", "1")]


async def test_the_system_account_learns_how_the_store_is_kept(
    broker: AnyBroker, clients: WireClients
) -> None:
    system = await clients.connect(signer=broker.system)
    config = (await system.ask("$SYS.REQ.SERVER.PING.JSZ"))["data"]["config"]
    assert (config["sync_interval"], config["strict"], config["sync_always"]) == (120 * 10**9, True, True)


async def test_the_default_limits_are_those_of_the_embedded_server(tmp_path: Path) -> None:
    broker = NatsBroker(tmp_path, jetstream=True)
    try:
        async with WireClients.of(broker) as clients:
            system = await clients.connect(signer=broker.system)
            settings = (await system.ask("$SYS.REQ.SERVER.PING.VARZ"))["data"]
    finally:
        broker.stop()
    assert BrokerLimits() == BrokerLimits(
        payload_bytes=settings["max_payload"],
        line_bytes=settings["max_control_line"],
        pending_bytes=settings["max_pending"],
        write_s=settings["write_deadline"] / 1e9,
        login_s=settings["auth_timeout"],
        ping_s=settings["ping_interval"] / 1e9,
        pings_max=settings["ping_max"],
    )


async def test_a_broker_without_accounts_needs_no_login_and_has_no_jetstream(tmp_path: Path) -> None:
    real = PlainServer(tmp_path, "")
    simulated = SimulatedBroker(logins=False)
    await simulated.start()
    try:
        for port in (await real.port(), simulated.port):
            async with WireClients.of(simulated, port) as clients:
                client = await clients.greeted()
                assert not {"nonce", "auth_required", "jetstream"} & client.info.keys()
                client.send('CONNECT {"verbose": false}', "SUB t 1")
                client.publish("t")
                assert await client.flush() == [Delivery("t", "1")]
    finally:
        real.stop()
        await simulated.stop()
