"""Serving an ASGI application with uvicorn.

The server runs inside a `Scope` and stops when the scope closes. This module requires the `web` or `ui`
extra.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Generator
from typing import Any, Final

import uvicorn
from starlette.types import ASGIApp

from meshfold_core.concurrency.scope import Scope

__all__ = ("serve_asgi",)

#: How long to wait, in seconds, before cancelling a handler whose client was disconnected by the shutdown.
_CANCEL_S: Final = 6


class _Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config, grace_s: int) -> None:
        super().__init__(config)
        self.stop = asyncio.Event()
        self._grace_s = grace_s

    async def main_loop(self) -> None:
        """Wait for `stop` instead of polling ten times a second.

        One call of `on_tick` is needed to set the response headers.
        """
        await self.on_tick(0)
        await self.stop.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        """Install no signal handlers, because signals belong to the host program."""
        yield

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Disconnect the clients that remain after the grace period. uvicorn would leave them connected."""
        timer = asyncio.get_running_loop().call_later(self._grace_s, self._disconnect)
        try:
            await super().shutdown(sockets)
        finally:
            timer.cancel()

    def _disconnect(self) -> None:
        for connection in list(self.server_state.connections):
            connection.transport.abort()


def serve_asgi(
    scope: Scope, app: ASGIApp, listener: socket.socket, *, grace_s: int, ws: str = "none", **options: Any
) -> asyncio.Task[object]:
    """Serve an application until the scope closes, and return the task of the server.

    :param listener: a listening socket, which is closed with the scope
    :param grace_s: how long in-flight responses may continue after the scope closes, in seconds
    :param ws: the WebSocket implementation that uvicorn uses
    :param options: additional arguments for `uvicorn.Config`
    :raises OSError: if the TLS files cannot be loaded
    """
    scope.defer(listener.close)
    config = uvicorn.Config(
        app,
        ws=ws,
        lifespan="off",
        log_config=None,
        access_log=False,
        server_header=False,
        date_header=False,
        timeout_graceful_shutdown=grace_s + _CANCEL_S,
        **options,
    )
    config.load()
    server = _Server(config, grace_s)
    serving = scope.spawn("serving", server.serve([listener]))
    scope.defer(lambda: asyncio.wait([serving]))
    scope.defer(server.stop.set)
    return serving
