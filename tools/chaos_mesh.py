"""The mesh of `chaos.py`: servers, and nodes that each have their own process, folder and connection, which can be cut."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Final

from chaos_network import Network
from meshfold.mesh import Node
from meshfold.mesh.broker.server import guarded
from meshfold.mesh.config.find_mesh import find_mesh
from meshfold.mesh.enrolment import AuthorityFolder, RootLock, capabilities_for
from meshfold.mesh.enrolment.init_mesh import init_mesh
from meshfold.mesh.enrolment.invites import Invites
from meshfold.mesh.enrolment.join_client import join
from meshfold.mesh.enrolment.local_enrolment import operator_of
from meshfold.mesh.voter.voter_admin import VoterAdmin

#: How long anything may take before the run fails.
WAIT_S: Final = 180.0
VOTER_APP: Final = "chaos_workloads:note_terms"


async def until(condition: Callable[[], object], what: str) -> None:
    """Return when the condition holds.

    :raises TimeoutError: after `WAIT_S`
    """
    end = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"waited {WAIT_S:.0f} s until {what}")
        await asyncio.sleep(0.05)


class ChaosMesh:
    """A mesh below one folder. It begins with the voter `v1`.

    :param stack: ends everything that is started
    :param proxied: whether nodes connect through a `Link`
    """

    def __init__(
        self, folder: Path, stack: contextlib.AsyncExitStack, *, servers: int, proxied: bool
    ) -> None:
        self.folder = folder
        self._proxied = proxied
        lock = RootLock(key=os.urandom(32))
        init_mesh(folder / "v1", lock, mesh="chaos", voters=("v1",), url="nats://127.0.0.1:4222")
        self.voters = ["v1"]
        self._made = 1
        self._root = self._authority("v1").root(lock)
        self.network = Network(folder, self._authority("v1").accounts, servers)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._apps = {"v1": VOTER_APP}
        stack.push_async_callback(self._close)

    async def found(self) -> None:
        """Start the servers and the first voter."""
        for name in (*self.network.names, "v1"):
            await self.start(name)
        self._own_url = await self._url("driver")

    async def _url(self, name: str) -> str:
        direct = [server.url for server in self.network.servers.values()]
        return ",".join(await self.network.urls(name) if self._proxied else direct)

    def _authority(self, voter: str) -> AuthorityFolder:
        return AuthorityFolder.open(self.folder / voter / "authority")

    def node(self, name: str) -> Node:
        """A joined node, to run in this process."""
        return Node.open(state_dir=self.folder / name, nats=self._own_url)

    async def enrol(self, name: str, *, at: str | None = None, operator: bool = False) -> None:
        """Let a node join, with a token of a voter."""
        token = Invites(self._authority(at or self.voters[0])).make(
            mesh="chaos",
            name=name,
            roles=("node",),
            capabilities=capabilities_for(name, operator=operator),
            url=self._own_url,
            expires_ms=int(time.time() + 3600) * 1000,
        )
        await join(token.encode(), self.folder / name, wait_s=WAIT_S)

    async def add_node(self, name: str, app: str) -> None:
        """Let a node join, and run it with an app such as `module:function`."""
        await self.enrol(name)
        self._apps[name] = app
        await self.start(name)

    async def add_spare(self) -> str:
        """Run a new node that can become a voter. Return its name."""
        self._made += 1
        await self.add_node(name := f"v{self._made}", VOTER_APP)
        return name

    async def start(self, name: str) -> None:
        """Start a node or a server, and wait until it runs."""
        if name in self.network.names:
            await self.network.start(name)
            return
        url = await self._url(name)
        options = (
            "--dir",
            str(self.folder / name),
            "--nats",
            url,
            "--app",
            self._apps[name],
            "--wait",
            f"{WAIT_S}",
        )
        env = os.environ | {
            "PYTHONPATH": str(Path(__file__).parent),
            "MESHFOLD_CONTEXTS": str(self.folder / "contexts"),
        }
        path = self.folder / f"{name}.log"
        with path.open("ab") as log:
            command, begin = (
                guarded(sys.executable, "-m", "meshfold.mesh", "node", "run", *options),
                log.tell(),
            )
            process = subprocess.Popen(command, stdout=log, stderr=log, env=env, cwd=self.folder)  # noqa: ASYNC220 - it must be a child of this thread
        self.processes[name] = process
        await until(
            lambda: process.poll() is not None or b" runs in mesh " in path.read_bytes()[begin:],
            f"{name} runs",
        )
        if process.poll() is not None:
            raise ChildProcessError(f"{name} did not start: {path.read_bytes()[begin:][-2000:].decode()}")

    def kill(self, name: str) -> None:
        """End a node or a server with SIGKILL."""
        if name in self.network.names:
            self.network.kill(name)
        else:
            with self.processes.pop(name) as process:
                process.kill()

    def pid(self, name: str) -> int:
        """The process id of a node or a server."""
        return (self.network.servers.get(name) or self.processes[name]).pid

    def exited(self) -> list[str]:
        """The servers and nodes that have ended by themselves."""
        servers = [name for name, server in self.network.servers.items() if not server.alive]
        return servers + [name for name, process in self.processes.items() if process.poll() is not None]

    @contextlib.asynccontextmanager
    async def admin(self, at: str) -> AsyncGenerator[VoterAdmin]:
        """What `meshfold voter` uses at a voter."""
        context, _ = find_mesh(None, None, {"dir": str(self.folder / at), "nats": self._own_url})
        async with Node(
            operator_of(self._authority(at).issuer.certificate.identity_pub), context, quiet=True
        ) as node:
            session = node.session
            yield VoterAdmin(
                session.runtime, session.requester, session.voter_client, self._root, wait_s=WAIT_S
            )

    def terms(self) -> list[tuple[int, float, str]]:
        """(term, time of the monotonic clock, voter) for each time that a voter found itself leading, by term."""
        rows = [
            (*line.split(), path.stem)
            for path in self.folder.glob("*.terms")
            for line in path.read_text().splitlines()
        ]
        return sorted((int(row[0]), float(row[1]), row[2]) for row in rows if len(row) == 3)

    def leader(self) -> str:
        """The voter that led last."""
        return next((name for _, _, name in reversed(self.terms()) if name in self.voters), self.voters[0])

    async def _close(self) -> None:
        for name in list(self.processes):
            self.kill(name)
        await self.network.close()
