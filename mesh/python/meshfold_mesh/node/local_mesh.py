"""`LocalMesh`: the server, authority and context of a mesh on this machine.

`meshfold up` and the tests use it.
"""

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from meshfold_mesh.base.folders import FolderLock, state_folder
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder, local_voters
from meshfold_mesh.member.enrolment.local_enrolment import enrol_without_grant, grant_locally
from meshfold_mesh.node import Node
from meshfold_mesh.transport.broker import EmbeddedServer
from meshfold_security import Capability, Grant

__all__ = ("LocalMesh",)


class LocalMesh:
    """A development mesh on this machine, with an embedded NATS server.

    Stopping it stops the server and removes the context, but the state remains in the directory. The mesh is
    open: every node may read every route and lead every election.

    :param state_dir: the state directory. It is created if needed, and locked while the mesh runs
    :param name: the name of the mesh, for `--context`
    :param voters: the names of the voters. Their number must be odd, and a majority must be running
    :param port: the port of the server. None lets the operating system choose one
    :param sync_interval: with `always`, the server syncs each message to disk before acknowledging it. With a
        duration such as `1s`, writes are faster, but a power failure loses up to that interval, and producers
        must resend those events from their outboxes
    """

    def __init__(
        self,
        state_dir: Path,
        *,
        name: str = "local",
        voters: Sequence[str] = ("hub",),
        port: int | None = None,
        sync_interval: str = "always",
    ) -> None:
        self.state_dir = state_folder(state_dir)
        self.name = name
        self.voters = tuple(voters)
        self._port = port
        self._sync_interval = sync_interval
        self._lock = FolderLock(self.state_dir, "mesh")
        self._authority: AuthorityFolder | None = None
        self._voters_raw: tuple[bytes, ...] = ()
        self.server: EmbeddedServer | None = None
        self.context: Context | None = None

    def start(self) -> Context:
        """Create or open the mesh, start the server, and write the context.

        :raises ConfigError: if the folder cannot be used or is in use, the sync interval is invalid, or the
            server is not installed or does not start
        """
        self._lock.acquire()
        now_ms = time.time_ns() // 1_000_000
        self._authority = AuthorityFolder.open_or_found(self.state_dir, now_ms)
        self._voters_raw = local_voters(self._authority, self.state_dir, self.voters, now_ms)
        self._start_server(self._port)
        assert self.server is not None
        self.announce(self.server.url)
        assert self.context is not None
        return self.context

    def _start_server(self, port: int | None) -> None:
        assert self._authority is not None
        self.server = EmbeddedServer.start(
            self.state_dir / "server", self._authority.accounts, port=port, sync_interval=self._sync_interval
        )

    def restart_server(self) -> int:
        """Restart a server that has died, and return its port, which does not change.

        :raises ConfigError: if the server does not start
        """
        assert self.server is not None
        port = self.server.port
        self.server.stop()
        self._authority = AuthorityFolder.open(self.state_dir / "authority")
        self._start_server(port)
        return port

    def announce(self, url: str) -> None:
        """Write the context file, so that nodes connect to this URL."""
        assert self._authority is not None
        self.context = Context(
            self.name,
            self._authority.cluster,
            url,
            self.state_dir,
            self._authority.path,
            self._voters_raw,
            os.getpid(),
            time.time_ns(),
            embedded=True,
        )
        self.context.save()

    def node(self, name: str, *, granted: bool = True) -> Node:
        """Return a node of this mesh that is not yet connected.

        :param granted: with False, a new node does not get the grant that opens the mesh to it, now or at a
            later start. It may do only what `grant`, `meshfold grant issue` or the rules allow
        """
        assert self.context is not None
        if not granted:
            enrol_without_grant(self.context, name, time.time_ns() // 1_000_000)
        return Node.open(name, context=self.context.path)

    def grant(self, name: str, *capabilities: Capability) -> Grant:
        """Issue an additional grant to a node that is not open yet.

        For a running node, use `meshfold grant issue`.
        """
        assert self.context is not None
        return grant_locally(self.context, name, capabilities, time.time_ns() // 1_000_000)

    def stop(self) -> None:
        """Stop the server and remove the context. Idempotent."""
        if self.context is not None:
            self.context.remove()
            self.context = None
        if self.server is not None:
            self.server.stop()
            self.server = None
        self._lock.release()

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()
