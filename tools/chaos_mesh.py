"""The mesh of `chaos.py`: servers, and nodes that each have their own process, folder and connection,
which can be cut.
"""

import asyncio
import contextlib
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final

from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Node
from meshfold.security import Capability, Grant
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder, RootLock, capabilities_for
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.member.enrolment.local_enrolment import operator_of
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.grants import GRANT_ISSUE, IssueGrant
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_mesh.voter.voter_admin import VoterAdmin
from meshfold_ops.cli import main
from meshfold_security import AT_ONCE
from tools.chaos_network import Network

#: How long anything may take before the run fails.
WAIT_S: Final = 180.0
VOTER_APP: Final = "tools.chaos_workloads:record_terms"

# Nodes are forked from a process that has done their imports.
# Otherwise these take most of the CPU time of a run.
_FORKS: Final = multiprocessing.get_context("forkserver")
_PRELOADED: Final = (
    "ops.cli.app",
    "ops.cli.node_run",
    "mesh.node.node",
    "mesh.node.session",
    "mesh.voter.store",
)


async def until(condition: Callable[[], object], what: str) -> None:
    """Return when the condition holds.

    :raises TimeoutError: after `WAIT_S`
    """
    end = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"waited {WAIT_S:.0f} s until {what}")
        await asyncio.sleep(0.05)


async def _retry(attempt: Callable[[], Awaitable[object]]) -> None:
    """Repeat a command, as an operator would, while a node that it needs is down or slow."""
    end = time.monotonic() + 2 * WAIT_S
    while True:
        try:
            await attempt()
            return
        except MeshfoldError as error:
            if (
                not (isinstance(error, TRANSIENT) or error.fields.get("because") == "silent")
                or time.monotonic() > end
            ):
                raise
            await asyncio.sleep(1.0)


async def ask_voters[RequestT, ResponseT](
    driver: Node, call: Call[RequestT, ResponseT], request: RequestT
) -> None:
    """Send a command to the voters until they have done it."""
    await _retry(lambda: driver.admin.query(call, request))


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _run_node(folder: Path, name: str, url: str, app: str) -> None:
    """Run `meshfold node run` in this process."""
    threading.Thread(target=_end_with_parent, daemon=True).start()
    os.chdir(folder)
    os.environ["MESHFOLD_CONTEXTS"] = str(folder / "contexts")
    with Path(f"{name}.log").open("ab") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())
    sys.argv = [
        "meshfold",
        "node",
        "run",
        f"--state-dir={name}",
        f"--nats={url}",
        f"--app={app}",
        f"--wait={WAIT_S}",
    ]
    main()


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
        _FORKS.set_forkserver_preload([f"meshfold_{name}" for name in _PRELOADED])
        lock = RootLock(key=os.urandom(32))
        init_mesh(
            folder / "v1", lock, mesh="chaos", voters=("v1",), url="nats://127.0.0.1:4222", is_open=True
        )
        self.voters = ["v1"]
        self._made = 1
        self._root = self._authority("v1").root(lock)
        self.network = Network(folder, self._authority("v1").accounts, servers)
        self.processes: dict[str, BaseProcess] = {}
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
            capabilities=capabilities_for(name, is_open=True, operator=operator),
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
        path = self.folder / f"{name}.log"
        path.touch()
        begin = path.stat().st_size
        process = self.processes[name] = _FORKS.Process(
            target=_run_node, args=(self.folder, name, url, self._apps[name])
        )
        process.start()
        await until(
            lambda: not process.is_alive() or b" runs in mesh " in path.read_bytes()[begin:], f"{name} runs"
        )
        if not process.is_alive():
            raise ChildProcessError(f"{name} did not start: {path.read_bytes()[begin:][-2000:].decode()}")

    def kill(self, name: str) -> None:
        """End a node or a server with SIGKILL."""
        if name in self.network.names:
            self.network.kill(name)
        else:
            process = self.processes.pop(name)
            process.kill()
            process.join()

    def pid(self, name: str) -> int:
        """The process id of a node or a server."""
        pid = (self.network.servers.get(name) or self.processes[name]).pid
        assert pid is not None
        return pid

    def exited(self) -> list[str]:
        """The servers and nodes that have ended by themselves."""
        servers = [name for name, server in self.network.servers.items() if not server.alive]
        return servers + [name for name, process in self.processes.items() if not process.is_alive()]

    async def change_voters(self, at: str, change: Callable[[VoterAdmin], Awaitable[None]]) -> None:
        """Make a change as `meshfold voter` does at a voter."""
        context, _ = find_mesh(None, None, {"state_dir": str(self.folder / at), "nats": self._own_url})
        operator = operator_of(self._authority(at).issuer.certificate.identity_pub)

        async def attempt() -> None:
            async with Node(operator, context, quiet=True) as node:
                await change(node.admin.voters(self._root, wait_s=WAIT_S))

        await _retry(attempt)

    async def grant(self, driver: Node, name: str, capability: Capability, *, at: str | None = None) -> Grant:
        """Issue a grant with the issuer of a voter."""
        grant = self._authority(at or self.voters[0]).issuer.issue_grant(
            MemberFolder.open(self.folder / name).enrolment().identity.node_pub,
            (capability,),
            not_before_ms=AT_ONCE,
            not_after_ms=int(time.time() + 86_400) * 1000,
            policy_epoch=driver.admin.policy.policy_epoch,
        )
        await ask_voters(driver, GRANT_ISSUE, IssueGrant(grant.raw))
        return grant

    def terms(self) -> list[tuple[int, float, str]]:
        """(term, time of the monotonic clock, voter) for each time that a voter found itself
        leading, by term.
        """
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
