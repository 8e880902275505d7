"""How long the HTTP servers keep idle connections."""

import asyncio
import socket

import httpx
import pytest
from starlette.responses import Response

from meshfold_core.asgi import serve_asgi
from meshfold_core.concurrency.scope import Scope
from meshfold_core.connection_guard import ConnectionGuard

pytestmark = pytest.mark.slow


async def test_a_connection_stays_open_for_longer_than_a_client_keeps_it_in_its_pool() -> None:
    """Otherwise the server can close it while the client sends a request, which then fails."""
    pooled_s = httpx.Limits().keepalive_expiry
    assert pooled_s is not None
    async with Scope("server") as scope:
        listener = socket.create_server(("127.0.0.1", 0))
        serve_asgi(scope, Response(status_code=204), listener, ConnectionGuard(3600), grace_s=0)
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        scope.defer(writer.close)
        for idle_s in (0, pooled_s + 1):
            await asyncio.sleep(idle_s)
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 204")
