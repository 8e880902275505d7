"""The work and the queues of a node. Their code is imported when the node declares the first one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

from meshfold.mesh.node.discovery import Discovery
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.runtime.runtime import Runtime

if TYPE_CHECKING:
    from meshfold.mesh.durable import DurableLog
    from meshfold.mesh.queues.queues import Queues
    from meshfold.mesh.work.task import TaskSpec
    from meshfold.mesh.work.work import Work
    from meshfold.mesh.work.works import Works

__all__ = ("STATE_BYTES", "Failover")

#: The default limit for the state of a task.
STATE_BYTES = 8 * 1024 * 1024


class Failover:
    """Creates the parts for stateful work on first use."""

    def __init__(
        self,
        runtime: Runtime,
        requester: Requester,
        responder: Responder,
        voters: VoterClient,
        discovery: Discovery,
        log: Callable[[], DurableLog],
    ) -> None:
        self._runtime = runtime
        self._requester = requester
        self._responder = responder
        self._voters = voters
        self._discovery = discovery
        self._log = log

    @cached_property
    def works(self) -> Works:
        """The declared work."""
        from meshfold.mesh.work.works import Works

        return Works(self._runtime, self._log(), self._voters)

    @cached_property
    def queues(self) -> Queues:
        """The declared queues."""
        from meshfold.mesh.queues.queues import Queues

        electorate, find = MeshElectorate(self._voters), self._discovery.find
        return Queues(
            self._runtime, self._requester, self._responder, electorate, lambda tag: find(id=tag.hex())
        )

    def starter(
        self, lease_s: float, keep: str, keep_bytes: int | None
    ) -> Callable[[Sequence[TaskSpec]], Work]:
        """Return a function that starts a work with these settings."""
        from meshfold.mesh.durable.options import ShareOptions

        retention = ShareOptions.of("effectively_once", keep, keep_bytes, None, None, None).retention
        return lambda specs: self.works.start(specs, lease_s, retention)

    def figures(self) -> list[dict[str, Any]]:
        """Return the rows of `Works.figures`."""
        return self.works.figures() if "works" in vars(self) else []

    async def close(self) -> None:
        """Hand everything over to other nodes."""
        if "queues" in vars(self):
            await self.queues.close()
        if "works" in vars(self):
            await self.works.close()
