"""Runs a gateway file in the process of the test, as `meshfold node run` does."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from pathlib import Path

from meshfold.actors import Effects
from meshfold.mesh import Node
from meshfold_connectors.conformance.harness import Harness, until
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.runner import Gateway


@contextlib.asynccontextmanager
async def running(
    bench: Harness, file: Path, effects: Effects | None = None
) -> AsyncGenerator[tuple[Gateway, list[Node]]]:
    """Yield the gateway, and a list that gets each of its nodes."""
    gateway = Gateway(file, GatewayEnvironment(effects or Effects()))
    nodes: list[Node] = []
    stops: list[asyncio.Event] = []

    async def run() -> None:
        while not nodes or gateway.pop_restart_request():
            stops.append(asyncio.Event())
            nodes.append(bench.mesh.node("gateway"))
            async with nodes[-1] as node:
                await gateway.run(node, stops[-1])

    task = asyncio.ensure_future(run())
    try:
        await until(lambda: nodes)
        yield gateway, nodes
    finally:
        stops[-1].set()
        await task
