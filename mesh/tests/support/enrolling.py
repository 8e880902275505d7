"""A mesh that lets nodes in, on a simulated broker and a clock that tests move."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Self

from mesh.tests.support.brokers import SimulatedBroker
from meshfold.security import Grant
from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder, RootLock, capabilities_for
from meshfold_mesh.member.enrolment.invites import Admission, Invite, Invites
from meshfold_mesh.member.enrolment.join_client import join_over
from meshfold_mesh.member.enrolment.join_server import JoinServer
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import NatsTransport
from meshfold_security import Identity
from meshfold_security.join import JoinToken

__all__ = ("HOUR_MS", "LOCK", "Mesh", "VirtualClock")

LOCK = RootLock(key=bytes(range(32)))
HOUR_MS = 3_600_000


class VirtualClock:
    """A wall clock that tests move."""

    def __init__(self) -> None:
        self.wall_ns = time.time_ns()

    def now(self) -> tuple[int, int]:
        """(wall, monotonic) in ns."""
        return self.wall_ns, self.wall_ns


class Mesh:
    """An authority and a join_server on a simulated broker."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.clock = VirtualClock()
        now_ms = self.clock.now()[0] // 1_000_000
        self.authority = AuthorityFolder.found(folder / "authority", bytes(16), LOCK, now_ms)
        self.invites = Invites(self.authority)
        self._broker = SimulatedBroker(logins=False)
        self.subjects = Subjects(bytes(16))
        self.rejected: list[str] = []
        self.admitted: list[Identity] = []
        self.grants: list[Grant] = []
        self.join_server: JoinServer | None = None

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[Self]:
        """Let nodes in."""
        await self._broker.start()
        try:
            async with self.client("_MF.hub") as transport:
                await self._start_join_server(transport)
                yield self
        finally:
            await self._broker.stop()

    @contextlib.asynccontextmanager
    async def client(self, inbox_prefix: str) -> AsyncIterator[NatsTransport]:
        """A connected client of the broker."""
        transport = NatsTransport(self._broker.url, name="test", inbox_prefix=inbox_prefix)
        await transport.connect()
        try:
            yield transport
        finally:
            await transport.close()

    async def _start_join_server(self, transport: NatsTransport) -> None:
        self.join_server = JoinServer(
            self.authority,
            transport,
            self.subjects,
            HybridClock(self.clock),
            url="nats://broker:4222",
            registry=self,
            reject=lambda reason, where: self.rejected.append(reason),
        )
        await self.join_server.start(Scope("hub"))

    async def find(self, token_id: bytes) -> Invite | None:
        """The invite of a token. The files stand in for the control log."""
        return await asyncio.to_thread(self.invites.find, token_id)

    async def record(self, invite: Invite, admission: Admission) -> None:
        """Record a use."""
        invite.admissions.append(admission)
        self.invites.save(invite)

    async def register(self, invite: Invite, identity: Identity, grants: list[Grant]) -> list[Grant]:
        """Record a node."""
        if identity not in self.admitted:
            self.admitted.append(identity)
            self.grants += grants
        return []

    def check_name(self, name: str, node_pub: bytes) -> None:
        """Every name is free here."""

    def successor_roles(self, name: str) -> tuple[str, ...]:
        return ()

    def predecessors(self, name: str) -> None:
        """Nobody is retired here."""

    def voters(self) -> tuple[tuple[bytes, ...], VoterState]:
        """There are none here."""
        return (), VoterState()

    def token(self, name: str = "edge-1", expires_ms: int | None = None, uses: int = 1) -> JoinToken:
        """A fresh token."""
        return self.invites.make(
            mesh="plant",
            name=name,
            roles=("node",),
            capabilities=capabilities_for(name, is_open=True),
            url="nats://broker:4222",
            expires_ms=expires_ms or time.time_ns() // 1_000_000 + HOUR_MS,
            uses=uses,
        )

    async def join(self, token: JoinToken, folder: str = "node") -> MemberFolder:
        """Join as a node would."""
        async with self.client(self.subjects.enrol_inbox(token.id)) as client:
            return await join_over(client, token, self.folder / folder, retry_s=0.0, ask_s=0.3)
