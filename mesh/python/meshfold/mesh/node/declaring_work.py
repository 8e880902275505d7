"""The methods of `Node` that declare work which fails over: singletons, partitions, joins and queues."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from meshfold.consensus import LEASE_S
from meshfold.core import Route
from meshfold.core.durations import Duration, EventDuration, to_seconds
from meshfold.mesh.node.declaring import Declares
from meshfold.mesh.node.failover import STATE_BYTES

if TYPE_CHECKING:
    from meshfold.core import JoinInput, MailboxDescriptor
    from meshfold.mesh.consumers.failover.work import Work
    from meshfold.mesh.consumers.pipelines.join import MeshJoinPlan
    from meshfold.mesh.consumers.pipelines.operators_task import Build
    from meshfold.mesh.consumers.pipelines.shuffle import Key
    from meshfold.mesh.consumers.pipelines.task import TaskSpec
    from meshfold.mesh.consumers.queues.work_queue import WorkQueue

__all__ = ("DeclaresWork",)

T = TypeVar("T")


class DeclaresWork(Declares):
    """A base of `Node`."""

    def _starter(
        self, lease_s: float, keep: Duration, keep_bytes: int | None
    ) -> Callable[[Sequence[TaskSpec]], Work]:
        """Return a function that declares a work with these settings."""
        from meshfold.core import route
        from meshfold.mesh.store.options import ShareOptions

        defaults = route("work/outputs/defaults", bytes, keep=keep, keep_bytes=keep_bytes)
        options = ShareOptions.of(defaults).in_checkpoints()
        return lambda specs: self._declare(
            specs[0].name.work, lambda session: session.failover.works.start(specs, lease_s, options)
        )

    def singleton(
        self,
        name: str,
        *,
        outputs: Iterable[Route[Any]] | None = None,
        lease: Duration = LEASE_S,
        keep: Duration = "7d",
        keep_bytes: int | None = None,
        state_bytes: int = STATE_BYTES,
        afresh: bool = False,
    ) -> Callable[[Build], Work]:
        """Decorate a function that installs operators. They run on one of the nodes that declare this name, and fail over.

        The function gets an empty graph: once now, and at each takeover. The routes that it reads must be durable. They are read
        from their first stored event, in the order of the store. Position, state and outputs are committed in one write, so
        their readers get each output once. Other effects of functions and observers may repeat.

        :param name: `a-z 0-9 . _ / -`, short enough for one part of a route
        :param outputs: the routes to store for other nodes. None: all that operators write, except those of the layer `internal`
        :param lease: the time after which another node takes over from one that has failed, from 0.2 to 60
        :param keep: how long the broker keeps outputs that have no `keep` of their own, and `keep_bytes` how many, as for `share`
        :param state_bytes: limit for the state and the outputs of one commit, 1 to 60 MiB. The store holds up to four times as much
        :param afresh: drop the saved state of operators that this version has changed. Otherwise the work fails here, and names them
        :raises GrantDenied: if no role of this node `runs` the name, `publishes` the outputs and `reads` the inputs
        :raises WiringError: if the name is invalid or in use here, or the function reads no route or installs a queue
        :raises ConfigError: for a lease out of range
        """
        lease = to_seconds(lease, "lease")
        from meshfold.mesh.consumers.pipelines.operators_task import OperatorWiring, singleton_spec

        start = self._starter(lease, keep, keep_bytes)
        return lambda build: start(
            [singleton_spec(name, OperatorWiring.of(name, build, outputs, afresh=afresh), state_bytes)]
        )

    def partitioned(
        self,
        name: str,
        *,
        route: Route[Any] | Mapping[Route[Any], Key],
        by: Key = None,
        partitions: int = 16,
        outputs: Iterable[Route[Any]] | None = None,
        lease: Duration = LEASE_S,
        keep: Duration = "7d",
        keep_bytes: int | None = None,
        state_bytes: int = STATE_BYTES,
        afresh: bool = False,
    ) -> Callable[[Build], Work]:
        """Like `singleton`, but with a graph for each partition of the keys. The partitions are spread over the declaring nodes.

        Events with the same key reach the same partition, in order. Every partition gets all events of the other inputs.

        :param route: the input to partition, or several inputs with the `by` of each
        :param by: an expression, or a function of the value that returns a text or an int. None: the key of the event
        :param partitions: 1 to 64. To change the number, pass `afresh=True`
        :raises WiringError: also if the function does not read `route`
        """
        lease = to_seconds(lease, "lease")
        from meshfold.mesh.consumers.pipelines.operators_task import OperatorWiring
        from meshfold.mesh.consumers.pipelines.shuffle import partitioned_specs

        start = self._starter(lease, keep, keep_bytes)
        keys = {route: by} if isinstance(route, Route) else dict(route)
        return lambda build: start(
            partitioned_specs(
                name, OperatorWiring.of(name, build, outputs, afresh=afresh), keys, partitions, state_bytes
            )
        )

    def plan_join(
        self,
        name: str,
        left: JoinInput,
        right: JoinInput,
        *,
        within: EventDuration | None = None,
        partitions: int = 16,
        lease: Duration = LEASE_S,
        keep: Duration = "7d",
        keep_bytes: int | None = None,
        state_bytes: int = STATE_BYTES,
        afresh: bool = False,
    ) -> MeshJoinPlan:
        """Choose how to join two durable routes, like `graph.shapes.plan_join`. The plan runs as `partitioned` work.

        :raises WiringError: if no kind of join is correct for the inputs
        """
        lease = to_seconds(lease, "lease")
        from meshfold.mesh.consumers.pipelines.join import MeshJoinPlan

        start = self._starter(lease, keep, keep_bytes)
        return MeshJoinPlan(name, left, right, within, partitions, state_bytes, start, afresh=afresh)

    def queue(
        self,
        name: str,
        jobs: Route[T],
        descriptor: MailboxDescriptor | None = None,
        *,
        results: Route[Any] | None = None,
        poison: Route[T] | None = None,
        groups: Iterable[str] | None = None,
        host: bool = True,
        lease: Duration = LEASE_S,
        keep: Duration = "7d",
        keep_bytes: int | None = None,
    ) -> WorkQueue[T]:
        """Declare a mailbox for the events of a durable route, with consumers on any node.

        It runs on one node at a time like a `singleton`, which describes `name`, `lease`, `keep` and the errors. A job is
        delivered until it is acknowledged or becomes a dead letter. Its result is published once.

        :param descriptor: None: `mpmc_unique` with a capacity of 1024. Jobs beyond the capacity wait in their route
        :param results: the route for the values of `job.ack(result)`
        :param poison: a route that gets a copy of each dead letter
        :param groups: the consumer groups, each of which gets every job, even while it has no consumer. None: `consumers`, or
            none for `mpmc_replicated`
        :param host: whether the queue may run on this node. False needs only the grants of `WorkQueue.consumer`
        :raises SchemaMismatch: if `poison` has another schema than `jobs`
        """
        lease = to_seconds(lease, "lease")
        from meshfold.mesh.consumers.queues.settings import QueueSettings

        settings = QueueSettings.of(name, jobs, descriptor, results, poison, groups)
        start = self._starter(lease, keep, keep_bytes) if host else None
        return self._declare(name, lambda session: session.failover.queues.declare(settings, start))
