"""`ConsumerRuntime`: hosts the consumers of a node, and imports their code when the first is declared."""

import threading
from typing import TYPE_CHECKING

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.graph import Graph
from meshfold_core.imports import without_collections
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.presence.discovery import Discovery
from meshfold_mesh.presence.waiting_origins import WaitingOrigins
from meshfold_mesh.protocol.node_queries import DURABLE_OFFSET, OffsetQuery, ReadOffset
from meshfold_mesh.protocol.report import TaskRow
from meshfold_mesh.rpc.election import MeshElectionClient
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Identity, Keyring

if TYPE_CHECKING:
    from meshfold_mesh.consumers.queues.queues import Queues
    from meshfold_mesh.consumers.registry import ConsumerRegistry
    from meshfold_mesh.consumers.runner import TaskRunner, WithdrawResults
    from meshfold_mesh.consumers.task_client import TaskClient
    from meshfold_mesh.durable.lazy_log import LazyLog

__all__ = ("ConsumerRuntime",)


class ConsumerRuntime:
    """Creates the consumer components on first use."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        keyring: Keyring,
        diagnostics: Diagnostics,
        scope: Scope,
        requester: Requester,
        responder: Responder,
        voters: VoterClient,
        discovery: Discovery,
        store: LazyLog,
        withdraw_results: WithdrawResults,
    ) -> None:
        self._me = me
        self._trust = trust
        self._keyring = keyring
        self._diagnostics = diagnostics
        self._consumers_scope = scope.child("failover")
        self._queues_scope = scope.child("queues")
        self._requester = requester
        self._responder = responder
        self._voters = voters
        #: runs the campaigns of this node, for its consumers and for `Node.election`
        self.electorate = MeshElectionClient(voters)
        self._discovery = discovery
        self.waiting = WaitingOrigins(me, trust.directory, discovery)
        self._store = store
        self._withdraw_results = withdraw_results
        self._consumers: ConsumerRegistry | None = None
        self._queues: Queues | None = None
        #: Guards the creation of both components, because any thread may be the first to use them.
        self._creating = threading.Lock()

    @property
    def consumers(self) -> ConsumerRegistry:
        """The declared consumers."""
        if self._consumers is None:
            with self._creating:
                self._consumers = self._consumers or self._create_consumers()
        return self._consumers

    def _create_consumers(self) -> ConsumerRegistry:
        with without_collections():
            from meshfold_mesh.consumers.fair_scheduler import FairScheduler
            from meshfold_mesh.consumers.registry import ConsumerRegistry
            from meshfold_mesh.consumers.task_consumer import ConsumerHost

        host = ConsumerHost(
            self._me,
            self._trust,
            self._keyring,
            self._diagnostics,
            self._store.routes,
            self._voters,
            self.electorate,
            FairScheduler(),
            self._ask_reader,
            self.waiting,
            self._withdraw_results,
        )
        return ConsumerRegistry(host, self._consumers_scope, self._responder)

    @property
    def queues(self) -> Queues:
        """The declared queues."""
        if self._queues is None:
            with self._creating:
                self._queues = self._queues or self._create_queues()
        return self._queues

    def _create_queues(self) -> Queues:
        from meshfold_mesh.consumers.queues.queues import Queues

        return Queues(
            me=self._me,
            trust=self._trust,
            scope=self._queues_scope,
            requester=self._requester,
            responder=self._responder,
            electorate=self.electorate,
            find=self._find,
        )

    def task_client(self, name: TaskName) -> TaskClient:
        """Return a client for whichever node runs a task."""
        from meshfold_mesh.consumers.task_client import TaskClient

        directory = self._trust.directory
        return TaskClient(
            name=name,
            me=self._me,
            directory=directory,
            requester=self._requester,
            responder=self._responder,
            electorate=self.electorate,
            find=self._find,
        )

    async def _ask_reader(self, name: str, asked: OffsetQuery) -> ReadOffset | None:
        identity = self._trust.directory.by_name(name, self._trust.book.policy.revoked)
        try:
            identity = identity or await self._discovery.find(name=name)
            return None if identity is None else await self._requester.ask(identity, DURABLE_OFFSET, asked)
        except MeshfoldError:
            return None

    async def _find(self, tag: bytes) -> Identity | None:
        return await self._discovery.find(id=tag.hex())

    @property
    def is_used(self) -> bool:
        """Whether this node has had a consumer or a queue."""
        return self._consumers is not None or self._queues is not None

    def declared(self) -> list[str]:
        """Return the names of the consumers for which this node is a candidate, including failed ones."""
        return [] if self._consumers is None else self._consumers.failover_names()

    def runners(self) -> list[TaskRunner]:
        """Return the tasks that this node runs."""
        return [] if self._consumers is None else self._consumers.runners()

    def producer_ended(self, tag: bytes, incarnation: bytes, clean: bool) -> None:
        """Notify the tasks that an incarnation of a producer has ended."""
        for runner in self.runners():
            runner.producer_ended(tag, incarnation, clean=clean)

    def graphs(self) -> list[Graph]:
        """Return the node's own graph, and then those of its tasks."""
        return [self._me.graph, *self.task_graphs().values()]

    def current_graphs(self) -> list[Graph]:
        """Return `graphs` without those that warn of a replay, in which every origin seems to be behind."""
        tasks = (
            graph
            for name, graph in self.task_graphs().items()
            if all(problem.subject != f"{name}: rewind" for problem in graph.problems.open())
        )
        return [self._me.graph, *tasks]

    def task_graphs(self) -> dict[str, Graph]:
        """Return the graphs of the pipelines and queues that this node runs, by `NAME/TASK`."""
        graphs = ((runner.definition.name.text, runner.graph) for runner in self.runners())
        return {name: graph for name, graph in graphs if graph is not None}

    async def close_early(self) -> None:
        """See `ConsumerRegistry.close_early`."""
        if self._consumers is not None:
            await self._consumers.close_early()

    def graph(self, task: str | None) -> Graph:
        """Return the graph of the task `CONSUMER/TASK`, or the node's own graph for None.

        :raises WiringError: if this node does not run the task
        """
        if task is None:
            return self._me.graph
        if (graph := self.task_graphs().get(task)) is not None:
            return graph
        raise WiringError(
            f"{self._me.name} does not run the task {task[:100]}",
            fix="`meshfold status --flow` names the tasks and their nodes",
            item="task",
        )

    def task_rows(self, *, with_progress: bool) -> list[TaskRow]:
        """Return a row for each task that this node runs."""
        return [] if self._consumers is None else self._consumers.task_rows(with_progress=with_progress)

    def dead_letter_rows(self) -> dict[TaskName, TaskRow | None]:
        """Return the tasks that this node runs, each with its row if it has dead letters."""
        return {} if self._consumers is None else self._consumers.dead_letter_rows()
