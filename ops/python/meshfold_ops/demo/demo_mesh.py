"""Starts, restarts and stops the processes of `meshfold up`.

The start order is the NATS server, the wire tap, the context, the voters (including the hub), the other
members, and the outsider. An empty mesh has no wire tap. Each process is restarted at most once.
"""

import asyncio
import json
import secrets
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.base.folders import state_folder
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.local_enrolment import enrol_without_grant
from meshfold_mesh.node.apps.host_sampler import routes_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_ops.demo.members import OUTSIDER, UpMembers
from meshfold_ops.demo.node_process import NodeProcess
from meshfold_ops.demo.stale_state import PREFIX, remove_stale
from meshfold_ops.demo.summary import DeniedAction, Takeover
from meshfold_ops.demo.wire_tap import WireTap

__all__ = ("DemoMesh", "Stopped")


class Stopped(Exception):
    """The mesh was stopped before all nodes were ready."""


class DemoMesh:
    """A NATS server, the wire tap in front of it, and one process per node.

    :param folder: the state directory; None creates a temporary one
    :param sync_interval: as for `LocalMesh`
    :param say: prints a message
    :param stop: once it is set, nothing is started any more
    """

    def __init__(
        self,
        members: UpMembers,
        folder: Path | None,
        sync_interval: str,
        environment: dict[str, str],
        say: Callable[[str], None],
        stop: asyncio.Event,
    ) -> None:
        self._environment = environment
        self._say = say
        self._stop = stop
        remove_stale()
        self._temporary = tempfile.TemporaryDirectory(prefix=PREFIX) if folder is None else None
        self._folder = (
            state_folder(folder)
            if folder is not None
            else Path(self._temporary.name if self._temporary else ".")
        )
        self._names = members.names
        self._voters = members.voters
        self._marks = {name: secrets.token_hex(16) for name in (*routes_of(), "pressure")}
        encrypted = [mark for name, mark in self._marks.items() if name != "heartbeat"]
        self.tap = WireTap(encrypted, self._marks["heartbeat"]) if members.is_demo else None
        self._mesh = LocalMesh(self._folder, voters=self._voters, sync_interval=sync_interval)
        self.children: dict[str, NodeProcess] = {}
        #: the actions of the outsider that were denied
        self.refused: list[DeniedAction] = []
        #: the worker that has most recently become the leader
        self._leader = ""
        self._leader_changed = asyncio.Event()
        self._died: set[str] = set()
        #: whether a process has died twice
        self.failed = False

    @property
    def context(self) -> Context:
        """The context of the started mesh."""
        assert self._mesh.context is not None
        return self._mesh.context

    async def start(self) -> None:
        """Start all processes, and wait until they are ready.

        :raises Stopped: if `stop` is set before that
        """
        context = self._mesh.start()
        server = self._mesh.server
        assert server is not None
        marks = None
        if self.tap is not None:
            self._mesh.announce(await self.tap.start(server.port))
            marks = self._folder / "marks.json"
            marks.touch(mode=0o600)
            marks.write_text(json.dumps(self._marks))
        if OUTSIDER in self._names:
            enrol_without_grant(context, OUTSIDER, time.time_ns() // 1_000_000)
        self.children = {
            name: NodeProcess(name, context.path, marks, self._folder, self._on_message, self._environment)
            for name in self._names
        }
        # Several voters only get ready together.
        for name in self._voters:
            await self.children[name].start()
        for name in self._voters:
            await self._or_stop(self.children[name].wait_ready())
        for name in self._names:
            if name not in self._voters:
                await self.children[name].start()
        for child in self.children.values():
            await self._or_stop(child.wait_ready())

    async def _or_stop(self, operation: Awaitable[None]) -> None:
        """Wait for an operation, and raise `Stopped` if the mesh is stopped first."""
        await first_of(self._stop.wait(), operation)
        if self._stop.is_set():
            raise Stopped

    def _on_message(self, message: dict[str, Any]) -> None:
        if message["event"] == "refused":
            self.refused.append(msgspec.convert(message, DeniedAction))
        elif message["event"] == "leading":
            self._leader = message["node"]
            self._leader_changed.set()

    async def kill_leader(self) -> Takeover:
        """Kill the leader of the workers, wait until the other one leads, and start the first again."""
        await self._leader_changed.wait()
        killed = self.children[self._leader]
        begin = time.monotonic()
        await killed.kill()
        while self._leader == killed.name:
            self._leader_changed.clear()
            await self._leader_changed.wait()
        takeover = Takeover(killed.name, self._leader, round(time.monotonic() - begin, 2))
        await killed.start()
        await killed.wait_ready()
        return takeover

    async def repair(self) -> None:
        """Restart processes that have exited, at most once each."""
        if self._mesh.server is not None and not self._mesh.server.alive and self._may_restart("the server"):
            try:
                port = self._mesh.restart_server()
                if self.tap is not None:
                    self.tap.target_port = port
            except MeshfoldError as error:
                self._say(f"the server died a second time, while it was restarted: shutting down ({error})")
                self.failed = True
        for child in self.children.values():
            if not (child.alive or self.failed or self._stop.is_set()) and self._may_restart(child.name):
                await child.start()

    def _may_restart(self, name: str) -> bool:
        """Report that a process died, and return whether to restart it. A second crash fails the run."""
        self.failed = name in self._died
        self._died.add(name)
        self._say(
            f"{name} died a second time: shutting down" if self.failed else f"{name} died: restarting it"
        )
        return not self.failed

    async def close(self) -> None:
        """Stop all processes, and remove a temporary folder."""
        for child in reversed(list(self.children.values())):
            await child.stop()
        if self.tap is not None:
            await self.tap.stop()
        self._mesh.stop()
        if self._temporary is not None:
            self._temporary.cleanup()
