"""Members that join a running mesh with the permissions that a test gives them."""

import time
from pathlib import Path

from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.member.enrolment.member_folder import MemberFolder
from meshfold_mesh.node.local_mesh import LocalMesh


async def join_as(mesh: LocalMesh, name: str, folder: Path) -> MemberFolder:
    """Join by a fresh token."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    token = Invites(AuthorityFolder.open(mesh.context.authority_dir)).make(
        mesh="local",
        name=name,
        roles=("node",),
        capabilities=(),
        url=mesh.context.url,
        expires_ms=time.time_ns() // 1_000_000 + 3_600_000,
    )
    return await join(token.encode(), folder)
