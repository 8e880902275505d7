"""`FailoverConsumer`: this node's share of a consumer whose tasks run on whichever node holds their
leases.
"""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from meshfold_consensus import Candidate
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import cancel_and_wait, wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.registry import Action
from meshfold_mesh.consumers.batch_decoder import incomplete_input
from meshfold_mesh.consumers.checkpoints.disk import DiskCheckpoints
from meshfold_mesh.consumers.consumer import TaskStatus
from meshfold_mesh.consumers.failover.claims import TaskClaims
from meshfold_mesh.consumers.failover.failover_supervisor import FailoverSupervisor
from meshfold_mesh.consumers.failover.migration import MigrationToBroker
from meshfold_mesh.consumers.failover.reassignment import Reassignment
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.runner import TaskDefinition
from meshfold_mesh.consumers.salvage import accepts_state_loss, is_state_loss, pending_repair
from meshfold_mesh.consumers.supervisor import WAIT_S, is_transient
from meshfold_mesh.consumers.task_consumer import ConsumerHost, TaskConsumer
from meshfold_mesh.member.consumer_names import TaskName, require_consumer_grant

__all__ = ("FailoverConsumer",)

#: Seconds between reports: for a partitioned consumer, whose placement depends on them, and for a single
#: task.
PLACE_S: Final = 0.25
REPORT_S: Final = 1.0


