"""A sink that streams events to browsers, built on Starlette and uvicorn.

Each client has a bounded queue, so a slow client is disconnected and never blocks the sink.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import socket
import ssl
from collections.abc import AsyncIterator, Generator, Sequence
from typing import Any, Final

import websockets
from starlette.applications import Starlette
from starlette.requests import HTTPConnection, Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Mount, Route, WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.messages import envelope_of
from meshfold_connectors.tls import Tls
from meshfold_connectors.web_pages import Pages
from meshfold_core.actors.effects import split_address
from meshfold_core.asgi import authenticate, serve_asgi
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import first_of, wait_for_event
from meshfold_core.connection_guard import ConnectionGuard
from meshfold_core.errors import ConfigError
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Secret, Setup

__all__ = ("WebFeed",)

CLIENTS_MAX: Final = 256
#: The characters of the newest events of the keys, and of those that are queued for one client.
LATEST_CHARS_MAX: Final = 8 * 1024 * 1024
WAITING_CHARS_MAX: Final = 2 * LATEST_CHARS_MAX
#: Seconds without an event after which a client gets a comment, so that proxies keep the connection.
QUIET_S: Final = 15.0
#: Seconds within which a client must authenticate, or make progress in loading a page.
TIMEOUT_S: Final = 30.0
_LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")
#: uvicorn would only find out at the first connection that it is missing.
_NEEDED: Final = websockets


class _Client:
    """The messages that wait for one connection."""

    def __init__(self) -> None:
        self._waiting: list[str] = []
        self._chars = 0
        self._changed = asyncio.Event()
        self.is_over = False

    def add(self, messages: Sequence[str]) -> None:
        """Queue messages, or disconnect a slow client. Its browser reconnects and gets the latest values."""
        if self._chars > WAITING_CHARS_MAX:
            self._waiting = []
            self.is_over = True
        else:
            self._waiting += messages
            self._chars += sum(map(len, messages))
        self._changed.set()

    async def take(self) -> list[str]:
        """Return the messages that wait, or none after a quiet time."""
        await wait_for_event(self._changed, QUIET_S)
        self._changed.clear()
        messages = self._waiting
        self._waiting = []
        self._chars = 0
        return messages


class WebFeed:
    """A sink that serves events to browsers, as server-sent events at `/events` and a WebSocket at `/ws`.

    Each message is a JSON object with `id`, `key`, `time` (in ns) and `value`. A new client first receives
    the latest event of each key that the sink has seen since it started, and then every later event. A client
    that cannot keep up is disconnected, so it never blocks the sink or other clients.

    Requires the `web` extra.

    >>> from meshfold.connectors import WebFeed
    >>> WebFeed("127.0.0.1:8090").reaches
    [Reach(effect='listen', target='127.0.0.1:8090')]

    :param listen: the address to listen on, as `HOST:PORT`
    :param pages: a folder of static files to serve at `/`. They do not require the token
    :param token: a token that clients must send, as `?token=` or as a bearer token. It is required unless the
        host is a loopback address
    :param origins: additional origins whose pages may connect, such as `https://panel.local`
    :param tls: the server's `cert` and `key`. With `ca`, clients must present a certificate from that
        authority
    :raises ConfigError: if a required token is missing, or `tls` has no certificate
    :raises WiringError: if the address is invalid
    """

    linger = "20ms"

    def __init__(
        self,
        listen: str,
        *,
        pages: PathSetting | None = None,
        token: Secret | None = None,
        origins: Sequence[str] = (),
        tls: Tls | None = None,
    ) -> None:
        self._host, port = split_address(listen)
        self._port = port or 0
        self.reaches = [Reach("listen", listen), *([] if pages is None else [Reach("files", str(pages))])]
        if token is None and self._host not in _LOOPBACK:
            raise ConfigError(
                f"anyone who can reach {listen} could read the events", fix="give it a token", item="token"
            )
        if tls is not None and tls.cert is None:
            raise ConfigError("a server needs cert and key", item="tls")
        self._pages = None if pages is None else AllowedPath.of(pages)
        self._secret = token
        self._origins = tuple(origins)
        self._tls = tls
        self._latest: dict[str | None, str] = {}
        self._latest_chars = 0
        self._clients: set[_Client] = set()
        self._scope: Scope | None = None

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        scope = self._scope = Scope("web feed")
        self._token = None if self._secret is None else setup.reveal(self._secret)
        if self._token == "":
            raise ConfigError("the token is empty", item="token")
        routes: list[BaseRoute] = [Route("/events", self._events), WebSocketRoute("/ws", self._socket)]
        if self._pages is not None:
            routes.append(Mount("/", Pages(self._pages)))
        options: dict[str, Any] = {"ws": "websockets-sansio", "ws_max_size": 4096}
        if (tls := self._tls) is not None:
            ca, cert, key = tls.file_names()
            options |= {"ssl_certfile": cert, "ssl_keyfile": key, "ssl_ca_certs": ca}
            options["ssl_cert_reqs"] = ssl.CERT_NONE if tls.ca is None else ssl.CERT_REQUIRED
        family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
        listener = socket.create_server((self._host, self._port), family=family)
        guard = ConnectionGuard(TIMEOUT_S, setup.problems)
        self._serving = serve_asgi(scope, Starlette(routes=routes), listener, guard, grace_s=1, **options)
        scope.defer(self._disconnect_clients)

    def _disconnect_clients(self) -> None:
        for client in self._clients:
            client.is_over = True
            client.add([])

    def _refusal(self, visit: HTTPConnection) -> str:
        headers = visit.headers
        origin = headers.get("origin")
        if origin not in (None, *self._origins) and str(origin).partition("://")[2] != headers.get("host"):
            return "pages of this origin may not connect"
        if len(self._clients) >= CLIENTS_MAX:
            return "there are too many clients"
        if self._token is None:
            # Guard against DNS rebinding: another site can point its own name at this machine.
            return "" if visit.url.hostname in _LOOPBACK else "another host name needs a token"
        given = visit.query_params.get("token") or headers.get("authorization", "").removeprefix("Bearer ")
        return "" if hmac.compare_digest(given.encode(), self._token.encode()) else "the token is wrong"

    @contextlib.contextmanager
    def _connected_client(self) -> Generator[_Client]:
        client = _Client()
        client.add(list(self._latest.values()))
        self._clients.add(client)
        try:
            yield client
        finally:
            self._clients.remove(client)

    async def _events(self, request: Request) -> Response:
        if refusal := self._refusal(request):
            return PlainTextResponse(refusal, 403)
        authenticate(request.scope)

        async def stream() -> AsyncIterator[str]:
            with self._connected_client() as client:
                while not client.is_over:
                    yield "".join(f"data: {message}\n\n" for message in await client.take()) or ":\n\n"

        headers = {
            "Cache-Control": "no-store",
            "Access-Control-Allow-Origin": request.headers.get("origin", "null"),
        }
        if "origin" not in request.headers:
            del headers["Access-Control-Allow-Origin"]
        return StreamingResponse(stream(), headers=headers, media_type="text/event-stream")

    async def _socket(self, connection: WebSocket) -> None:
        if self._refusal(connection):
            return await connection.close(1008)
        authenticate(connection.scope)

        async def send(client: _Client) -> None:
            while not client.is_over:
                for message in await client.take():
                    await connection.send_text(message)

        async def wait_for_end() -> None:
            while (await connection.receive())["type"] != "websocket.disconnect":
                pass

        with contextlib.suppress(WebSocketDisconnect), self._connected_client() as client:
            await connection.accept()
            await first_of(send(client), wait_for_end())

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        if self._serving.done():
            raise ConnectionError("the server has ended")
        latest = self._latest
        messages = [envelope_of(event).decode() for event in events]
        for event, message in zip(events, messages, strict=True):
            self._latest_chars += len(message) - len(latest.pop(event.key, ""))
            latest[event.key] = message
        while self._latest_chars > LATEST_CHARS_MAX:
            self._latest_chars -= len(latest.pop(next(iter(latest))))
        for client in self._clients:
            client.add(messages)

    async def close(self) -> None:
        """See `Sink.close`."""
        if self._scope is not None:
            await self._scope.close()
