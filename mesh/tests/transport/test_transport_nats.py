"""What only the NATS transport has to stand: hostile bytes, ending logins, foreign servers."""

import asyncio
import base64
import binascii
import contextlib
import gc
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from mesh.tests.support.brokers import OPEN, WAIT_S, NatsBroker, arrived
from mesh.tests.support.plain_server import PlainServer, write_pair
from mesh.tests.support.waiting import until
from meshfold.core.errors import ConfigError, GrantDenied, TransportClosed
from meshfold.core.ports import Message
from meshfold_connectors.conformance.peers import ServerProcess
from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.node.startup import start_in_background
from meshfold_mesh.transport import Login, NatsTransport, TlsFiles
from meshfold_mesh.transport.broker import BrokerAccounts, EmbeddedServer, Permissions
from meshfold_mesh.transport.connection import NatsConnection
from meshfold_mesh.transport.nats import RENEW_AT


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[NatsBroker]:
    """A running server."""
    made = NatsBroker(tmp_path / "server")
    yield made
    made.stop()


async def test_reconnecting_goes_on_after_a_firewall_and_an_invalid_greeting(
    broker: NatsBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = broker.client("c")
    attempts = list[object]()
    real = asyncio.open_connection

    async def open_connection(
        *address: Any, **options: Any
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        attempts.append(address)
        if len(attempts) == 1:
            raise PermissionError
        reader, writer = await real(*address, **options)
        if len(attempts) == 2:
            await reader.readline()
            reader.feed_data(b'INFO {"connect_urls": 7}\r\n')
        return reader, writer

    await client.connect()
    monkeypatch.setattr(asyncio, "open_connection", open_connection)
    broker.restart()
    await until(lambda: len(attempts) > 2 and client.connected)
    await client.close()


async def test_no_message_of_a_peer_ends_the_reader(broker: NatsBroker) -> None:
    victim = broker.client("victim")
    hostile = broker.client("hostile")
    await victim.connect()
    await hostile.connect()
    queue: asyncio.Queue[Message] = asyncio.Queue()
    await victim.subscribe("t.>", queue.put_nowait)
    assert hostile._connection is not None
    raw: Any = hostile._connection.client._transport
    evils = (
        b"PUB t.\xff\xfe 1\r\nx\r\n",
        b"PUB t.x \xff\xfe 1\r\nx\r\n",
        b"HPUB t.x 1 2\r\nNx\r\n",
        b"HPUB t.x 8 9\r\nNATS/1.0x\r\n",
        b"HPUB t.x 16 17\r\nNATS/1.0 \xff\xfe\xfd\r\n\r\nx\r\n",
    )
    for number, evil in enumerate(evils):
        raw.write(evil)
        await raw.drain()
        await hostile.publish("t.good", str(number).encode())
        while (await arrived(queue)).data != str(number).encode():
            pass
    assert victim.counters()["malformed"] >= 3
    await victim.close()
    await hostile.close()


async def test_a_cancelled_barrier_does_not_end_the_reader(broker: NatsBroker) -> None:
    client = broker.client("one")
    queue = asyncio.Queue[Message]()
    await client.connect()
    await client.subscribe("t", queue.put_nowait)
    barrier = asyncio.create_task(client.barrier())
    await asyncio.sleep(0)
    assert barrier.cancel()
    await client.publish("t", b"after")
    assert (await arrived(queue)).data == b"after"
    await client.close()


async def test_messages_of_several_subscriptions_are_handled_in_the_order_of_the_connection(
    broker: NatsBroker,
) -> None:
    """A tally on one subject speaks of frames on another: they stand before it on the wire."""
    first = broker.client("one", OPEN)
    second = broker.client("two", OPEN)
    await first.connect()
    await second.connect()
    handled: list[bytes] = []
    found: asyncio.Queue[tuple[int, int]] = asyncio.Queue()

    def at_the_mark(message: Message) -> None:
        before = len(handled)
        if message.data:
            frames.behind(lambda: found.put_nowait((before, len(handled))))

    await second.subscribe("mark", at_the_mark)
    frames = await second.subscribe("frame", lambda message: handled.append(message.data))
    for round_ in range(1, 21):
        await first.publish("mark", b"")
        for _ in range(20):
            await first.publish("frame", b"x")
        await first.publish("mark", b"now")
        at_once, behind = await asyncio.wait_for(found.get(), 30)
        assert at_once == behind == 20 * round_
    await first.close()
    await second.close()


@pytest.mark.slow
async def test_a_login_that_ends_is_renewed_without_losing_or_doubling_a_message(
    broker: NatsBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Renew after half a second. A login that is really this short would expire while the machine is busy.
    assert 0 < RENEW_AT < 1
    monkeypatch.setattr("meshfold_mesh.transport.nats.RENEW_AT", 0.5 / 600)
    sender = broker.client("sender", life_s=600)
    reader = broker.client("reader", life_s=600)
    await sender.connect()
    await reader.connect()
    got: list[int] = []
    await reader.subscribe("t", lambda message: got.append(int(message.data)))
    number = 0
    deadline = asyncio.get_running_loop().time() + WAIT_S
    while number <= 1000 or min(client.counters().get("renewals", 0) for client in (sender, reader)) < 2:
        assert asyncio.get_running_loop().time() < deadline
        await sender.publish("t", str(number).encode())
        number += 1
        await asyncio.sleep(0)
    await sender.barrier()
    await sender.publish("t", str(number).encode())
    while not got or got[-1] != number:
        assert asyncio.get_running_loop().time() < deadline
        await asyncio.sleep(0)
    assert got == list(range(number + 1))
    await sender.close()
    await reader.close()


async def test_an_answer_under_way_during_a_renewal_arrives(broker: NatsBroker) -> None:
    asker = broker.client("asker")
    server = broker.client("server")
    await asker.connect()
    await server.connect()
    asked: asyncio.Queue[Message] = asyncio.Queue()
    await server.subscribe("ask", asked.put_nowait)
    answer = asyncio.create_task(asker.request("ask", b"?", timeout_s=WAIT_S))
    question = await arrived(asked)
    await asker.renew()
    await server.renew()
    await server.publish(question.reply, b"!")
    assert (await answer).data == b"!"
    await asker.close()
    await server.close()


async def test_a_client_whose_connection_the_server_ended_comes_back(broker: NatsBroker) -> None:
    client = broker.client("back")
    await client.connect()
    queue: asyncio.Queue[Message] = asyncio.Queue()
    await client.subscribe("t", queue.put_nowait)
    back = asyncio.Event()
    client.on_event(lambda event: back.set() if event.detail == "login renewed" else None)
    assert client._connection is not None
    # The server closes the client for good on a protocol violation, as on an expired login.
    raw: Any = client._connection.client._transport
    raw.write(b"NONSENSE\r\n")
    await raw.drain()
    await asyncio.wait_for(back.wait(), WAIT_S)
    await client.publish("t", b"again")
    assert (await arrived(queue)).data == b"again"
    await client.close()


async def test_a_renewed_login_with_wider_permissions_is_in_force_at_once(broker: NatsBroker) -> None:
    key = Ed25519PrivateKey.generate()
    permissions = {"now": Permissions(pub=("a",), sub=("a", "_MF.w.>"))}

    def mint() -> str:
        from meshfold_mesh.transport.broker import mint_user

        return mint_user(
            broker.account,
            key.public_key().public_bytes_raw(),
            name="w",
            permissions=permissions["now"],
            expires_s=4_000_000_000,
        )

    client = NatsTransport(
        broker.server.url, name="w", login=Login(jwt=mint, sign=key.sign), inbox_prefix="_MF.w"
    )
    await client.connect()
    queue: asyncio.Queue[Message] = asyncio.Queue()
    lost: list[str] = []
    client.on_event(lambda event: lost.append(event.detail) if event.kind == "permission" else None)
    await client.subscribe("a", queue.put_nowait)
    permissions["now"] = OPEN
    await client.renew()
    await client.subscribe("b", queue.put_nowait)
    await client.publish("b", b"wide")
    assert (await arrived(queue)).data == b"wide"
    permissions["now"] = Permissions(pub=("b",), sub=("b", "_MF.w.>"))
    await client.renew()
    assert any("lost its subscription" in detail and '"a"' in detail for detail in lost)
    await client.close()


@pytest.mark.parametrize(
    "url",
    [
        "http://127.0.0.1:1",
        "127.0.0.1:4222",
        "nats://",
        "nats://h:0",
        "nats://h:99999",
        "nats://h:x",
        "",
        "nats:///",
    ],
)
def test_what_is_no_nats_url_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match="not a NATS URL"):
        NatsTransport(url, name="n", inbox_prefix="_MF.n")


async def test_credentials_in_a_url_and_a_dead_server_are_refused() -> None:
    with pytest.raises(ConfigError, match="credentials"):
        NatsTransport("nats://user:secret@127.0.0.1:1", name="n", inbox_prefix="_MF.n")
    with pytest.raises(TransportClosed, match=r"127\.0\.0\.1:1"):
        await NatsTransport("nats://127.0.0.1:1", name="n", inbox_prefix="_MF.n").connect()


async def test_the_second_of_two_servers_is_taken_when_the_first_is_dead(broker: NatsBroker) -> None:
    client = NatsTransport(
        f"nats://127.0.0.1:1,{broker.server.url}", name="n", login=broker.login("n"), inbox_prefix="_MF.n"
    )
    await client.connect()
    await client.barrier()
    await client.close()


async def talker(words: bytes) -> tuple[asyncio.Server, str]:
    """A server that says `words` to whoever connects."""

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(words)
        await writer.drain()
        await reader.read(100)
        writer.close()

    server = await asyncio.start_server(talk, "127.0.0.1", 0)
    return server, f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_a_server_that_is_not_nats_is_named_so() -> None:
    server, url = await talker(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    with pytest.raises(ConfigError, match="not a NATS server"):
        await NatsTransport(url, name="n", inbox_prefix="_MF.n").connect()
    server.close()


@pytest.mark.parametrize("words", [b"", b'INFO {"vers'])
async def test_a_connection_that_ends_before_the_greeting_is_an_outage(words: bytes) -> None:
    """A load balancer without a server behind it does this."""

    def hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(words)
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(TransportClosed, match="cannot connect"):
            await NatsTransport(url, name="n", inbox_prefix="_MF.n").connect()


async def test_a_member_starts_offline_behind_a_captive_portal() -> None:
    server, url = await talker(b"HTTP/1.1 302 Found\r\n\r\n")
    with pytest.raises(ConfigError) as portal:
        await NatsTransport(url, name="n", inbox_prefix="_MF.n").connect()
    server.close()
    errors = [portal.value]
    connected = asyncio.Event()

    async def connect() -> None:
        if errors:
            raise errors.pop()
        connected.set()

    scope = Scope("node")
    await start_in_background("n", scope, [connect])
    await connected.wait()
    await scope.close()


@pytest.mark.parametrize("version", ["2.9.0", "2.13.4", "2.14.6", "2.12.12", "1.0"])
async def test_a_server_with_known_holes_is_refused(version: str) -> None:
    words = b'INFO {"version":"%s","max_payload":1048576}\r\nPONG\r\n' % version.encode()
    server, url = await talker(words)
    with pytest.raises(ConfigError, match="too old"):
        await NatsTransport(url, name="n", inbox_prefix="_MF.n").connect()
    server.close()


@pytest.mark.parametrize("words", [b"", b'INFO {"version":"2.15.1","max_payload":1048576}\r\n'])
async def test_a_connect_that_is_cancelled_leaves_no_socket_open(words: bytes) -> None:
    accepted = asyncio.Event()
    ended = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(words)
        if words:
            await reader.readline()  # its CONNECT, which is never answered
        accepted.set()
        while await reader.read(4096):
            pass
        ended.set()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        client = NatsTransport(f"nats://127.0.0.1:{port}", name="n", inbox_prefix="_MF.n")
        connecting = asyncio.ensure_future(client.connect())
        await asyncio.wait_for(accepted.wait(), 60)
        connecting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await connecting
        await asyncio.wait_for(ended.wait(), 60)


async def test_a_refused_login_says_so(broker: NatsBroker) -> None:
    stranger = Ed25519PrivateKey.generate()
    other = broker.login("other")
    login = Login(jwt=other.jwt, sign=stranger.sign)
    with pytest.raises(TransportClosed, match="refuses the login of stranger"):
        await NatsTransport(broker.server.url, name="stranger", login=login, inbox_prefix="_MF.s").connect()


def test_a_port_in_use_is_one_line(broker: NatsBroker, tmp_path: Path) -> None:
    key = Ed25519PrivateKey.generate().private_bytes_raw()
    with pytest.raises(ConfigError, match=f"port {broker.server.port} is in use"):
        EmbeddedServer.start(tmp_path / "other", BrokerAccounts.mint(key, key), port=broker.server.port)


def test_a_folder_with_quotes_and_spaces_in_its_name_serves(tmp_path: Path) -> None:
    key = Ed25519PrivateKey.generate().private_bytes_raw()
    server = EmbeddedServer.start(tmp_path / 'a "b" c\\d', BrokerAccounts.mint(key, key))
    assert server.alive
    server.stop()


def test_a_folder_others_can_read_is_closed_to_them(tmp_path: Path) -> None:
    folder = tmp_path / "open"
    folder.mkdir(mode=0o755)
    (folder / "server.conf").write_text("")
    (folder / "server.conf").chmod(0o644)
    key = Ed25519PrivateKey.generate().private_bytes_raw()
    server = EmbeddedServer.start(folder, BrokerAccounts.mint(key, key))
    assert folder.stat().st_mode & 0o077 == 0
    assert (folder / "server.conf").stat().st_mode & 0o077 == 0
    server.stop()


async def test_tls_with_a_private_authority_connects_and_a_stranger_is_refused(tmp_path: Path) -> None:
    authority = write_pair(tmp_path, "authority")
    write_pair(tmp_path, "server", authority)
    write_pair(tmp_path, "stranger")
    files = f'tls {{ cert_file: "{tmp_path}/server.pem", key_file: "{tmp_path}/server.key" }}\n'
    server = PlainServer(tmp_path / "tls", files)
    try:
        url = f"tls://127.0.0.1:{await server.port()}"
        good = NatsTransport(
            url, name="n", login=Login(tls=TlsFiles(tmp_path / "authority.pem")), inbox_prefix="_MF.n"
        )
        await good.connect()
        assert good.server["tls_required"]
        await good.close()
        for context in (TlsFiles(tmp_path / "stranger.pem"), TlsFiles()):
            with pytest.raises(ConfigError, match="no fallback to plaintext"):
                await NatsTransport(url, name="n", login=Login(tls=context), inbox_prefix="_MF.n").connect()
    finally:
        server.stop()


async def test_a_reconnect_presents_the_certificate_that_is_on_the_disk_now(tmp_path: Path) -> None:
    old, new = (write_pair(tmp_path, name) for name in ("old", "new"))
    write_pair(tmp_path, "server", old)
    write_pair(tmp_path, "client", old)
    pair = f'cert_file: "{tmp_path}/server.pem", key_file: "{tmp_path}/server.key", verify: true'
    files = TlsFiles(tmp_path / "old.pem", tmp_path / "client.pem", tmp_path / "client.key")
    server = PlainServer(tmp_path / "first", f'tls {{ {pair}, ca_file: "{tmp_path}/old.pem" }}\n')
    try:
        port = await server.port()
        client = NatsTransport(
            f"tls://127.0.0.1:{port}", name="n", login=Login(tls=files), inbox_prefix="_MF.n"
        )
        await client.connect()
        try:
            first = files.context()
            (tmp_path / "client.key").write_text("half written")
            assert files.context() is first
            write_pair(tmp_path, "client", new)
            server.stop()
            settings = f'tls {{ {pair}, ca_file: "{tmp_path}/new.pem" }}\n'
            server = PlainServer(tmp_path / "second", settings, port)
            await until(lambda: client.counters().get("reconnects"))
        finally:
            await client.close()
    finally:
        server.stop()


async def test_tls_asked_of_a_plaintext_server_sends_no_login(tmp_path: Path) -> None:
    server = PlainServer(tmp_path / "plain", "authorization { user: u, password: p }\n")
    try:
        login = Login(user="u", password="p", tls=TlsFiles())
        with pytest.raises(ConfigError, match="no TLS"):
            await NatsTransport(
                f"tls://127.0.0.1:{await server.port()}", name="n", login=login, inbox_prefix="_MF.n"
            ).connect()
    finally:
        server.stop()


def seed_text(key: Ed25519PrivateKey) -> tuple[str, str]:
    """(seed, public key) of a user as nkeys text."""
    raw = bytes([18 << 3 | (20 << 3) >> 5, 0]) + key.private_bytes_raw()
    raw += binascii.crc_hqx(raw, 0).to_bytes(2, "little")
    public = bytes([20 << 3]) + key.public_key().public_bytes_raw()
    public += binascii.crc_hqx(public, 0).to_bytes(2, "little")
    return tuple(base64.b32encode(part).decode().rstrip("=") for part in (raw, public))  # type: ignore[return-value]


async def test_user_and_password_token_and_nkey_log_in(tmp_path: Path) -> None:
    seed, public = seed_text(Ed25519PrivateKey.generate())
    (tmp_path / "user.nk").write_text(seed + "\n")
    cases = (
        ("authorization { user: u, password: p }\n", Login(user="u", password="p")),
        ("authorization { token: t }\n", Login(token="t")),
        (f"authorization {{ users: [ {{ nkey: {public} }} ] }}\n", Login.nkey_seed(tmp_path / "user.nk")),
    )
    for number, (config, login) in enumerate(cases):
        server = PlainServer(tmp_path / str(number), config)
        try:
            url = f"nats://127.0.0.1:{await server.port()}"
            client = NatsTransport(url, name="n", login=login, inbox_prefix="_MF.n")
            await client.connect()
            await client.barrier()
            await client.close()
            with pytest.raises(TransportClosed, match="refuses the login"):
                await NatsTransport(url, name="n", inbox_prefix="_MF.n").connect()
        finally:
            server.stop()


async def test_a_creds_file_logs_in_and_what_is_none_is_refused(broker: NatsBroker, tmp_path: Path) -> None:
    from meshfold_mesh.transport.broker import mint_user

    key = Ed25519PrivateKey.generate()
    jwt = mint_user(
        broker.account,
        key.public_key().public_bytes_raw(),
        name="c",
        permissions=OPEN,
        expires_s=4_000_000_000,
    )
    creds = tmp_path / "user.creds"
    seed = seed_text(key)[0]
    creds.write_text(
        f"-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\nkeep it secret\n\n"
        f"-----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    )
    login = Login.creds(creds)
    assert seed not in repr(login) and jwt not in repr(login)
    client = NatsTransport(broker.server.url, name="c", login=login, inbox_prefix="_MF.c")
    await client.connect()
    await client.close()
    for text in (
        "",
        "hello",
        creds.read_text().replace(seed, seed[:9] + ("A" if seed[9] != "A" else "B") + seed[10:]),
    ):
        creds.write_text(text)
        with pytest.raises(ConfigError):
            Login.creds(creds)
    with pytest.raises(ConfigError, match="cannot read"):
        Login.creds(tmp_path / "nothing")


@pytest.mark.parametrize(
    ("changes", "because"),
    [({"ended_days": 1}, "expired"), ({"address": "127.0.0.2"}, "mismatch")],
    ids=["expired", "wrong host"],
)
async def test_a_certificate_that_ended_or_names_another_host_is_refused(
    tmp_path: Path, changes: dict[str, Any], because: str
) -> None:
    authority = write_pair(tmp_path, "authority")
    write_pair(tmp_path, "server", authority, **changes)
    files = f'tls {{ cert_file: "{tmp_path}/server.pem", key_file: "{tmp_path}/server.key" }}\n'
    server = PlainServer(tmp_path / "tls", files)
    try:
        transport = NatsTransport(
            f"tls://127.0.0.1:{await server.port()}",
            name="n",
            login=Login(tls=TlsFiles(tmp_path / "authority.pem")),
            inbox_prefix="_MF.n",
        )
        with pytest.raises(ConfigError, match=because) as caught:
            await transport.connect()
        assert "no fallback to plaintext" in str(caught.value)
        assert not transport.connected
    finally:
        server.stop()


class Way:
    """A TCP way to a server, which can fall silent without closing anything."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._open = asyncio.Event()
        self._open.set()
        self._jobs: list[asyncio.Task[None]] = []
        self._writers: list[asyncio.StreamWriter] = []
        self.passed = 0

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for job in self._jobs:
            job.cancel()
        await asyncio.gather(*self._jobs, return_exceptions=True)
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*(one.wait_closed() for one in self._writers), return_exceptions=True)

    @property
    def url(self) -> str:
        """Where it begins."""
        return f"nats://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def fall_silent(self) -> None:
        """Take and bring nothing more; no connection ends."""
        self._open.clear()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers += [writer, far_writer]
        for source, sink in ((reader, far_writer), (far_reader, writer)):
            self._jobs.append(asyncio.ensure_future(self._carry(source, sink)))

    async def _carry(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(65_536):
                await self._open.wait()
                self.passed += len(data)
                sink.write(data)
                await sink.drain()
        sink.close()


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 100_000])
async def test_a_server_that_falls_silent_is_left_for_the_other_also_with_unsent_bytes(
    broker: NatsBroker, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr("meshfold_mesh.transport.connection.PING_S", 1)
    async with Way(broker.server.port) as one, Way(broker.server.port) as two:
        client = NatsTransport(
            f"{one.url},{two.url}", name="n", login=broker.login("n"), inbox_prefix="_MF.n"
        )
        await client.connect()
        reader = broker.client("reader")
        await reader.connect()
        queue: asyncio.Queue[Message] = asyncio.Queue()
        await reader.subscribe("t.x", queue.put_nowait)
        back = asyncio.Event()
        client.on_event(lambda event: back.set() if event.kind == "connected" else None)
        (one if one.passed else two).fall_silent()
        # Large messages fill the socket and the client's buffer:
        # whoever publishes waits then, but the pings go on.
        publishing = asyncio.ensure_future(publish_for_ever(client, bytes(size)))
        await asyncio.wait_for(back.wait(), WAIT_S)
        await arrived(queue)
        publishing.cancel()
        await client.close()
        await reader.close()


async def publish_for_ever(client: NatsTransport, data: bytes) -> None:
    """Publish as fast as the client takes it."""
    while True:
        await client.publish("t.x", data)
        await asyncio.sleep(0)


async def test_a_silent_server_does_not_hold_up_closing(broker: NatsBroker) -> None:
    async with Way(broker.server.port) as way:
        client = NatsTransport(way.url, name="n", login=broker.login("n"), inbox_prefix="_MF.n")
        await client.connect()
        way.fall_silent()
        publishing = asyncio.ensure_future(publish_for_ever(client, bytes(500_000)))
        await asyncio.sleep(0)
        await asyncio.wait_for(client.close(drain=False), WAIT_S)
        publishing.cancel()


async def test_every_address_of_a_host_name_is_tried(
    broker: NatsBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first takes no connection: its queue is full, so the system drops what comes."""
    loop = asyncio.get_running_loop()
    real = loop.getaddrinfo
    with socket.socket() as full:
        full.bind(("127.0.0.2", broker.server.port))
        full.listen(0)
        waiting = [socket.socket() for _ in range(4)]
        for one in waiting:
            one.setblocking(False)
            one.connect_ex(full.getsockname())

        async def two_addresses(host: Any, port: Any, **options: Any) -> Any:
            if host != "broker.test":
                return await real(host, port, **options)
            addresses = "127.0.0.2", "127.0.0.1"
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (one, port)) for one in addresses]

        monkeypatch.setattr(loop, "getaddrinfo", two_addresses)
        url = f"nats://broker.test:{broker.server.port}"
        client = NatsTransport(url, name="n", login=broker.login("n"), inbox_prefix="_MF.n")
        await client.connect()
        await client.close()
        for one in waiting:
            one.close()


async def test_a_connect_that_is_cancelled_at_any_moment_leaves_no_socket_open(broker: NatsBroker) -> None:
    """A socket that the garbage collector has to close gives a warning, which fails the test."""
    for turns in range(30):
        client = broker.client("n")
        connecting = asyncio.ensure_future(client.connect())
        for _ in range(turns):
            await asyncio.sleep(0)
        connecting.cancel()
        await asyncio.wait([connecting])
        await client.close()
    gc.collect()


async def test_many_subscriptions_take_few_round_trips_and_a_refused_one_is_told_apart(
    broker: NatsBroker,
) -> None:
    client = broker.client("n", Permissions(pub=(">",), sub=("_MF.n.>", "t.*")))
    await client.connect()
    subjects = [f"{'refused' if number % 2 else 't'}.{number}" for number in range(600)]
    made = await asyncio.gather(
        *(client.subscribe(subject, lambda message: None) for subject in subjects),
        return_exceptions=True,
    )
    assert [isinstance(one, GrantDenied) for one in made] == [bool(n % 2) for n in range(600)]
    await client.close()


@pytest.mark.slow
async def test_clients_leave_a_server_that_announces_its_shutdown_and_lose_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("SUBSCRIPTION_SPREADS_S", "MESSAGE_SPREADS_S"):
        monkeypatch.setattr(f"meshfold_mesh.transport.nats.{name}", 1.0)
    config = 'server_name: {}\ncluster {{ name: c, listen: "127.0.0.1:-1", routes: [{}] }}\n'
    async with contextlib.AsyncExitStack() as stack:
        one = PlainServer(tmp_path / "one", config.format("one", ""))
        stack.callback(one.stop)
        stack.callback(one.process.kill)
        two = PlainServer(
            tmp_path / "two", config.format("two", f'"nats://127.0.0.1:{await one.port("cluster")}"')
        )
        stack.callback(two.stop)
        urls = [f"nats://127.0.0.1:{await server.port()}" for server in (one, two)]
        moves, stays = (NatsTransport(url, name="n", inbox_prefix="_MF.n") for url in urls)
        got: dict[str, list[int]] = {"in": [], "out": []}
        for client, subject in ((moves, "in"), (stays, "out")):
            await client.connect()
            stack.push_async_callback(client.close)
            await client.subscribe(subject, lambda message: got[message.subject].append(int(message.data)))
        moves._urls = tuple(urls)
        number = 0

        def sent() -> bool:
            nonlocal number
            number += 1
            stays.send("in", b"%d" % number)
            moves.send("out", b"%d" % number)
            return True

        await until(lambda: sent() and all(got.values()))
        one.process.send_signal(signal.SIGUSR2)
        await until(lambda: sent() and moves.server["server_name"] == "two")
        await until(lambda: all(numbers[-1] == number for numbers in got.values()))
        assert all(numbers == list(range(numbers[0], number + 1)) for numbers in got.values())
        assert "disconnected" not in moves.counters()


@pytest.mark.slow
async def test_a_client_returns_to_the_server_of_its_machine_only_when_that_has_joined_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = 'server_name: {}\ncluster {{ name: c, listen: "127.0.0.1:-1", routes: [{}] }}\n'
    probes = list[bool]()
    reaches = NatsConnection.reaches
    own_port = ServerProcess.free_port()

    async def recorded(probe: NatsConnection, other: NatsConnection, timeout_s: float) -> bool:
        probes.append(await reaches(probe, other, timeout_s))
        return probes[-1]

    monkeypatch.setattr(NatsConnection, "reaches", recorded)
    monkeypatch.setattr("meshfold_mesh.transport.nats.RETURN_S", 0.05)
    for module in ("nats", "connection", "server_order"):
        monkeypatch.setattr(f"meshfold_mesh.transport.{module}.is_local", lambda url: f":{own_port}" in url)
    async with contextlib.AsyncExitStack() as stack:
        far = PlainServer(tmp_path / "far", config.format("far", ""))
        stack.callback(far.stop)
        urls = f"nats://127.0.0.1:{await far.port()},nats://127.0.0.1:{own_port}"
        client = NatsTransport(urls, name="n", inbox_prefix="_MF.n")
        await client.connect()
        stack.push_async_callback(client.close)

        with contextlib.ExitStack() as while_alone:
            while_alone.callback(PlainServer(tmp_path / "alone", config.format("alone", ""), own_port).stop)
            await until(lambda: probes)
        assert client.server["server_name"] == "far" and not any(probes)

        route = f'"nats://127.0.0.1:{await far.port("cluster")}"'
        stack.callback(PlainServer(tmp_path / "own", config.format("own", route), own_port).stop)
        await until(lambda: client.server["server_name"] == "own")
        assert "disconnected" not in client.counters()
