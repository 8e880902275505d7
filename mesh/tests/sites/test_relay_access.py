"""The ways to a relay: WebSocket, an HTTP proxy, logins and a private CA. The relays are real servers."""

import asyncio
import base64
import binascii
import contextlib
import os
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from mesh.tests.support.plain_server import PlainServer, write_pair
from mesh.tests.support.storing import eventually
from meshfold.core.errors import ConfigError
from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.sites.connection import relay_connection
from meshfold_mesh.sites.connection.relay_access import RelayAccess, check_relay
from meshfold_mesh.sites.connection.relay_connection import RelayConnection
from meshfold_mesh.transport.broker.jwt import key_text
from meshfold_security.tunnel import Card

pytestmark = pytest.mark.slow

CENTRE = Card(bytes(32), bytes(16), bytes(32), bytes(32), b"c" * 32)
EDGE = CENTRE._replace(tunnel_pub=b"e" * 32)
PROXY_LOGIN = b"Proxy-Authorization: Basic " + base64.b64encode(b"plant:se@cret")


class Proxy:
    """An HTTP proxy that wants a login. It passes on CONNECT, and requests with a whole URL."""

    def __init__(self) -> None:
        self.url = ""
        self.connections = 0
        #: the connections up to this number pass nothing any more, and stay open
        self.silenced = 0
        self.writers: list[asyncio.StreamWriter] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        head = await reader.readuntil(b"\r\n\r\n")
        if PROXY_LOGIN not in head:
            writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n")
            return
        method, target, rest = head.split(b" ", 2)
        port = int(target.rstrip(b"/").rpartition(b":")[2])
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        self.writers.append(far_writer)
        self.connections += 1
        if method == b"CONNECT":
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        else:
            far_writer.write(b"GET / " + rest)
        number = self.connections
        await asyncio.gather(self._pass(reader, far_writer, number), self._pass(far_reader, writer, number))

    async def _pass(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, number: int) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(65_536):
                if number > self.silenced:
                    sink.write(data)
        sink.close()


@contextlib.asynccontextmanager
async def running_proxy() -> AsyncGenerator[Proxy]:
    proxy = Proxy()
    async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0) as server:
        proxy.url = f"http://plant:se%40cret@127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield proxy
        finally:
            for writer in proxy.writers:
                writer.transport.abort()


class Side:
    """A relay connection with one link."""

    def __init__(self, scope: Scope, url: str, variables: dict[str, str], *, joins: bool) -> None:
        access = RelayAccess.from_environment(
            {f"MESHFOLD_RELAY_{name}": text for name, text in variables.items()}
        )
        self.problem = ""
        self.messages: list[bytes] = []
        self.relay = RelayConnection(scope, CENTRE, joiner=EDGE if joins else None, on_problem=self._note)
        self.name = self.relay.attach(scope, EDGE, self.messages.append, lambda: None)
        scope.spawn("connecting", self.relay.run(url, access, lambda: self._note("")))

    def _note(self, problem: str) -> None:
        self.problem = problem


async def exchange(edge: Side, centre: Side) -> None:
    await eventually(lambda: edge.relay.online and centre.relay.online)
    messages = [os.urandom(size) for size in (1, 60_000, 300)]
    for sender, receiver in ((edge, centre), (centre, edge)):
        receiver.messages.clear()
        for message in messages:
            sender.relay.send(sender.name, message)
        await eventually(lambda: receiver.messages == messages)  # noqa: B023 - it is called at once


@contextlib.asynccontextmanager
async def relay_at(folder: Path, scheme: str, more: str = "") -> AsyncGenerator[str]:
    write_pair(folder, "server", write_pair(folder, "authority"))
    tls = f'tls {{ cert_file: "{folder}/server.pem", key_file: "{folder}/server.key" }}\n'
    config = {
        "nats": "",
        "tls": tls,
        "ws": 'websocket { listen: "127.0.0.1:-1", no_tls: true }\n',
        "wss": f'websocket {{ listen: "127.0.0.1:-1"\n{tls} }}\n',
    }
    server = PlainServer(folder / "server", config[scheme] + more)
    try:
        yield f"{scheme}://127.0.0.1:{await server.port('websocket' if scheme.startswith('ws') else 'nats')}"
    finally:
        server.stop()


