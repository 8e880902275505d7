"""What only the simulated broker does: a full disk on request, clocks that jump,
and refusing what it does not implement.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable

import pytest

from mesh.tests.support.brokers import SimulatedBroker, restart
from mesh.tests.support.wire_client import CLOSED, WireClient, WireClients, error
from mesh.tests.support.wire_stream import WireStream, code
from meshfold_testing.broker import BrokerLimits

HOUR_S = 3600


@pytest.fixture
async def broker(limits: BrokerLimits) -> AsyncIterator[SimulatedBroker]:
    """Only the simulated broker."""
    simulated = SimulatedBroker(limits)
    await simulated.start()
    yield simulated
    await simulated.stop()


@pytest.fixture
async def jump(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Moves the clock of the event loop forward by seconds."""
    loop = asyncio.get_running_loop()

    def move(seconds: float) -> None:
        before = loop.time
        monkeypatch.setattr(loop, "time", lambda: before() + seconds)

    return move


async def test_a_full_disk_freezes_a_stream_until_a_restart(
    broker: SimulatedBroker, clients: WireClients, stream: WireStream
) -> None:
    client = stream.client
    await stream.fill("s.a")
    client.send("SUB back 1")
    broker.store.full = True
    client.publish("s.a", reply="back")
    assert await client.flush() == []
    assert code(await stream.create(name="T", subjects=["t"])) == 10049
    broker.store.full = False
    client.publish("s.a", reply="back")
    assert await client.flush() == []
    assert code(await stream.call("STREAM.PURGE.S")) == 10051
    assert code(await stream.call("STREAM.MSG.DELETE.S", seq=1)) == 10057
    assert code(await stream.call("STREAM.MSG.GET.S", seq=1)) is None
    assert [broker.store.size_bytes] == await stream.state("bytes") == [37]
    await restart(broker)
    assert (await (await clients.connect()).ask("s.a"))["seq"] == 2


async def test_a_jump_of_the_clock_brings_one_heartbeat_and_drops_nobody(
    clients: WireClients, jump: Callable[[float], None]
) -> None:
    client = await clients.connect(expires_s=int(time.time()) + 100 * HOUR_S)
    short = await clients.connect(expires_s=int(time.time()) + HOUR_S)
    stream = WireStream(client)
    await stream.create()
    client.send("SUB inbox.c 1")
    await stream.consume("c", idle_heartbeat=60 * 10**9)
    greeted = await clients.greeted()
    for _ in range(8):
        jump(2 * HOUR_S)
        assert b"Idle Heartbeat" in (await client.delivery()).headers
        assert await client.flush() == []
    assert await short.until(CLOSED) == [error("User Authentication Expired")]
    greeted.log_in(clients.jwt(bytes(32)), bytes(32))
    assert await greeted.flush() == []


async def test_a_client_that_answers_pings_stays(clients: WireClients, jump: Callable[[float], None]) -> None:
    client = await clients.connect(expires_s=int(time.time()) + HOUR_S)
    other = await clients.connect(expires_s=int(time.time()) + HOUR_S)
    for _ in range(2 * BrokerLimits().pings_max):
        # The first time, the broker has heard the client lately.
        for _ in range(2):
            jump(BrokerLimits().ping_s)
            assert await other.flush() == []
        assert await client.read(answer_pings=False) == "PING"
        client.send("PONG")
        assert await client.flush() == []


async def test_an_id_is_forgotten_after_two_minutes(
    stream: WireStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ns = time.time_ns()
    numbers = []
    for later_s in (0, 119, 120):
        monkeypatch.setattr(time, "time_ns", lambda later_s=later_s: now_ns + later_s * 10**9)
        numbers.append((await stream.client.ask("s.a", headers=b"NATS/1.0\r\nNats-Msg-Id: x\r\n\r\n"))["seq"])
    assert numbers == [1, 1, 2]


async def test_a_call_that_is_not_implemented_is_refused_and_logged(
    broker: SimulatedBroker, clients: WireClients, stream: WireStream, caplog: pytest.LogCaptureFixture
) -> None:
    client = stream.client
    system = await clients.connect(signer=broker.system)
    answers = [
        await stream.call("INFO"),
        await stream.call("CONSUMER.PAUSE.S.c"),
        await stream.call("STREAM.PURGE.S", keep=1),
        await stream.create(name="T", subjects=["t"], max_age=10**9),
        await stream.create(name="T", subjects=["t"], discard="old"),
        await stream.consume("c", durable_name="c"),
        await stream.consume("c", mem_storage=False),
        await stream.consume("c", ack_policy="all"),
        await client.ask("s.a", headers=b"NATS/1.0\r\nNats-Expected-Last-Sequence: 0\r\n\r\n"),
        await client.ask("$JS.ACK.S.c.1.1.1.1.0", b"-NAK"),
        await system.ask("$SYS.REQ.SERVER.PING.VARZ"),
    ]
    descriptions = [answer["error"]["description"] for answer in answers]
    assert all("does not implement" in description for description in descriptions)
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == descriptions


@pytest.mark.parametrize("command", ["SUB t workers 1", "UNSUB 1 10", "CONNECT {}"])
async def test_a_command_that_is_not_implemented_ends_the_connection_and_is_logged(
    client: WireClient, command: str, caplog: pytest.LogCaptureFixture
) -> None:
    client.send(command)
    received = await client.until(CLOSED)
    [message] = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert received == [error(message)]
