"""The work and the queues of a node. Their code is imported when the node declares the first one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from meshfold.core import Graph
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import WiringError
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.presence.discovery import Discovery
from meshfold.mesh.protocol.report import TaskRow
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.rpc.voter_client import VoterClient

if TYPE_CHECKING:
    from meshfold.mesh.store.routes import DurableRoutes
    from meshfold.mesh.work.queues.queues import Queues
    from meshfold.mesh.work.task import TaskSpec
    from meshfold.mesh.work.term import Term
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
        scope: Scope,
        requester: Requester,
        responder: Responder,
        voters: VoterClient,
        electorate: MeshElectorate,
        discovery: Discovery,
        durable: Callable[[], DurableRoutes],
    ) -> None:
        self._runtime = runtime
        self._works_scope = scope.child("failover")
        self._queues_scope = scope.child("queues")
        self._requester = requester
        self._responder = responder
        self._voters = voters
        self._electorate = electorate
        self._discovery = discovery
        self._durable = durable

    @cached_property
    def works(self) -> Works:
        """The declared work."""
        from meshfold.mesh.work.works import Works

        return Works(self._runtime, self._works_scope, self._durable(), self._voters, self._electorate)

    @cached_property
    def queues(self) -> Queues:
        """The declared queues."""
        from meshfold.mesh.work.queues.queues import Queues

        electorate = self._electorate
        find = self._discovery.find
        return Queues(
            self._runtime,
            self._queues_scope,
            self._requester,
            self._responder,
            electorate,
            lambda tag: find(id=tag.hex()),
        )

    def starter(
        self, lease_s: float, keep: str, keep_bytes: int | None
    ) -> Callable[[Sequence[TaskSpec]], Work]:
        """Return a function that starts a work with these settings."""
        from meshfold.mesh.store.options import ShareOptions

        options = ShareOptions.of("effectively_once", keep, keep_bytes, None, None, None)
        return lambda specs: self.works.start(specs, lease_s, options)

    def terms(self) -> list[Term]:
        """Return the terms of the tasks that this node runs."""
        return self.works.terms() if "works" in vars(self) else []

    def producer_ended(self, tag: bytes, incarnation: bytes, clean: bool) -> None:
        """Tell the tasks that an incarnation of a producer has ended."""
        for term in self.terms():
            term.producer_ended(tag, incarnation, clean=clean)

    def graphs(self) -> list[Graph]:
        """Return the node's own graph, and then those of its tasks."""
        return [self._runtime.graph, *(term.graph for term in self.terms())]

    def graph(self, task: str | None) -> Graph:
        """Return the graph of the task `WORK/TASK`, or with None the node's own.

        :raises WiringError: if this node does not run the task
        """
        if task is None:
            return self._runtime.graph
        for term in self.terms():
            if term.spec.name.text == task:
                return term.graph
        raise WiringError(
            f"{self._runtime.name} does not run the task {task[:100]}",
            fix="`meshfold audit flow` names the tasks and their nodes",
            item="task",
        )

    def task_rows(self) -> list[TaskRow]:
        """Return a row for each task that this node runs."""
        return self.works.task_rows() if "works" in vars(self) else []
