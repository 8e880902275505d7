"""All queues that a node has declared."""

from collections.abc import Awaitable, Callable
from typing import Any

from meshfold_consensus import ElectionClient
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import WiringError
from meshfold_mesh.consumers.pipelines.graph_definition import GraphDefinition
from meshfold_mesh.consumers.queues.definition import QueueDefinition
from meshfold_mesh.consumers.queues.host_client import HostClient
from meshfold_mesh.consumers.queues.server import QueueServer
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.consumers.queues.work_queue import WorkQueue
from meshfold_mesh.consumers.task_consumer import TaskConsumer
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.queues import TASK
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("Queues",)


class Queues:
    """Creates queues, and closes them with the node.

    :param find: returns the online member with a tag
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        requester: Requester,
        responder: Responder,
        electorate: ElectionClient,
        find: Callable[[bytes], Awaitable[Identity | None]],
    ) -> None:
        self._me = me
        self._trust = trust
        self._requester = requester
        self._responder = responder
        self._electorate = electorate
        self._find = find
        self._server = QueueServer(me.name, trust.book, responder)
        self._queues: dict[str, WorkQueue[Any]] = {}
        self._scope = scope.child("consumers")
        scope.defer(self._close_all)

    def host_of(self, name: str) -> HostClient:
        """Return a connection to the host of a queue."""
        return HostClient(
            name=TaskName(name, TASK),
            me=self._me,
            directory=self._trust.directory,
            requester=self._requester,
            responder=self._responder,
            electorate=self._electorate,
            find=self._find,
        )

    def declare(
        self, settings: QueueSettings, start: Callable[[list[GraphDefinition]], TaskConsumer] | None
    ) -> WorkQueue[Any]:
        """Declare a queue; see `Node.queue`.

        :param start: makes this node a candidate for running it
        """
        name = settings.name
        if name in self._queues and not self._queues[name].closed:
            raise WiringError(f"this node has already declared {name}", fix="close it first", item=name)
        consumer = None if start is None else start([QueueDefinition(settings)])
        if consumer is not None:
            self._server.hosted[name] = consumer
        self._queues[name] = WorkQueue(
            self._me, self._trust, self._scope, self.host_of(name), settings, consumer
        )
        return self._queues[name]

    async def _close_all(self) -> None:
        """Close all consumers, and hand the queues over to other nodes."""
        await all_of([queue.close() for queue in list(self._queues.values()) if not queue.closed])
