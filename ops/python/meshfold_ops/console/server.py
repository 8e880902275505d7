"""Runs the web server in the event loop of a node."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator, Callable, Generator
from typing import Final

import uvicorn

from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.node import Node
from meshfold_ops.console.api import HEADERS, Api
from meshfold_ops.console.feeds import feeds_of
from meshfold_ops.console.logins import Logins
from meshfold_ops.console.survey import Survey

__all__ = ("serve",)

CONNECTIONS_MAX: Final = 128
STOP_S: Final = 6


class _Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.stop = asyncio.Event()

    async def main_loop(self) -> None:
        """Wait for `stop` instead of polling ten times a second.

        One call of `on_tick` is needed to set the response headers.
        """
        await self.on_tick(0)
        await self.stop.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        """Leave Ctrl-C to the command."""
        yield

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Disconnect the pages first: their feeds never end."""
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        await super().shutdown(sockets)


@contextlib.asynccontextmanager
async def serve(node: Node, listener: socket.socket, on_link: Callable[[str], None]) -> AsyncGenerator[str]:
    """Serve the console with the grants of a node, and yield the first one-time link.

    The listener is closed at the end.

    :param on_link: gets the next link whenever one was used
    """
    logins = Logins()
    scope = Scope("console")
    survey = Survey(node, scope.child("survey"))
    host, port = listener.getsockname()[:2]
    prefix = f"http://{f'[{host}]' if ':' in host else host}:{port}/#/login/"
    api = Api(node, feeds_of(node, survey), logins, lambda: on_link(prefix + logins.token))
    config = uvicorn.Config(
        api.app,
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        server_header=False,
        date_header=False,
        headers=list(HEADERS),
        limit_concurrency=CONNECTIONS_MAX,
        timeout_graceful_shutdown=STOP_S,
    )
    server = _Server(config)
    async with scope:
        serving = scope.spawn("serving", server.serve([listener]))
        scope.defer(lambda: asyncio.wait([serving]))
        scope.defer(server.stop.set)
        yield prefix + logins.token
