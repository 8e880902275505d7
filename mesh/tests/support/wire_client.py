"""A client that speaks the NATS protocol by hand, so that a test sees exactly what a broker sends."""

import asyncio
import base64
import contextlib
import json
import os
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from mesh.tests.support.brokers import LIFE_S, OPEN, WAIT_S, AnyBroker, public_key
from meshfold_mesh.transport.broker import mint_user

__all__ = ("CLOSED", "Delivery", "WireClient", "WireClients", "error")

#: What is read at the end of a connection.
CLOSED = "closed"


def error(text: str) -> str:
    """The line with which a broker reports an error."""
    return f"-ERR '{text}'"


@dataclass(frozen=True)
class Delivery:
    """A message from the broker."""

    subject: str
    sid: str
    data: bytes = b""
    reply: str = ""
    headers: bytes = b""


class WireClient:
    """One connection, after the greeting."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, info: Any) -> None:
        self._reader = reader
        self.writer = writer
        self.info = info
        #: deliveries that arrived while `ask` waited
        self._early: list[Delivery | str] = []

    def send(self, *lines: str) -> None:
        """Write commands."""
        self.writer.write("".join(f"{line}\r\n" for line in lines).encode())

    def log_in(self, jwt: str, key: bytes, **options: object) -> None:
        """Write a CONNECT with the signed nonce."""
        signature = Ed25519PrivateKey.from_private_bytes(key).sign(self.info.get("nonce", "").encode())
        login = {"jwt": jwt, "sig": base64.urlsafe_b64encode(signature).decode().rstrip("=")}
        self.send(f"CONNECT {json.dumps({'verbose': False, 'headers': True, **login, **options})}")

    def publish(self, subject: str, data: bytes = b"", reply: str = "", headers: bytes = b"") -> None:
        """Write a message. `headers` is the whole block."""
        sizes = f"{len(headers)} {len(headers) + len(data)}" if headers else len(data)
        self.send(f"{'HPUB' if headers else 'PUB'} {subject} {reply} {sizes}")
        self.writer.write(headers + data + b"\r\n")

    async def read(self, *, answer_pings: bool = True) -> Delivery | str:
        """Return the next message or line, or `CLOSED`."""
        if self._early:
            return self._early.pop(0)
        return await self._read(answer_pings)

    async def _read(self, answer_pings: bool) -> Delivery | str:
        try:
            async with asyncio.timeout(WAIT_S):
                line = await self._line(answer_pings)
                verb, *words = line.split()
                if verb not in ("MSG", "HMSG"):
                    return line
                body = (await self._reader.readexactly(int(words.pop()) + 2))[:-2]
        except asyncio.IncompleteReadError, ConnectionError:
            return CLOSED
        headers_size = int(words.pop()) if verb == "HMSG" else 0
        return Delivery(words[0], words[1], body[headers_size:], "".join(words[2:]), body[:headers_size])

    async def _line(self, answer_pings: bool) -> str:
        while True:
            line = (await self._reader.readuntil(b"\r\n")).decode().strip()
            if line == "PING" and answer_pings:
                self.send("PONG")
            elif not line.startswith("INFO"):
                return line

    async def delivery(self) -> Delivery:
        """Return the next message."""
        received = await self.read()
        assert isinstance(received, Delivery), received
        return received

    async def until(self, last: str) -> list[Delivery | str]:
        """Return what arrives before this line. The end of the connection ends the list, too."""
        received: list[Delivery | str] = []
        while CLOSED not in received[-1:] and (item := await self.read()) != last:
            received.append(item)
        return received

    async def flush(self) -> list[Delivery | str]:
        """Return what arrives until the broker has run all commands."""
        self.send("PING")
        return await self.until("PONG")

    async def ask(self, subject: str, body: object = b"", headers: bytes = b"") -> Any:
        """Send a request, and return the JSON of its answer. A body that is not bytes is sent as JSON."""
        inbox = f"answer.{os.urandom(8).hex()}"
        self.send(f"SUB {inbox} {inbox}")
        self.publish(subject, body if isinstance(body, bytes) else json.dumps(body).encode(), inbox, headers)
        while isinstance(received := await self._read(True), Delivery) and received.sid != inbox:
            self._early.append(received)
        assert isinstance(received, Delivery), received
        self.send(f"UNSUB {inbox}")
        return json.loads(received.data)


class WireClients:
    """Connects clients to a broker."""

    def __init__(self, broker: AnyBroker, port: int) -> None:
        self._broker = broker
        self._port = port
        self._writers: list[asyncio.StreamWriter] = []

    @classmethod
    @contextlib.asynccontextmanager
    async def of(cls, broker: AnyBroker, port: int = 0) -> AsyncIterator[WireClients]:
        """Close all connections at the end. `port` is that of another server with the same accounts."""
        clients = cls(broker, port or broker.port)
        try:
            yield clients
        finally:
            for writer in clients._writers:
                writer.transport.abort()
            await asyncio.sleep(0)

    async def greeted(self) -> WireClient:
        """Return a client that has not logged in."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=2**20)
        self._writers.append(writer)
        greeting = await asyncio.wait_for(reader.readline(), WAIT_S)
        return WireClient(reader, writer, json.loads(greeting.removeprefix(b"INFO ")))

    def jwt(self, key: bytes, signer: bytes = b"", **claims: Any) -> str:
        """Return a login for a key. By default the account signs it, and it may do everything."""
        claims = {"name": "test", "permissions": OPEN, "expires_s": int(time.time()) + LIFE_S, **claims}
        return mint_user(signer or self._broker.account, public_key(key), **claims)

    async def attempt(self, key: bytes = b"", signer: bytes = b"", **claims: Any) -> WireClient:
        """Return a client that has sent its login. The parameters are those of `jwt`."""
        key = key or os.urandom(32)
        client = await self.greeted()
        client.log_in(self.jwt(key, signer, **claims), key)
        return client

    async def connect(self, key: bytes = b"", signer: bytes = b"", **claims: Any) -> WireClient:
        """As `attempt`, and the broker has accepted the login."""
        client = await self.attempt(key, signer, **claims)
        assert await client.flush() == []
        return client
