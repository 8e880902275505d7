"""Serving an ASGI application with uvicorn.

The server runs inside a `Scope` and stops when the scope closes. This module requires the `web` or `ui`
extra.
"""

import asyncio
import contextlib
import logging
import math
import socket
from collections.abc import Generator
from contextvars import ContextVar
from typing import Any, Final

import uvicorn
from starlette import types as asgi

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.connection_guard import ConnectionGuard, Endpoints
from meshfold_core.http_parsing import make_h11_linear
from meshfold_core.logs import get_logger

__all__ = ("authenticate", "endpoints_of", "serve_asgi")

#: How long to wait, in seconds, before cancelling a handler whose client was disconnected by the shutdown.
_CANCEL_S: Final = 6
#: The pause after `accept` has failed, for example because the process has too many open files.
_RETRY_S: Final = 0.1
_BACKLOG: Final = 2048
#: The key under which an ASGI scope holds the function that `authenticate` calls.
_GUARD_KEY: Final = "meshfold.guard"

#: The guard of the server that is logging. All uvicorn servers of a process share one logger.
_current_guard: ContextVar[ConnectionGuard | None] = ContextVar("guard", default=None)
_uvicorn_log = get_logger("uvicorn.error")


def _is_within_log_budget(record: logging.LogRecord) -> bool:
    guard = _current_guard.get()
    return guard is None or guard.filter(record)


def endpoints_of(request: asgi.Scope) -> Endpoints:
    """Return what identifies the connection of a request to its guard."""
    return request["server"], request["client"]


def authenticate(request: asgi.Scope) -> None:
    """Exempt the connection of a request from the limits of its guard, until the response has ended."""
    request[_GUARD_KEY]()


def _guarded(app: asgi.ASGIApp, guard: ConnectionGuard) -> asgi.ASGIApp:
    """Wrap an application, so that the timeout of a connection restarts as its response progresses."""

    async def handle(request: asgi.Scope, receive: asgi.Receive, send: asgi.Send) -> None:
        endpoints = endpoints_of(request)
        is_authenticated = False

        def exempt() -> None:
            nonlocal is_authenticated
            is_authenticated = True
            guard.authenticate(endpoints)

        async def send_and_restart(message: asgi.Message) -> None:
            is_last = message["type"] == "http.response.body" and not message.get("more_body")
            if is_last or not is_authenticated:
                guard.restart_timeout(endpoints)
            await send(message)

        await app({**request, _GUARD_KEY: exempt}, receive, send_and_restart)

    return handle


class _Server(uvicorn.Server):
    """Accepts the connections itself, so that the guard sees them before TLS, and with any event loop."""

    def __init__(
        self, config: uvicorn.Config, listener: socket.socket, guard: ConnectionGuard, grace_s: int
    ) -> None:
        super().__init__(config)
        self._listener = listener
        self._guard = guard
        self._grace_s = grace_s
        self._wake = asyncio.Event()
        self._is_stopping = False

    def stop(self) -> None:
        self._is_stopping = True
        self._wake.set()

    async def main_loop(self) -> None:
        """Accept connections until `stop` is called."""
        # This sets the response headers.
        await self.on_tick(0)
        _current_guard.set(self._guard)
        async with Scope("handshakes") as handshakes:
            while not self._is_stopping:
                try:
                    connection, client = self._listener.accept()
                except BlockingIOError:
                    await self._wait_for_client()
                except OSError as error:
                    _uvicorn_log.warning("cannot accept a connection: %s", error)
                    await asyncio.sleep(min(_RETRY_S, self._guard.expire()))
                else:
                    self._guard.admit(connection, client)
                    handshakes.isolate("handshake", self._connect(connection))
                    # A flood must not displace a connection before its request was read.
                    await asyncio.sleep(0)

    async def _wait_for_client(self) -> None:
        loop = asyncio.get_running_loop()
        self._wake.clear()
        loop.add_reader(self._listener, self._wake.set)
        try:
            await wait_for_event(self._wake, self._guard.expire())
        finally:
            loop.remove_reader(self._listener)

    async def _connect(self, connection: socket.socket) -> None:
        protocol_class: Any = self.config.http_protocol_class
        protocol = protocol_class(config=self.config, server_state=self.server_state, app_state={})
        loop = asyncio.get_running_loop()
        # The transport closes the socket after a failed TLS handshake.
        with contextlib.suppress(OSError):
            await loop.connect_accepted_socket(lambda: protocol, connection, ssl=self.config.ssl)

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        """Install no signal handlers, because signals belong to the host program."""
        yield

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Disconnect the clients that remain after the grace period. uvicorn would leave them connected."""
        self._listener.close()
        timer = asyncio.get_running_loop().call_later(self._grace_s, self._disconnect)
        try:
            await super().shutdown(sockets)
        finally:
            timer.cancel()

    def _disconnect(self) -> None:
        for connection in list(self.server_state.connections):
            connection.transport.abort()


def serve_asgi(
    scope: Scope,
    app: asgi.ASGIApp,
    listener: socket.socket,
    guard: ConnectionGuard,
    *,
    grace_s: int,
    ws: str = "none",
    **options: Any,
) -> asyncio.Task[object]:
    """Serve an application until the scope closes, and return the task of the server.

    :param listener: a listening socket, which is closed with the scope
    :param guard: limits the connections for which the application has not called `authenticate`
    :param grace_s: how long in-flight responses may continue after the scope closes, in seconds
    :param ws: the WebSocket implementation that uvicorn uses
    :param options: additional arguments for `uvicorn.Config`
    :raises OSError: if the TLS files cannot be loaded
    """
    scope.defer(listener.close)
    scope.defer(guard.close)
    listener.setblocking(False)
    listener.listen(_BACKLOG)
    _uvicorn_log.addFilter(_is_within_log_budget)
    make_h11_linear()
    config = uvicorn.Config(
        _guarded(app, guard),
        proxy_headers=False,
        ws=ws,
        lifespan="off",
        log_config=None,
        access_log=False,
        server_header=False,
        date_header=False,
        # The default is 5 s, as in the pools of httpx and Node.js, whose requests would race with the close.
        timeout_keep_alive=math.ceil(guard.timeout_s),
        timeout_graceful_shutdown=grace_s + _CANCEL_S,
        **options,
    )
    config.load()
    server = _Server(config, listener, guard, grace_s)
    serving = scope.spawn("serving", server.serve([]))
    scope.defer(lambda: asyncio.wait([serving]))
    scope.defer(server.stop)
    return serving
