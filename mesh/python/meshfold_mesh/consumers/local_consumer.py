"""`LocalConsumer`: a consumer without failover, which runs on this node and keeps its checkpoints on disk."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_mesh.consumers.checkpoints.disk import DiskCheckpoints
from meshfold_mesh.consumers.consumer import TaskStatus
from meshfold_mesh.consumers.failover.claims import TaskClaims
from meshfold_mesh.consumers.failover.migration import MigrationToDisk
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition, TaskRunner
from meshfold_mesh.consumers.supervisor import TaskSupervisor
from meshfold_mesh.consumers.task_consumer import ConsumerHost, TaskConsumer

__all__ = ("LocalConsumer",)

#: Seconds that a run lasts at least before it counts as recovered from an error.
CHECK_S: Final = 0.1


class _LocalSupervisor(TaskSupervisor):
    def __init__(
        self,
        context: RunContext,
        definition: TaskDefinition,
        checkpoints: DiskCheckpoints,
        migration: MigrationToDisk,
        started: Callable[[], object],
        failed: Callable[[MeshfoldError], object],
    ) -> None:
        super().__init__(context, definition, started, is_alone=True)
        self._checkpoints = checkpoints
        self._migration = migration
        self._failed = failed
        self.holds_task = True
        #: as of the last checkpoint, also between two runs
        self._counters: dict[str, int] = {}
        self._recovery: asyncio.TimerHandle | None = None

    @property
    def counters(self) -> dict[str, int]:
        runner = self.runner
        return self._counters if runner is None else runner.totals.counters(runner.counters)

    async def _attempt(self) -> None:
        await self._checkpoints.open()
        await self._migration.run()
        await self._run_from(self._checkpoints)

    def _start_failed(self, error: MeshfoldError) -> None:
        self._failed(error)

    def _run_started(self, runner: TaskRunner) -> None:
        wait_s = max(0.0, self._problem_until - self._scope.loop.time()) + CHECK_S
        self._recovery = self._scope.call_later(wait_s, self._clear_old_problem)

    def _run_ended(self, runner: TaskRunner) -> None:
        self._counters = runner.totals.counters(runner.counters)
        if self._recovery is not None:
            self._recovery.cancel()


class LocalConsumer(TaskConsumer):
    """Starts without a broker or a voter, unless the previous version had failover.

    :raises WiringError: if the node's folder is temporary, and in the cases listed for `TaskConsumer`
    """

    def __init__(
        self, host: ConsumerHost, scope: Scope, options: ConsumerOptions, task: TaskDefinition
    ) -> None:
        if host.me.context.temporary_state:
            raise WiringError(
                f"the consumer {options.name} would lose its offset and state with the temporary folder of"
                f" {host.me.name}",
                fix="pass failover=True, or give the node a persistent folder",
                item=options.name,
            )
        super().__init__(host, scope, options, [task])
        running = self._context.scope
        checkpoints = DiskCheckpoints(host.me, host.durable.committer, task.name, self._outboxes)
        claims = TaskClaims(host, self._context, options, [task], self._outboxes)
        migration = MigrationToDisk(claims, checkpoints, self._become_ready)
        self._supervisor = _LocalSupervisor(
            self._context, task, checkpoints, migration, self._recover, self._fail
        )
        task.prepare(self._context)
        running.spawn_threadsafe("running", self._supervisor.run)

    @property
    def _supervisors(self) -> Mapping[str, TaskSupervisor]:
        return {self._supervisor.definition.name.task: self._supervisor}

    def tasks(self) -> list[TaskStatus]:
        """See `Consumer.tasks`."""
        supervisor = self._supervisor
        node = None if supervisor.runner is None else self._host.me.name
        return [TaskStatus(supervisor.definition.name.task, node, 0, dict(supervisor.counters))]
