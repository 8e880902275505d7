"""A node runs in a uvloop event loop, which uvicorn selects whenever it is installed."""

import asyncio
from pathlib import Path

import httpx
import pytest
import uvloop
from fastapi import FastAPI

import meshfold as mf
from mesh.tests.support.plain_server import PlainServer, write_pair
from meshfold.core.errors import TransportTimeout
from meshfold.mesh import LocalMesh
from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.durable.writing.waiters import Waiters
from meshfold_mesh.transport import Login
from meshfold_mesh.transport.nats import NatsTransport
from meshfold_mesh.transport.tls_files import TlsFiles

pytestmark = [pytest.mark.slow, pytest.mark.real_server("another event loop")]

ORDERS = mf.route("hub/shop/orders", int, retention="1d")


def test_a_web_application_publishes_and_reads(mesh: LocalMesh) -> None:
    node = mesh.node("hub")
    app = FastAPI(lifespan=node.lifespan)

    async def create(order: int) -> list[int]:
        await node.publish(ORDERS, order, until="broker")
        return [event.value for event in await node.history(ORDERS)]

    app.post("/orders/{order}")(create)

    async def post() -> object:
        client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
        async with app.router.lifespan_context(app), client:
            return (await client.post("/orders/7")).json()

    assert uvloop.run(post()) == [7]


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_connection_with_tls_and_one_to_a_host_name(host: str, tmp_path: Path) -> None:
    is_encrypted = host == "127.0.0.1"
    write_pair(tmp_path, "server", write_pair(tmp_path, "authority"))
    tls = f'tls {{ cert_file: "{tmp_path}/server.pem", key_file: "{tmp_path}/server.key" }}\n'

    async def connect() -> None:
        url = f"{'tls' if is_encrypted else 'nats'}://{host}:{await server.port()}"
        login = Login(tls=TlsFiles(tmp_path / "authority.pem") if is_encrypted else None)
        transport = NatsTransport(url, name="n", login=login, inbox_prefix="_MF.n")
        await transport.connect()
        assert transport.connected
        await transport.close()

    server = PlainServer(tmp_path / "server", tls if is_encrypted else "")
    try:
        uvloop.run(connect())
    finally:
        server.stop()


def test_two_timeouts_that_are_due_at_once() -> None:
    async def wait() -> list[BaseException | None]:
        async with Scope("route") as scope:
            waiters = Waiters(scope, lambda _: False, lambda *_: TransportTimeout("too late"))
            waiting = [waiters.add("broker", 1, 0.0) for _ in range(2)]
            return await asyncio.gather(*waiting, return_exceptions=True)

    assert [type(error) for error in uvloop.run(wait())] == [TransportTimeout] * 2
