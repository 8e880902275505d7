"""A closed mesh with a shop, two API nodes and a token."""

import contextlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path

import pytest

import meshfold as mf
from connectors.tests.support.api_client import ApiClient
from meshfold.connectors import HttpApi
from meshfold.core import WriteBinding
from meshfold.mesh import LocalMesh, Node
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText

RULES = """
closed = true
[roles.api]
publishes = ["shop/>"]
declares = ["shop/>"]
calls = ["shop/>"]
corrects = ["shop/sales/corrected"]
runs = ["*"]
[roles.till]
publishes = ["shop/sales/*"]
declares = ["shop/sales/*"]
reads = ["shop/sales/*", "shop/stock/*", "shop/light/*", "hub/>"]
calls = ["shop/prices/quote", "shop/light/*"]
runs = ["billing", "prices", "shipping", "returns"]
budgets = { api_work = 100_000_000, api_resources = 10_000 }
[roles.scanner]
publishes = ["shop/sales/*"]
[roles.clerk]
corrects = ["shop/sales/corrected"]
[roles.designer]
declares = ["shop/sales/*"]
[roles.viewer]
reads = ["shop/sales/*"]
[roles.auditor]
reads = ["shop/sales/*"]
reads_since = 2026-03-03
runs = ["billing"]
[nodes]
api = ["api-*"]
viewer = ["shop"]
"""


@dataclass
class Order:
    item: str
    count: int


QUOTE = mf.call("shop/prices/quote", Order, dict[str, float])
LIGHT = WriteBinding.logical("shop", "light", "level", schema=mf.Schema.float())


def _dim(level: float) -> float:
    if level < 0:
        raise ValueError("the level is negative")
    return min(level, 70.0)


@dataclass
class ApiMesh:
    mesh: LocalMesh
    operator: Node
    shop: Node
    #: has the role `till`
    token: str
    urls: list[str]
    clients: list[ApiClient]


@contextlib.asynccontextmanager
async def api_mesh(folder: Path, servers: int = 2) -> AsyncGenerator[ApiMesh]:
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("MESHFOLD_CONTEXTS", str(folder / "contexts"))
        patch.setattr("meshfold_mesh.node.startup.ALONE_S", 60)
        mesh = stack.enter_context(LocalMesh(folder / "state"))
        await enter(mesh.node("hub"))
        operator = await enter(mesh.node("operator"))
        await operator.admin.query(RULES_APPLY, RulesText(RULES))
        shop = await enter(mesh.node("shop"))
        shop.serve(QUOTE)(lambda order: {"each": 6 / order.count})
        shop.bridge.graph.writes.bind(LIGHT).device(_dim)
        await shop.bridge.share(LIGHT.request).ready()
        token = await operator.tokens.create("till", "till")
        nodes = [await enter(mesh.node(f"api-{number}")) for number in range(servers)]
        urls = [await enter(HttpApi("127.0.0.1:0").serving(node)) for node in nodes]
        yield ApiMesh(mesh, operator, shop, token, urls, [await enter(ApiClient(url, token)) for url in urls])
