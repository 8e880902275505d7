"""A client of the console's server, as a page is one."""

import asyncio
import contextlib
import json
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

import httpx

from mesh.tests.support.waiting import WAIT_S
from meshfold.mesh import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_ops.console.listener import listen_on
from meshfold_ops.console.server import serve

Document = dict[str, Any]


def bearer(link: str) -> dict[str, str]:
    return {"authorization": f"Bearer {link.rpartition('/')[2]}"}


@contextlib.asynccontextmanager
async def console(mesh: LocalMesh, name: str) -> AsyncGenerator[tuple[httpx.AsyncClient, Node, list[str]]]:
    """Yield a client that is logged in, the node of the console, and its links."""
    assert mesh.context is not None
    links: list[str] = []
    async with (
        Node(name, mesh.context, quiet=True) as node,
        serve(node, listen_on("127.0.0.1:0"), links.append) as link,
        httpx.AsyncClient(base_url=link.partition("#")[0], trust_env=False, timeout=WAIT_S) as client,
    ):
        links.append(link)
        client.headers.update(bearer((await client.post("api/login", headers=bearer(link))).json()["key"]))
        yield client, node, links


@contextlib.asynccontextmanager
async def feed(
    client: httpx.AsyncClient, name: str, of: str = ""
) -> AsyncGenerator[Callable[[Callable[[Document], object]], Awaitable[Document]]]:
    """Yield a function that reads the feed until its document meets a condition."""
    document: Document = {}

    async def reaches(condition: Callable[[Document], object]) -> Document:
        async for text in lines:
            line = json.loads(text)
            document.update(line["set"] if "set" in line else {"error": line["error"]})
            for key in line.get("gone", ()):
                del document[key]
            if condition(document):
                return document
        raise AssertionError(f"the feed ended with {document}")

    async with (
        asyncio.timeout(WAIT_S),
        client.stream(
            "POST", "api/stream", json={"stream": uuid.uuid4().hex, "feeds": {"1": [name, of]}}
        ) as answer,
    ):
        lines = answer.aiter_lines()
        yield reaches
