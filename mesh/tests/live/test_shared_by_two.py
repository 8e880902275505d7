"""A route that two nodes share and read: each sends its own events, and nobody sends back what it read."""

import asyncio
import time

import pytest

from mesh.tests.support.waiting import POLL_S, until
from meshfold.core import Action, Schema, route
from meshfold.mesh import Node
from meshfold.security import Capability
from meshfold_mesh.member.enrolment import AuthorityFolder, identity_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.grants import GRANT_ISSUE, IssueGrant
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery

pytestmark = pytest.mark.slow

WAIT_S = 30.0
OUTPUT = route("line-7", "hydraulics", "overload", schema=Schema.int())


async def let_share(mesh: LocalMesh, operator: Node, name: str) -> None:
    """Grant a node that has been here to own and read the route."""
    async with mesh.node(name):
        pass
    assert mesh.context is not None and mesh.context.authority_dir is not None
    now_ms = time.time_ns() // 1_000_000
    grant = AuthorityFolder.open(mesh.context.authority_dir).issuer.issue_grant(
        identity_of(mesh.context, name).node_pub,
        (Capability(Action.OWN | Action.META_READ | Action.PAYLOAD_OPEN, OUTPUT.address),),
        not_before_ms=now_ms,
        not_after_ms=now_ms + 3_600_000,
        policy_epoch=0,
        depth_left=0,
    )
    await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")


async def test_each_event_arrives_once_and_under_its_own_number(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("operator") as operator:
        for name in ("a", "b"):
            await let_share(mesh, operator, name)
        async with mesh.node("a") as a, mesh.node("b") as b, mesh.node("panel") as panel:
            for node in (a, b):
                await node.bridge.share(OUTPUT).ready(WAIT_S)
            for node in (a, b):
                await node.bridge.read(OUTPUT).ready(WAIT_S)
            arriving = panel.bridge.graph.stream(OUTPUT)
            await panel.bridge.read(OUTPUT).ready(WAIT_S)
            heard: dict[str, list[int]] = {"a": [], "b": []}
            for node in (a, b):
                node.bridge.graph.pipe(OUTPUT).observe(heard[node.name].append)
            seen = []
            for value in range(20):
                (a, b)[value // 10].bridge.graph.publish(OUTPUT, value)
                async with asyncio.timeout(WAIT_S):
                    event = await anext(arriving)
                seen.append((event.value, event.producer.hex(), event.seq))
            assert seen == [(value, (a, b)[value // 10].id, value % 10 + 1) for value in range(20)]
            # The next heartbeats say what each sent.
            async with asyncio.timeout(WAIT_S):
                while True:
                    rows = (await panel.admin.query(ROWS, RowsQuery(ACCOUNTING), node="panel")).flow
                    if [row.published for row in rows] == [10, 10]:
                        break
                    await asyncio.sleep(POLL_S)
            # The panel may have the last event before the other producer has it.
            await until(lambda: len(heard["a"]) >= 20 and len(heard["b"]) >= 20)
            assert sorted(heard["a"]) == sorted(heard["b"]) == list(range(20))
            assert [(row.offered, row.delivered, row.unexplained) for row in rows] == [(10, 10, 0)] * 2
