"""The faults of the unmodified nats-py that `transport/client.py` and `jetstream.py` work around.

A test that fails after an upgrade means that the fault is fixed: delete the workaround that names it.
"""

import asyncio
import contextlib
import inspect
import socket
from collections.abc import AsyncIterator, Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any
from urllib.parse import urlparse

import pytest
from nats import errors
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.aio.transport import WebSocketTransport
from nats.js import JetStreamManager, api
from nats.nuid import DIGITS, MAX_INC, PREFIX_LENGTH, TOTAL_LENGTH

from mesh.tests.support.plain_server import PlainServer
from mesh.tests.support.waiting import POLL_S, WAIT_S, until
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.transport.client import UNSENT_BYTES, HardenedClient, _Socket

GREETING = b'INFO {"version":"2.15.1","server_name":"scripted","max_payload":99999999,"headers":true}\r\n'
#: So long a test waits for something that must not happen.
NEVER_S = 0.05


class ScriptedServer(asyncio.Protocol):
    """Accepts any login, answers pings, and records the commands of the last connection."""

    transport: asyncio.Transport
    port = 0

    def __init__(self) -> None:
        self.greeting = GREETING
        self.answers = True
        self.received = b""
        self.cleanups = contextlib.AsyncExitStack()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.received = b""
        self.cleanups.callback(transport.abort)
        transport.write(self.greeting)

    def data_received(self, data: bytes) -> None:
        self.received += data
        if self.answers:
            self.transport.write(b"PONG\r\n" * data.count(b"PING\r\n"))

    async def connect(self, client: Client | None = None, **options: Any) -> Any:
        """Connect a client, by default an unmodified one. It is closed after the test."""

        async def ignore(_: Exception) -> None:
            """The default callback would log the error."""

        client = client or Client()
        self.cleanups.push_async_callback(client.close)
        options.update(reconnect_time_wait=0.001, connect_timeout=WAIT_S, error_cb=ignore)
        await client.connect(f"nats://127.0.0.1:{self.port}", **options)
        return client


@pytest.fixture
async def server() -> AsyncIterator[ScriptedServer]:
    script = ScriptedServer()
    listener = await asyncio.get_running_loop().create_server(lambda: script, "127.0.0.1", 0)
    async with listener, script.cleanups:
        script.port = listener.sockets[0].getsockname()[1]
        yield script


@pytest.fixture
def real_server(tmp_path: Path) -> Iterator[PlainServer]:
    running = PlainServer(tmp_path, "")
    yield running
    running.stop()


def hardened() -> HardenedClient:
    return HardenedClient(pytest.fail, lambda name, error: pytest.fail(f"{name}: {error!r}"))


async def test_a_malformed_message_ends_the_read_loop(real_server: PlainServer) -> None:
    client: Any = Client()
    await client.connect(f"nats://127.0.0.1:{await real_server.port()}")
    async with client:
        await client.subscribe(">")
        await client.flush()
        await client._send_command(b"PUB \xff 0\r\n\r\n")
        await client.publish("next")
        await until(client._reading_task.done)
        assert client.is_connected


async def test_a_subject_can_name_another_subscription(real_server: PlainServer) -> None:
    async with Client() as client:
        await client.connect(f"nats://127.0.0.1:{await real_server.port()}")
        await client.subscribe("public.*")
        private = await client.subscribe("private")
        await client.publish("public.a\x0b2")
        assert (await private.next_msg(WAIT_S)).subject == "public.a"


async def test_subscriptions_overtake_each_other(server: ScriptedServer) -> None:
    client = await server.connect()
    handled: list[bytes] = []

    async def handle(message: Msg) -> None:
        handled.append(message.data)

    for subject in "ab":
        await client.subscribe(subject, cb=handle)
    await client.flush()
    server.transport.write(b"MSG a 1 1\r\n1\r\nMSG b 2 1\r\n2\r\nMSG a 1 1\r\n3\r\n")
    await until(lambda: len(handled) == 3)
    assert handled == [b"1", b"3", b"2"]


async def test_a_busy_connection_counts_as_stale(server: ScriptedServer) -> None:
    client = await server.connect(ping_interval=0.01, allow_reconnect=False)
    server.answers = False
    server.transport.write(b"MSG a 1 999999\r\n")
    async with asyncio.timeout(WAIT_S):
        while not client.is_closed:
            server.transport.write(b"x")
            await asyncio.sleep(POLL_S)
    assert isinstance(client.last_error, errors.StaleConnectionError)


async def test_publish_only_fills_a_buffer(server: ScriptedServer) -> None:
    stock = await server.connect()
    await stock.publish("a")
    assert stock.pending_data_size

    ours = await server.connect(hardened())
    await ours.publish("a")
    assert not ours.unsent_bytes()


async def test_flush_is_not_a_barrier(server: ScriptedServer) -> None:
    for client, commands in (
        (Client(), b"PING\r\nPUB a  0\r\n\r\n"),
        (hardened(), b"PUB a  0\r\n\r\nPING\r\n"),
    ):
        await server.connect(client)
        await client.publish("a")
        await client.flush()
        await until(lambda: b"PUB" in server.received)
        assert server.received.endswith(commands)


async def test_an_outage_leaks_a_subscription(server: ScriptedServer) -> None:
    for client, leaks in ((Client(), True), (hardened(), False)):
        await server.connect(client, pending_size=UNSENT_BYTES)
        await client.force_reconnect()
        await (await client.subscribe("ended")).unsubscribe()
        await client.subscribe("kept")
        await client.publish("last")
        await until(lambda: b"PUB last" in server.received)
        assert (b"SUB ended" in server.received) == leaks
        assert server.received.index(b"SUB kept") < server.received.index(b"PUB last")
        assert b"UNSUB" not in server.received