@pytest.mark.parametrize("scheme", ["nats", "tls", "ws", "wss"])
async def test_an_end_reaches_its_relay_through_a_proxy_with_a_password_and_a_private_ca(
    tmp_path: Path, scheme: str
) -> None:
    (tmp_path / "password").write_text("open sesame\n")
    variables = {"USER": "edge", "PASSWORD_FILE": str(tmp_path / "password")}
    if scheme in ("tls", "wss"):
        variables["CA"] = str(tmp_path / "authority.pem")
    users = 'authorization { user: edge, password: "open sesame" }\n'
    async with relay_at(tmp_path, scheme, users) as url, running_proxy() as proxy, Scope("test") as scope:
        edge = Side(scope, url, variables | {"PROXY": proxy.url}, joins=True)
        centre = Side(scope, url, variables, joins=False)
        await exchange(edge, centre)
        assert proxy.connections == 1
        for writer in proxy.writers:
            writer.transport.abort()
        await eventually(lambda: proxy.connections == 2)
        await exchange(edge, centre)


@pytest.mark.parametrize("scheme", ["tls", "wss"])
async def test_an_end_says_why_it_cannot_reach_its_relay(tmp_path: Path, scheme: str) -> None:
    ca = {"CA": str(tmp_path / "authority.pem")}
    async with (
        relay_at(tmp_path, scheme, "authorization { token: right }\n") as url,
        running_proxy() as proxy,
        Scope("test") as scope,
    ):
        faults = {
            "MESHFOLD_RELAY_CA": {"TOKEN": "right"},
            "refuses the login": ca | {"TOKEN": "wrong"},
            "the proxy answers": ca | {"TOKEN": "right", "PROXY": proxy.url.replace("plant", "guest")},
        }
        sides = {text: Side(scope, url, variables, joins=True) for text, variables in faults.items()}
        await eventually(lambda: all(side.problem for side in sides.values()))
        for text, side in sides.items():
            assert text in side.problem and "cret" not in side.problem
        right = ca | {"TOKEN": "right"}
        await exchange(Side(scope, url, right, joins=True), Side(scope, url, right, joins=False))


async def test_an_end_logs_in_with_an_nkey(tmp_path: Path) -> None:
    key = Ed25519PrivateKey.generate()
    raw = bytes([18 << 3 | 5, 0]) + key.private_bytes_raw()
    checksum = binascii.crc_hqx(raw, 0).to_bytes(2, "little")
    (tmp_path / "seed").write_bytes(base64.b32encode(raw + checksum).rstrip(b"="))
    users = (
        f"authorization {{ users: [{{ nkey: {key_text('user', key.public_key().public_bytes_raw())} }}] }}\n"
    )
    variables = {"NKEY": str(tmp_path / "seed")}
    async with relay_at(tmp_path, "nats", users) as url, Scope("test") as scope:
        await exchange(Side(scope, url, variables, joins=True), Side(scope, url, variables, joins=False))


@pytest.mark.parametrize("scheme", ["nats", "ws"])
async def test_a_connection_that_has_gone_silent_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    monkeypatch.setattr(relay_connection, "QUIET_S", 0.2)
    async with relay_at(tmp_path, scheme) as url, running_proxy() as proxy, Scope("test") as scope:
        edge = Side(scope, url, {"PROXY": proxy.url}, joins=True)
        centre = Side(scope, url, {}, joins=False)
        await exchange(edge, centre)
        monkeypatch.setattr(relay_connection, "ANSWER_S", 0.2)
        proxy.silenced = 1
        edge.relay.send(edge.name, b"into the void")
        await eventually(lambda: proxy.connections > 1)
        monkeypatch.undo()
        await exchange(edge, centre)


@pytest.mark.parametrize(
    "variables",
    [
        {"USER": "edge"},
        {"TOKEN": "a", "CREDS": "b"},
        {"PROXY": "socks5://me:secret@host:1080"},
        {"CA": "none"},
    ],
)
def test_settings_that_cannot_work_are_refused(variables: dict[str, str]) -> None:
    with pytest.raises(ConfigError) as refusal:
        RelayAccess.from_environment({f"MESHFOLD_RELAY_{name}": text for name, text in variables.items()})
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize("text", ["http://host", "wss://me:secret@host", "ws://host,nats://host"])
def test_urls_that_cannot_work_are_refused(text: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        check_relay(text)
    assert "secret" not in str(refusal.value)