class FailoverConsumer(TaskConsumer):
    """A consumer with failover. If it fails on this node, the other nodes continue."""

    def __init__(
        self, host: ConsumerHost, scope: Scope, options: ConsumerOptions, tasks: Sequence[TaskDefinition]
    ) -> None:
        self._candidacies: dict[str, FailoverSupervisor] = {}
        super().__init__(host, scope, options, tasks)
        self._log = host.durable.log
        self._round_s = REPORT_S if len(tasks) == 1 else PLACE_S
        claims = TaskClaims(host, self._context, options, tasks, self._outboxes)
        self._roster = claims.roster
        self._wake = asyncio.Event()
        main = TaskName(self.name, "main")
        disk = DiskCheckpoints(host.me, host.durable.committer, main, self._outboxes)
        self._migration = MigrationToBroker(claims, disk, self._become_ready)
        self._reassignment = Reassignment(claims, self._migration.require_unfenced, self._wake.set)
        self._context.scope.defer(self._reassignment.close)
        self._candidacies = {
            task.name.task: self._supervisor(task, claims.candidate(task), is_alone=len(tasks) == 1)
            for task in tasks
        }
        claims.candidacies.update(self._candidacies)
        self._campaigns: dict[str, asyncio.Task[object]] = {}
        #: a task whose checkpoint this node cannot restore, and why
        self._unrestorable: tuple[FailoverSupervisor, MeshfoldError] | None = None
        self._context.scope.defer(self._withdraw)
        self._context.scope.spawn_threadsafe("following the roster", self._take_part)

    def _supervisor(
        self, task: TaskDefinition, candidate: Candidate, *, is_alone: bool
    ) -> FailoverSupervisor:
        task.admit_rebuild = self._reassignment.admit_rebuild
        return FailoverSupervisor(
            host=self._host,
            context=self._context,
            definition=task,
            candidate=candidate,
            roster=self._roster,
            outputs=self._outboxes,
            started=self._wake.set,
            admit=self._reassignment.admit,
            is_alone=is_alone,
        )

    @property
    def _supervisors(self) -> Mapping[str, FailoverSupervisor]:
        return self._candidacies

    def tasks(self) -> list[TaskStatus]:
        """See `Consumer.tasks`."""
        return [self._status(task) for task in self._candidacies]

    def _status(self, task: str) -> TaskStatus:
        if (holder := self._roster.holder(task)) is None:
            return TaskStatus(task, None, 0, {})
        node, report = holder
        runner = self.runner(task) if node == self._host.me.name else None
        return TaskStatus(
            task,
            node,
            report.token,
            self._context.totals(task).counters((runner or report).counters),
        )

    def _counters_of(self, task: str) -> Mapping[str, int]:
        runner = self.runner(task)
        return self._roster.last_counters.get(task, {}) if runner is None else runner.counters

    def _require_grants(self) -> None:
        trust = self._host.trust
        require_consumer_grant(trust.book, self._host.me.identity, self.name, Action.OWN)
        super()._require_grants()
        for route in self._inputs:
            trust.require(Action.PAYLOAD_OPEN, route)

    async def _take_part(self) -> None:
        scope = self._context.scope
        declared = False
        while True:
            if self._unrestorable is not None:
                await self._wait_for_repair(*self._unrestorable)
            self._wake.clear()
            try:
                self._require_grants()
                if not declared:
                    await self._declare_routes()
                    await self._outboxes.open()
                    await self._prepare_tasks()
                    declared = True
                if self._migration.is_needed:
                    await cancel_and_wait(self._campaigns.values())
                    await self._migration.run()
                await self._report(max(self.options.lease_s, 3 * self._round_s))
                await self._follow_roster()
                scope.clear("waiting")
            except MeshfoldError as error:
                if is_state_loss(error):
                    self._unrestorable = next(iter(self._candidacies.values())), error
                    continue
                # A rule can resolve a conflict with the declaration of an output.
                if not is_transient(error) and error.fields.get("because") != "conflict":
                    raise
                scope.report("waiting", f"{self.name} waits: {error}", is_rejection=not error.retryable)
                if not error.retryable:
                    await cancel_and_wait(self._campaigns.values())
            await wait_for_event(self._wake, self._round_s)

    async def _campaign(self, supervisor: FailoverSupervisor) -> None:
        try:
            await supervisor.run()
        except MeshfoldError as error:
            if not supervisor.awaits_repair:
                raise
            self._unrestorable = supervisor, error

    async def _wait_for_repair(self, supervisor: FailoverSupervisor, error: MeshfoldError) -> None:
        """Stay failed, and run no task, until a command allows discarding the checkpoint."""
        scope = self._context.scope
        scope.report("checkpoint", supervisor.problem_of(error), is_rejection=True)
        scope.record_exception(f"the consumer {self.name}", error)
        self._fail(error)
        await cancel_and_wait(self._campaigns.values())
        self._campaigns.clear()
        await self._withdraw()
        is_requested = accepts_state_loss if is_state_loss(error) else partial(pending_repair, failover=True)
        while not await is_requested(self._context, supervisor.definition):  # noqa: ASYNC110 - it polls the voters
            await asyncio.sleep(WAIT_S)
        self._unrestorable = None
        scope.clear("checkpoint")
        self._recover()

    async def _declare_routes(self) -> None:
        for route in self._inputs:
            if (stored := await self._log.state(route)) is not None and stored.delivery == "latest":
                raise incomplete_input(route)
        for writer in self._outboxes.writers.values():
            await writer.declare()

    async def _prepare_tasks(self) -> None:
        copies = [await supervisor.prepare() for supervisor in self._candidacies.values()]
        if (partitions := self._context.partitions) is not None:
            self._context.scope.spawn("acknowledging", partitions.acknowledge())
            first = await self._log.state(self._candidacies["0"].definition.name.changelog)
            if not any(copies) and not (first and (first.events or first.mark)):
                # This is a new consumer, which is all that each campaign would find out.
                self._reassignment.wait()

    async def _report(self, ttl_s: float) -> None:
        reports = {task: supervisor.report() for task, supervisor in self._candidacies.items()}
        partitions = self._context.partitions
        key_checks = {} if partitions is None else partitions.samples.checks
        first = next(iter(reports))
        reports[first] = replace(
            reports[first],
            waits=self._reassignment.waits,
            key_checks=key_checks,
            version=self._candidacies[first].definition.version,
        )
        await self._roster.exchange(reports, ttl_s)
        if nodes := self._roster.disagreeing_nodes(key_checks):
            self._context.scope.report(
                "keys",
                (
                    f"`key_by` of {self.name} gives different keys on {', '.join(nodes)} than on this node,"
                    " so events may be skipped or repeated: make it depend only on the value,"
                    " not on `hash` or the node, and then rewind the consumer"
                ),
            )

    async def _follow_roster(self) -> None:
        reassignment = self._reassignment
        await reassignment.follow_roster(is_idle=all(job.done() for job in self._campaigns.values()))
        may_stop = self._roster.stable or reassignment.waits
        for task, supervisor in self._candidacies.items():
            job = self._campaigns.get(task)
            ours = not reassignment.waits and self._roster.is_ours(supervisor.definition.name)
            if ours and (job is None or job.cancelled()):
                job = self._campaigns[task] = self._context.scope.spawn(
                    f"task {task}", self._campaign(supervisor)
                )
                job.add_done_callback(lambda job: self._wake.set())
            elif not ours and job is not None and not job.cancelling() and may_stop:
                supervisor.resign(job)
        runs_elsewhere = self._roster.other_partitions is not None
        if self._state == "starting" and (runs_elsewhere or all(task.node for task in self.tasks())):
            self._become_ready()

    async def _withdraw(self) -> None:
        with contextlib.suppress(MeshfoldError):
            await self._report(0.0)
