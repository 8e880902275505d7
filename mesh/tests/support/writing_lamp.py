"""A lamp on one node, and another node that may write to it."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from meshfold.core import Schema
from meshfold.core.writes import Shadow, WriteBinding
from meshfold.mesh import Node
from meshfold.security import Capability, Caveat
from meshfold_core.model.registry import Action
from meshfold_mesh.member.enrolment import AuthorityFolder, identity_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, IssueGrant

WAIT_S = 30.0
LAMP = WriteBinding.logical("edge", "lamp", "brightness", schema=Schema.float())


async def allow(mesh: LocalMesh, operator: Node, name: str, pattern: str, *caveats: Caveat) -> None:
    """Grant WRITE_REQUEST to a node that has been here."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    now_ms = time.time_ns() // 1_000_000
    grant = AuthorityFolder.open(mesh.context.authority_dir).issuer.issue_grant(
        identity_of(mesh.context, name).node_pub,
        (Capability(Action.WRITE_REQUEST, pattern, caveats),),
        not_before_ms=now_ms,
        not_after_ms=now_ms + 3_600_000,
        policy_epoch=0,
        depth_left=0,
    )
    await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")


@asynccontextmanager
async def writing(mesh: LocalMesh, *caveats: Caveat) -> AsyncIterator[tuple[Node, Node, Shadow[Any, Any]]]:
    """(edge, panel, the lamp's shadow): edge shares the lamp's request route, panel may write on it."""
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        shadow = edge.bridge.graph.writes.bind(LAMP)
        await edge.bridge.share(LAMP.request).ready(WAIT_S)
        async with mesh.node("panel"):
            pass
        await allow(mesh, operator, "panel", LAMP.request.address, *caveats)
        async with mesh.node("panel") as panel:
            yield edge, panel, shadow
