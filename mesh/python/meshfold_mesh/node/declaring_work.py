"""The methods of `Node` that declare consumers with a state: pipelines, joins and queues."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from meshfold_consensus import LEASE_S
from meshfold_core.durations import Duration, EventDuration
from meshfold_core.model.route import Route
from meshfold_mesh.node.everyday import Everyday

if TYPE_CHECKING:
    from meshfold_core.flow.mailbox import DeliveryMode, OrderingPolicy
    from meshfold_core.model.failure_policy import Retry
    from meshfold_core.shapes.join_plan import JoinInput
    from meshfold_mesh.consumers.consumer import Consumer
    from meshfold_mesh.consumers.options import ConsumerOptions, Since
    from meshfold_mesh.consumers.partitions.keys import PartitionBy
    from meshfold_mesh.consumers.pipelines.graph_definition import GraphDefinition
    from meshfold_mesh.consumers.pipelines.join import MeshJoinPlan
    from meshfold_mesh.consumers.pipelines.operators_task import Build
    from meshfold_mesh.consumers.queues.work_queue import WorkQueue
    from meshfold_mesh.node.session import Session

__all__ = ("DeclaresWork",)

T = TypeVar("T")


class DeclaresWork(Everyday):
    """A base of `Node`."""

    def _start_consumer(self, options: ConsumerOptions, tasks: Sequence[GraphDefinition]) -> Consumer:
        return self._declare_once(
            f"the consumer {options.name}",
            lambda pipes: pipes.start_consumer(options, tasks),
            lambda _: options.partitions is None,
        )

    def pipeline(
        self,
        name: str,
        *,
        retry: Retry | None = None,
        since: Since = None,
        failover: bool = False,
        partitions: int | None = None,
        by: PartitionBy = None,
        outputs: Iterable[Route[Any]] | None = None,
        lease: Duration = LEASE_S,
        state_bytes: int | None = None,
        reset_state: bool = False,
    ) -> Callable[[Build], Consumer]:
        """Decorate a function that installs pipelines or actors.

        Together they are one consumer, with one checkpoint.

        The function gets an empty graph: once now, and again whenever the consumer is restored from a
        checkpoint. Its durable inputs are read in the order of the store. Offset, state, dead letters and
        outputs are saved in one write, and outputs are sent only after it, so readers get each output once.
        Other effects of functions may repeat.

        It may also read live routes and latest values, as for a lookup table, and publish on such routes.
        Live events arrive at most once. Of several replicas, one at a time runs it, unless it has partitions.

        :param name: `a-z 0-9 . _ / -`, about 40 characters at most.
            A consumer with a new name has no offset and no state
        :param retry: how often a function, a window, a timer or an actor without its own policy is retried if
            it raises, before there is a dead letter. A failed attempt leaves no trace in state or outputs.
            None: `Retry(3)`
        :param since: where it begins without a checkpoint: at the `first` (default) or `last` stored event,
            at the first one with at least this sequence number, or at what was stored from this time on
        :param failover: run it on one of the nodes that declare this name, with checkpoints at the broker.
            Otherwise it runs on this node, with checkpoints on its disk. The checkpoint moves if a new
            version changes this
        :param partitions: split the keys into 1 to 64 partitions, which are spread over the declaring nodes.
            It implies `failover`. Events with the same key reach the same partition, in order. To change the
            number, pass `reset_state=True`
        :param by: the key for `partitions`: an expression, or a function of the value that returns a text or
            an int, the same on each node. If it gives none, the event is a dead letter. None: the key of the
            event; those without one share a partition. With several inputs, a mapping from each partitioned
            input to its key; every partition gets all events of the other inputs
        :param outputs: the routes to publish to the mesh. None:
            all that its operators write, except those of the layer `internal`
        :param lease: with failover, the time after which another node takes over from one that has failed,
            from 0.2 to 60 seconds
        :param state_bytes: with failover, the limit for one checkpoint with its outputs, 1 to 60 MiB. None:
            16 MiB. The broker stores up to four times as much
        :param reset_state: drop the saved state of operators that this version has changed.
            Otherwise the consumer fails, and names them
        :raises GrantDenied: if no role of this node `reads` the inputs and `publishes` the outputs, or with
            failover `runs` the name
        :raises WiringError: if an option is invalid, the name is in use on this node, or the function has
            neither a durable input nor an actor, or installs a queue outside of a network; without failover,
            also if the node's folder is temporary
        :raises ConfigError: for a lease out of range
        """
        from meshfold_mesh.consumers.options import ConsumerOptions
        from meshfold_mesh.consumers.pipelines.definitions import pipeline_tasks
        from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring

        options = ConsumerOptions.of(
            name,
            retry=retry,
            since=since,
            failover=failover,
            partitions=partitions,
            lease=lease,
            state_bytes=state_bytes,
        )

        def declare(build: Build) -> Consumer:
            wiring = OperatorWiring.of(name, build, outputs, reset_state=reset_state)
            return self._start_consumer(options, pipeline_tasks(options, wiring, by))

        return declare

    def plan_join(
        self,
        name: str,
        left: JoinInput,
        right: JoinInput,
        *,
        within: EventDuration | None = None,
        partitions: int = 16,
        retry: Retry | None = None,
        since: Since = None,
        lease: Duration = LEASE_S,
        state_bytes: int | None = None,
        reset_state: bool = False,
    ) -> MeshJoinPlan:
        """Choose how to join two durable routes, like `graph.shapes.plan_join`.

        The plan runs as a `pipeline` with partitions.

        :raises WiringError: if an option is invalid, or no kind of join is correct for the inputs
        """
        from meshfold_mesh.consumers.options import ConsumerOptions
        from meshfold_mesh.consumers.pipelines.join import MeshJoinPlan

        options = ConsumerOptions.of(
            name, retry=retry, since=since, partitions=partitions, lease=lease, state_bytes=state_bytes
        )
        start = partial(self._start_consumer, options)
        return MeshJoinPlan(options, left, right, within, start, reset_state=reset_state)

    def queue(
        self,
        name: str,
        jobs: Route[T],
        *,
        retry: Retry | None = None,
        since: Since = None,
        results: Route[Any] | None = None,
        dead_letter_route: Route[T] | None = None,
        groups: Iterable[str] | None = None,
        delivery_mode: DeliveryMode = "mpmc_unique",
        ordering_policy: OrderingPolicy = "fifo",
        weights: Mapping[str, int] | None = None,
        capacity: int = 1024,
        max_bytes: int | None = None,
        ttl: Duration | None = None,
        job_lease: Duration = 30.0,
        host: bool = True,
        lease: Duration = LEASE_S,
    ) -> WorkQueue[T]:
        """Declare a queue for the events of a durable route, with workers on any node.

        It runs on one node at a time like a `pipeline` with failover, which describes `name`, `since`,
        `lease` and the errors. A job is delivered until it is acknowledged or becomes a dead letter. Its
        result is published once.

        :param retry: how often a job that fails is delivered again. Meanwhile later jobs of its key wait.
            `Rejected` in a `with job` block skips the retries. None: 20 times in a quarter of an hour
        :param results: the route for the values of `job.ack(result)`
        :param dead_letter_route: a route that gets a copy of each dead letter
        :param groups: the consumer groups, each of which gets every job, even while it has no worker. None:
            `consumers`, or none for `mpmc_replicated`
        :param delivery_mode: `mpmc_unique`: one worker of each group gets a job. `mpmc_replicated`: every
            worker. `key_affine`: the worker that its key is assigned to. `mpsc_serial`: there is only one. It
            cannot be changed later
        :param ordering_policy: as for a mailbox, except `latest_only`. It cannot be changed later
        :param weights: the number of turns of each key in `weighted_fair`
        :param capacity: how many jobs it holds, up to 16,384. Further ones wait in their route
        :param max_bytes: the payload bytes of those jobs, up to 16 MiB. None: 2 MiB
        :param ttl: how long a job may wait in the queue before it expires. None: without limit
        :param job_lease: the time after which a job goes back to the queue if its worker has not started it,
            or has dropped it
        :param host: whether the queue may run on this node.
            False needs only the grants of `WorkQueue.consumer`
        :raises SchemaMismatch: if `dead_letter_route` has another schema than `jobs`
        """
        from meshfold_core.flow.mailbox import MailboxConfig
        from meshfold_mesh.consumers.options import ConsumerOptions
        from meshfold_mesh.consumers.queues.settings import QueueSettings

        options = ConsumerOptions.of(name, retry=retry, since=since, failover=True, lease=lease)
        descriptor = MailboxConfig(
            capacity,
            delivery_mode,
            ordering_policy,
            max_bytes=max_bytes,
            ttl=ttl,
            lease=job_lease,
            retry=retry,
            weights=weights or {},
        )
        settings = QueueSettings.of(
            name, jobs, descriptor, results, dead_letter_route, groups, options.reading()
        )

        def declare(session: Session) -> WorkQueue[T]:
            start = partial(self._pipes_of(session).start_consumer, options) if host else None
            return session.failover.queues.declare(settings, start)

        return self._declare(f"the queue {name}", declare, consumer=name)