async def test_close_does_not_end_a_flush(server: ScriptedServer) -> None:
    client = await server.connect()
    server.answers = False
    outcomes = await asyncio.gather(client.flush(NEVER_S), client.close(), return_exceptions=True)
    assert isinstance(outcomes[0], errors.FlushTimeoutError)


@pytest.mark.slow
async def test_unsent_bytes_block_the_reconnect(server: ScriptedServer) -> None:
    client = await server.connect(pending_size=0)
    silent = server.transport
    silent.pause_reading()
    await client.publish("a", bytes(32 * 2**20))
    await until(lambda: not client.pending_data_size)
    await client.force_reconnect()
    await asyncio.sleep(NEVER_S)
    assert server.transport is silent
    silent.abort()
    await until(lambda: client.is_connected)


async def test_an_error_ends_the_reconnects_silently(server: ScriptedServer) -> None:
    client = await server.connect()
    server.greeting = b'INFO {"connect_urls": 7}\r\n'
    await client.force_reconnect()
    with pytest.raises(TypeError):
        await client._reconnection_task
    assert not client.is_closed and client.last_error is None
    client._reconnection_task_future.cancel()


async def test_only_the_first_address_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: set[str] = set()

    async def two_addresses(host: str, port: int, **options: Any) -> list[tuple[Any, ...]]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{last}", port)) for last in (1, 2)]

    async def never_connect(_: socket.socket, address: tuple[str, int]) -> None:
        tried.add(address[0])
        await asyncio.Event().wait()

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "getaddrinfo", two_addresses)
    monkeypatch.setattr(loop, "sock_connect", never_connect)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(Client().connect("nats://broker.test", connect_timeout=60), 0.4)
    assert "127.0.0.2" not in tried


async def test_options_are_missing(server: ScriptedServer) -> None:
    options = inspect.signature(Client.connect).parameters
    assert not [name for name in options if "proxy" in name or "transport" in name]
    assert [name for name in options if "nkey" in name] == ["nkeys_seed", "nkeys_seed_str"]
    assert options["tls"].annotation == "Optional[ssl.SSLContext]"
    assert "max_msg_size=0" in inspect.getsource(WebSocketTransport)
    client = await server.connect()
    assert not [name for name in dir(client) if name[0] != "_" and "scripted" in repr(getattr(client, name))]


async def test_reply_subjects_are_predictable(server: ScriptedServer) -> None:
    """Whoever has seen two of them knows the next one, but for 16 random bits."""
    client = await server.connect()
    await asyncio.gather(*(client.request("a", timeout=0.001) for _ in range(3)), return_exceptions=True)
    await until(lambda: server.received.count(b"PUB a") == 3)
    tokens = [
        line.split()[2].rpartition(b".")[2] for line in server.received.splitlines() if line[:3] == b"PUB"
    ]
    first, second, third = (
        sum(DIGITS.index(digit) * 62**place for place, digit in enumerate(token[TOTAL_LENGTH - 1 :: -1]))
        for token in tokens
    )
    assert third - second == second - first <= 2 * MAX_INC
    assert {(token[:PREFIX_LENGTH], len(token)) for token in tokens} == {
        (tokens[0][:PREFIX_LENGTH], TOTAL_LENGTH + 4)
    }


async def test_a_jetstream_request_outlasts_its_connection(server: ScriptedServer) -> None:
    client = await server.connect()
    storing = asyncio.ensure_future(client.jetstream().publish("a", timeout=WAIT_S))
    await until(lambda: b"PUB a" in server.received)
    await client.force_reconnect()
    await until(lambda: client.is_connected)
    assert not storing.done()
    storing.cancel()


def test_the_jetstream_manager_lacks_what_the_store_needs() -> None:
    times = [f"2026-01-01T00:00:00.00000000{last}Z" for last in (1, 2)]
    first, second = (api.RawStreamMsg.from_response({"seq": 1, "time": time}) for time in times)
    assert first.time == second.time
    assert "direct" not in {field.name for field in fields(api.ConsumerConfig)}
    assert "no_erase" not in inspect.signature(JetStreamManager.delete_msg).parameters
    assert inspect.signature(JetStreamManager.purge_stream).return_annotation == "bool"


async def test_a_socket_that_is_closed_while_it_connects_does_not_stay_open(server: ScriptedServer) -> None:
    socket = _Socket(None)
    connecting = asyncio.create_task(socket.connect(urlparse(f"nats://127.0.0.1:{server.port}"), 1024, 60))
    await asyncio.sleep(0)
    socket.close()
    with pytest.raises(ConnectionError):
        await connecting
    await until(lambda: hasattr(server, "transport") and server.transport.is_closing())


async def test_a_transport_that_is_cancelled_while_it_drains_closes_its_socket(
    server: ScriptedServer,
) -> None:
    transport = NatsTransport(f"nats://127.0.0.1:{server.port}", name="test", inbox_prefix="_INBOX")
    await transport.connect()
    server.answers = False
    server.received = b""
    closing = asyncio.create_task(transport.close())
    await until(lambda: b"PING" in server.received)
    closing.cancel()
    await asyncio.wait([closing])
    assert not transport.connected
    await until(server.transport.is_closing)
