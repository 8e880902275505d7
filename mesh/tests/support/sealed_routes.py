"""Routes, signed grants and counts for the tests of keys and grants."""

import time
from typing import Any

from meshfold.core import Schema, route
from meshfold.mesh import Node
from meshfold.security import Capability, Grant
from meshfold_core.model.registry import Action
from meshfold_mesh.member.enrolment import AuthorityFolder, identity_of
from meshfold_mesh.node.local_mesh import LocalMesh

WAIT_S = 30.0
FLOW = route("edge", "line", "flow", schema=Schema.int())
VAULT = route("edge", "line", "vault", schema=Schema.int())
READING = Action.META_READ | Action.PAYLOAD_OPEN


def signed(mesh: LocalMesh, name: str, pattern: str, action: Action = READING, depth_left: int = 0) -> Grant:
    """A grant of the mesh's issuer for an hour."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    now_ms = time.time_ns() // 1_000_000
    return AuthorityFolder.open(mesh.context.authority_dir).issuer.issue_grant(
        identity_of(mesh.context, name).node_pub,
        (Capability(action, pattern),),
        not_before_ms=now_ms,
        not_after_ms=now_ms + 3_600_000,
        policy_epoch=0,
        depth_left=depth_left,
    )


def delivered(node: Node, r: Any = FLOW) -> int:
    """Events of a route at a reader."""
    return int(node.bridge.read(r).counters["delivered"])


def lost(node: Node, r: Any = FLOW) -> dict[str, int]:
    """What a reader lost, by reason."""
    return dict(node.bridge.read(r).counters["dropped"])
