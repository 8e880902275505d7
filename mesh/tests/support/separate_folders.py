"""A mesh whose nodes each have a folder of their own, as on separate machines.

They run in the process of a test.
"""

import contextlib
import shutil
import time
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.voting import RunningNodes
from meshfold.mesh import Node
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock, capabilities_for
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.member.enrolment.local_enrolment import operator_of
from meshfold_mesh.transport.broker import EmbeddedServer
from meshfold_mesh.voter.voter_admin import VoterAdmin
from meshfold_security.join import JoinToken

__all__ = ("LOCK", "Machines", "founded")

LOCK = RootLock(key=bytes(range(32)))


class Machines(RunningNodes):
    """The folders below `home`, named as their nodes, and the server between them."""

    def __init__(self, home: Path, voters: Sequence[str]) -> None:
        super().__init__()
        self.home = home
        made = init_mesh(
            home / voters[0], LOCK, mesh="plant", voters=voters, url="nats://127.0.0.1:4222", is_open=True
        )
        for path in made.voter_folders:
            shutil.move(path, home / path.name)
        self.root = self.authority(voters[0]).root(LOCK)
        self.server = EmbeddedServer.start(home / "server", self.authority(voters[0]).accounts)

    def authority(self, name: str) -> AuthorityFolder:
        """The authority of a voter."""
        return AuthorityFolder.open(self.home / name / "authority")

    def context(self, name: str) -> Context:
        """The context of a node's folder."""
        return find_mesh(None, None, {"state_dir": str(self.home / name), "nats": self.server.url})[0]

    def node(self, name: str) -> Node:
        """A node that is not yet connected."""
        return Node(name, self.context(name))

    def invite(self, name: str, at: str = "hub") -> JoinToken:
        """Make a token in the folder of a voter."""
        return Invites(self.authority(at)).make(
            mesh="plant",
            name=name,
            roles=("node",),
            capabilities=capabilities_for(name, is_open=True),
            url=self.server.url,
            expires_ms=time.time_ns() // 1_000_000 + 3_600_000,
        )

    async def join(self, *names: str, at: str = "hub") -> None:
        """Let nodes join with tokens of a voter, and start them."""
        for name in names:
            await join(self.invite(name, at).encode(), self.home / name)
        await self.start(*names)

    def operator(self, at: str = "hub") -> Node:
        """The node of a command that runs at a voter."""
        return Node(
            operator_of(self.authority(at).issuer.certificate.identity_pub), self.context(at), quiet=True
        )

    @contextlib.asynccontextmanager
    async def admin(self, at: str = "hub") -> AsyncGenerator[VoterAdmin]:
        """What `meshfold voter` uses at a voter."""
        async with self.operator(at) as node:
            yield node.admin.voters(self.root)

    def voters_at(self, name: str) -> set[str]:
        """The names of the voters that a node knows."""
        return {voter.name for voter in parts_of(self.nodes[name]).trust.voters}


@contextlib.asynccontextmanager
async def founded(home: Path, *voters: str) -> AsyncGenerator[Machines]:
    """A new mesh whose voters run."""
    machines = Machines(home, voters)
    try:
        await machines.start(*voters)
        yield machines
    finally:
        await machines.stop(*reversed(machines.nodes))
        machines.server.stop()
