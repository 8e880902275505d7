"""`TaskConsumer`: the base of the consumers that this node runs, with or without failover."""

from abc import abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.registry import Action
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import Supervised
from meshfold_mesh.consumers.checkpoints.outputs import Outputs
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.consumers.fair_scheduler import FairScheduler
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.partitions.local_partitions import LocalPartitions
from meshfold_mesh.consumers.registration import Registration
from meshfold_mesh.consumers.runner import AskReader, RunContext, TaskDefinition, TaskRunner, WithdrawResults
from meshfold_mesh.consumers.supervisor import TaskSupervisor
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.presence.waiting_origins import WaitingOrigins
from meshfold_mesh.rpc.election import MeshElectionClient
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Keyring

__all__ = ("ConsumerHost", "TaskConsumer")


class ConsumerHost(NamedTuple):
    """The components of a node that its consumers use."""

    me: ThisNode
    trust: MeshTrust
    keyring: Keyring
    diagnostics: Diagnostics
    durable: DurableRoutes
    voters: VoterClient
    electorate: MeshElectionClient
    scheduler: FairScheduler
    ask_reader: AskReader
    waiting: WaitingOrigins
    withdraw_results: WithdrawResults


class TaskConsumer(Supervised, Consumer):
    """Has a supervisor for each task, and the outboxes of their outputs.

    If it fails, the rest of the node continues.

    :raises GrantDenied: if this node may not read an input or publish an output
    :raises WiringError: if this process does not own the node's folder
    """

    def __init__(
        self, host: ConsumerHost, scope: Scope, options: ConsumerOptions, tasks: Sequence[TaskDefinition]
    ) -> None:
        self.name = options.name
        self.kind = tasks[0].kind
        self.options = options
        self._host = host
        self._inputs = tasks[0].inputs
        self._outputs = tasks[0].outputs
        self._require_grants()
        self._require_local_routes()
        host.durable.require_folder((*self._inputs, *self._outputs, tasks[0].name.changelog)[0])
        super().__init__(scope, f"the consumer {self.name}")
        self._outboxes = Outputs(
            host.me.graph, host.durable, self._scope, self.name, self._outputs, send_early=options.failover
        )
        self._scope.defer(self._report_end)
        running = self._scope.child("tasks")
        partitions = None
        if (partitioner := tasks[0].partitioner) is not None:
            refusals = host.diagnostics.refusals
            partitions = LocalPartitions(
                running, host.durable.log, partitioner, refusals, host.me.clock.now_ms
            )
        self._context = RunContext(
            host.me,
            host.diagnostics,
            host.durable.log,
            host.durable,
            host.voters,
            host.scheduler,
            host.ask_reader,
            host.withdraw_results,
            running,
            self._counters_of,
            partitions,
        )
        self._scope.defer(self._flush)
        self._scope.defer(self._become_closed)

    @property
    @abstractmethod
    def _supervisors(self) -> Mapping[str, TaskSupervisor]:
        """By the name of the task."""

    def _counters_of(self, task: str) -> Mapping[str, int]:
        """See `RunContext.counters_of`."""
        return {}

    def _require_grants(self) -> None:
        for route in self._inputs:
            self._host.trust.require(Action.META_READ, route)
        for route in self._outputs:
            if route.has_history:
                self._host.trust.require(Action.OWN, route)
                self._host.trust.secrecy.require(route)

    def _require_local_routes(self) -> None:
        for route in (route for route in (*self._inputs, *self._outputs) if route.local):
            if self.options.failover:
                raise WiringError(
                    f"{route.text} is local, so the consumer {self.name} cannot move to another node",
                    fix="declare the consumer without failover, or the route without local=True",
                    item=route.text,
                )
            self._host.durable.log.require_local(route)

    def runner(self, task: str) -> TaskRunner | None:
        """Return the current run of a task on this node, for the parts of this package."""
        supervisor = self._supervisors.get(task)
        runner = None if supervisor is None else supervisor.runner
        return runner if runner is not None and runner.checkpoints.is_valid else None

    @property
    def has_ended(self) -> bool:
        """Whether the consumer has stopped writing.

        Its `state` becomes `closed` before the final checkpoint.
        """
        return self._scope.closed

    def is_restoring(self, task: str) -> bool:
        """Return whether a task is between two runs on this node."""
        supervisor = self._supervisors.get(task)
        is_held = supervisor is not None and supervisor.holds_task and supervisor.runner is None
        return is_held and self._state != "failed"

    def registration(self, task: str) -> Registration:
        """Return what reports a task to the voters."""
        return self._supervisors[task].registration

    @property
    def running(self) -> tuple[str, ...]:
        """See `Consumer.running`."""
        return tuple(task for task in self._supervisors if self.runner(task) is not None)

    @property
    def counters(self) -> dict[str, Any]:
        """See `Consumer.counters`."""
        total = Counter[str]()
        for task in self.tasks():
            total.update(task.counters)
        local = [supervisor.definition.local_counters() for supervisor in self._supervisors.values()]
        # They replace values, and not all are numbers.
        super(Counter, total).update(_sum_of(local))
        return total

    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """See `Consumer.ready`."""
        return Reply(self._wait_ready(to_seconds(timeout, "timeout")), self._scope.loop)

    def close(self) -> Reply[None]:
        """See `Consumer.close`."""
        return Reply(self._scope.close(), self._scope.loop)

    async def _flush(self) -> None:
        await all_of([supervisor.flush() for supervisor in self._supervisors.values()])

    async def _report_end(self) -> None:
        await all_of([supervisor.registration.report_promptly() for supervisor in self._supervisors.values()])

    def _why_not_ready(self) -> str:
        return "; ".join(self._host.diagnostics.problems.lines()) or super()._why_not_ready()

    def _halt(self) -> None:
        """Stop the tasks. The outputs that they have committed are still sent."""
        self._context.scope.close_soon()


def _sum_of(counters: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Add up numbers, also in nested mappings. A flag is set if all are."""
    total: dict[str, Any] = {}
    for name in dict.fromkeys(name for part in counters for name in part):
        values = [part[name] for part in counters if name in part]
        add = {dict: _sum_of, bool: all}.get(type(values[0]), sum)
        total[name] = add(values)
    return total
