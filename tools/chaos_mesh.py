"""The mesh of `chaos.py`: a server, and nodes that each have their own process, folder and connection, which can be cut."""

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

from meshfold.core.concurrency.tasks import BackgroundTasks
from meshfold.mesh import Node
from meshfold.mesh.broker.server import EmbeddedServer, guarded
from meshfold.mesh.config.find_mesh import find_mesh
from meshfold.mesh.enrolment import AuthorityFolder, RootLock, capabilities_for
from meshfold.mesh.enrolment.init_mesh import init_mesh
from meshfold.mesh.enrolment.invites import Invites
from meshfold.mesh.enrolment.join_client import join
from meshfold.mesh.enrolment.local_enrolment import operator_of
from meshfold.mesh.voter.voter_admin import VoterAdmin

#: How long anything may take before the run fails.
WAIT_S: Final = 120.0
VOTER_APP: Final = "chaos_workloads:note_terms"


async def until(condition: Callable[[], object], what: str) -> None:
    """Return when the condition holds.

    :raises TimeoutError: after `WAIT_S`
    """
    end = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"waited {WAIT_S:.0f} s until {what}")
        await asyncio.sleep(0.02)


class Link:
    """A TCP proxy between one node and the server."""

    def __init__(self, port: int, jobs: BackgroundTasks) -> None:
        self._port = port
        self._jobs = jobs
        self._writers: set[asyncio.StreamWriter] = set()
        self.up = True
        self.url = ""

    async def listen(self) -> asyncio.Server:
        """Accept connections at `url`."""
        server = await asyncio.start_server(
            lambda *ends: self._jobs.start(self._serve(*ends)), "127.0.0.1", 0
        )
        self.url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        return server

    def cut(self) -> None:
        """End all connections, and refuse new ones until `up` is set again."""
        self.up = False
        for writer in self._writers:
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            if self.up:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
                await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while (data := await reader.read(1 << 16)) and not writer.is_closing():
                writer.write(data)
                await writer.drain()
        self._writers.discard(writer)


class ChaosMesh:
    """A mesh below one folder. It begins with the voter `v1`.

    :param stack: ends everything that is started
    :param proxied: whether nodes connect through a `Link`
    """

    def __init__(self, folder: Path, stack: contextlib.AsyncExitStack, *, proxied: bool) -> None:
        self.folder = folder
        self._stack = stack
        self._proxied = proxied
        self._jobs = BackgroundTasks()
        lock = RootLock(key=os.urandom(32))
        init_mesh(folder / "v1", lock, mesh="chaos", voters=("v1",), url="nats://127.0.0.1:4222")
        self.voters = ["v1"]
        self._made = 1
        self._root, self._accounts = self._authority("v1").root(lock), self._authority("v1").accounts
        self.server = EmbeddedServer.start(folder / "server", self._accounts)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.links: dict[str, Link] = {}
        self._apps = {"v1": VOTER_APP}
        stack.push_async_callback(self._close)

    def _authority(self, voter: str) -> AuthorityFolder:
        return AuthorityFolder.open(self.folder / voter / "authority")

    def node(self, name: str) -> Node:
        """A joined node, to run in this process."""
        return Node.open(state_dir=self.folder / name, nats=self.server.url)

    async def enrol(self, name: str, *, at: str | None = None, operator: bool = False) -> None:
        """Let a node join, with a token of a voter."""
        token = Invites(self._authority(at or self.voters[0])).make(
            mesh="chaos",
            name=name,
            roles=("node",),
            capabilities=capabilities_for(name, operator=operator),
            url=self.server.url,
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
        """Start the process of a node, and wait until the node runs."""
        if self._proxied and name not in self.links:
            self.links[name] = Link(self.server.port, self._jobs)
            self._stack.callback((await self.links[name].listen()).close)
        url = self.links[name].url if self._proxied else self.server.url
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
        """End a node with SIGKILL."""
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def restart_server(self) -> None:
        """Start the server again, on the same port."""
        self.server.stop()
        self.server = EmbeddedServer.start(self.folder / "server", self._accounts, port=self.server.port)

    @contextlib.asynccontextmanager
    async def admin(self, at: str) -> AsyncGenerator[VoterAdmin]:
        """What `meshfold voter` uses at a voter."""
        context, _ = find_mesh(None, None, {"dir": str(self.folder / at), "nats": self.server.url})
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
        return self.terms()[-1][2]

    async def _close(self) -> None:
        for name in list(self.processes):
            self.kill(name)
        await self._jobs.close()
        self.server.stop()
