"""Voters of one mesh that run in the process of a test."""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import POLL_S
from meshfold.core.errors import MeshfoldError, NoQuorum, NotLeader
from meshfold.mesh import Node
from meshfold_mesh.member.enrolment import identity_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.raft.transport import raft_id

__all__ = ("NAMES", "WAIT_S", "RunningNodes", "Voters")

WAIT_S = 60.0
NAMES = ("hub", "hub-2", "hub-3")


class RunningNodes(ABC):
    """Those that run."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}

    @abstractmethod
    def node(self, name: str) -> Node:
        """A node that is not yet connected."""

    async def start(self, *names: str) -> None:
        """Start some together: alone none of them gets ready."""
        nodes = [self.node(name) for name in names]
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(*(node.__aenter__() for node in nodes))
        self.nodes |= dict(zip(names, nodes, strict=True))

    async def stop(self, *names: str) -> None:
        """End some."""
        for name in names:
            await self.nodes.pop(name).__aexit__(None, None, None)

    def control(self, name: str) -> Control:
        """A voter's side."""
        control = parts_of(self.nodes[name]).voter.control
        assert control is not None
        return control

    async def leader(self) -> str:
        """Who leads, as it proves by a read."""
        async with asyncio.timeout(WAIT_S):
            while True:
                for name in [name for name, node in self.nodes.items() if parts_of(node).voter.control]:
                    with contextlib.suppress(MeshfoldError):
                        await self.control(name).policy_store.lead()
                        return name
                await asyncio.sleep(POLL_S)

    async def lead(self, name: str) -> None:
        """Have a voter lead."""
        async with asyncio.timeout(WAIT_S):
            while (leader := await self.leader()) != name:
                log = self.control(leader).log
                with contextlib.suppress(NoQuorum, NotLeader):
                    await log.transfer(raft_id(parts_of(self.nodes[name]).me.identity.tag))

    async def while_leading[T](self, name: str, call: Callable[..., Awaitable[T]], *args: object) -> T:
        """Make a call that needs a voter to lead.

        Repeat it after an election, which a stalled machine can cause at any time.
        """
        async with asyncio.timeout(WAIT_S):
            while True:
                await self.lead(name)
                with contextlib.suppress(NotLeader):
                    return await call(*args)


class Voters(RunningNodes):
    """Voters that run from the folder of a `LocalMesh`."""

    def __init__(self, mesh: LocalMesh) -> None:
        super().__init__()
        self.mesh = mesh

    def node(self, name: str) -> Node:
        """A node that is not yet connected."""
        return self.mesh.node(name)

    def mesh_id(self, name: str) -> str:
        """The hex of a voter's tag."""
        return identity_of(self.mesh.context, name).tag.hex() if self.mesh.context else ""
