"""The console separates a site that may be offline from a node that is silent."""

import asyncio

import pytest

from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.scope import Scope
from meshfold_ops.console.parts import MeshPart
from meshfold_ops.console.poller import MeshPoller

pytestmark = pytest.mark.slow

RULES = """
roles.site = { publishes = ["{self}/>"], offline_max = "1d" }
roles.server = { publishes = ["{self}/>"] }
roles.admin = { admin = true }
nodes = { site = ["edge"], server = ["office"], admin = ["console"] }
"""


async def test_only_a_node_without_offline_max_is_silent(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shown: list[MeshPart] = []

    async def console(node: Node, stop: asyncio.Event) -> None:
        async with Scope("console") as scope:
            poller = MeshPoller(node, scope)
            while not stop.is_set():
                poller.step()
                if isinstance(part := poller.parts.get("mesh"), MeshPart):
                    shown.append(part)
                await asyncio.sleep(0.5)

    await mesh.apply(RULES)
    await mesh.start("edge", "office", console)
    await mesh.until(lambda: shown and {"edge", "office"} <= set(shown[-1].nodes))
    mesh.disconnect("edge")
    mesh.disconnect("office")
    await mesh.until(lambda: (shown[-1].offline, shown[-1].silent) == (["edge"], ["office"]))
    assert not any("edge" in line for part in shown for line in (*part.silent, *part.problems))
