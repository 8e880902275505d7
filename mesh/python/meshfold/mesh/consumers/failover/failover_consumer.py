"""`FailoverConsumer`: this node's part in a consumer whose tasks run on whichever node has their lease."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Final

from meshfold.consensus import Candidate
from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import end_jobs, wait_for_event
from meshfold.core.errors import MeshfoldError
from meshfold.core.model.registry import Action
from meshfold.mesh.consumers.consumer import TaskStatus
from meshfold.mesh.consumers.failover.candidacy import Candidacy
from meshfold.mesh.consumers.failover.journal import journal_bytes
from meshfold.mesh.consumers.failover.roster import Roster
from meshfold.mesh.consumers.options import ConsumerOptions
from meshfold.mesh.consumers.runner import TaskDefinition, incomplete_input
from meshfold.mesh.consumers.supervisor import may_pass
from meshfold.mesh.consumers.task_consumer import ConsumerHost, TaskConsumer
from meshfold.mesh.member.work_names import require_work
from meshfold.mesh.store import Retention

__all__ = ("FailoverConsumer",)

#: Seconds between two reports: with partitions, which are placed by them, and with one task.
PLACE_S: Final = 0.25
REPORT_S: Final = 1.0


class FailoverConsumer(TaskConsumer):
    """If it fails on this node, the other nodes continue."""

    def __init__(
        self, host: ConsumerHost, scope: Scope, options: ConsumerOptions, tasks: Sequence[TaskDefinition]
    ) -> None:
        #: replaced, not changed, because other threads read it
        self._candidacies: dict[str, Candidacy] = {}
        super().__init__(host, scope, options, tasks)
        self._log = host.durable.log
        self._round_s = REPORT_S if len(tasks) == 1 else PLACE_S
        self._roster = Roster(host.voters, host.me.name, [task.name for task in tasks])
        self._wake = asyncio.Event()
        self._candidacies = {
            task.name.task: self._candidacy(task, is_alone=len(tasks) == 1) for task in tasks
        }
        self._campaigns: dict[str, asyncio.Task[object]] = {}
        self._context.scope.defer(self._withdraw)
        self._context.scope.spawn_threadsafe("following the roster", self._take_part)

    def _candidacy(self, task: TaskDefinition, *, is_alone: bool) -> Candidacy:
        host = self._host
        candidate = Candidate(
            task.name.election, host.electorate, host.me.clock.physical, self.options.lease_s
        )
        return Candidacy(
            host,
            self._context,
            task,
            candidate,
            self._roster,
            self._outboxes,
            self._wake.set,
            is_alone=is_alone,
        )

    @property
    def _supervisors(self) -> Mapping[str, Candidacy]:
        return self._candidacies

    @property
    def _first(self) -> Candidacy:
        """That of the task which reads the inputs."""
        return next(iter(self._candidacies.values()))

    def tasks(self) -> list[TaskStatus]:
        """See `Consumer.tasks`."""
        return [self._status(task) for task in self._candidacies]

    def _status(self, task: str) -> TaskStatus:
        if (holder := self._roster.holder(task)) is None:
            return TaskStatus(task, None, 0, {})
        node, report = holder
        runner = self.runner(task) if node == self._host.me.name else None
        return TaskStatus(task, node, report.token, dict((runner or report).counters))

    def _counters_of(self, task: str) -> Mapping[str, int]:
        holder = self._roster.holder(task)
        return {} if holder is None else holder[1].counters

    def _require_grants(self) -> None:
        trust = self._host.trust
        require_work(trust.book, self._host.me.identity, self.name, Action.OWN)
        super()._require_grants()
        for route in self._inputs:
            trust.require(Action.PAYLOAD_OPEN, route)

    async def _flush(self) -> None:
        if self._host.durable.log.reachable:
            await super()._flush()

    async def _take_part(self) -> None:
        scope = self._context.scope
        declared = False
        while True:
            self._wake.clear()
            try:
                self._require_grants()
                if not declared:
                    await self._declare_routes()
                    await self._outboxes.open()
                    for candidacy in self._candidacies.values():
                        await self._prepare(candidacy)
                    await self._adopt_idle_partitions()
                    declared = True
                elif self._roster.has_strangers:
                    await self._adopt_idle_partitions()
                await self._report(max(self.options.lease_s, 3 * self._round_s))
                self._follow_roster()
                scope.clear("waiting")
            except MeshfoldError as error:
                if not may_pass(error):
                    raise
                scope.report("waiting", f"{self.name} waits: {error}")
                if not error.retryable:
                    await end_jobs(self._campaigns.values())
            await wait_for_event(self._wake, self._round_s)

    async def _declare_routes(self) -> None:
        for route in self._inputs:
            if (stored := await self._log.state(route)) is not None and stored.contract == "latest":
                raise incomplete_input(route)
        for writer in self._outboxes.writers.values():
            await writer.declare()

    async def _prepare(self, candidacy: Candidacy) -> None:
        task = candidacy.definition
        await self._log.declare(task.name.journal, "effectively_once", Retention(None, journal_bytes(task)))
        if task.inbox_bytes:
            await self._log.declare(task.name.inbox, "effectively_once", Retention(None, task.inbox_bytes))
        await candidacy.load()

    async def _adopt_idle_partitions(self) -> None:
        """Become a candidate for the further partitions that another version has declared."""
        while (tasks := self._first.definition.with_idle_partition()) is not None:
            if await self._log.state(tasks[-1].name.journal) is None:
                return
            candidacy = self._candidacy(tasks[-1], is_alone=False)
            await self._prepare(candidacy)
            self._first.definition = tasks[0]
            self._candidacies = {**self._candidacies, tasks[-1].name.task: candidacy}
            self._roster.extend([task.name for task in tasks])

    async def _report(self, ttl_s: float) -> None:
        await self._roster.exchange(
            {task: candidacy.report() for task, candidacy in self._candidacies.items()}, ttl_s
        )

    def _follow_roster(self) -> None:
        for task, candidacy in self._candidacies.items():
            job = self._campaigns.get(task)
            ours = self._roster.is_ours(candidacy.definition.name)
            if ours and (job is None or job.cancelled()):
                job = self._campaigns[task] = self._context.scope.spawn(f"task {task}", candidacy.run())
                job.add_done_callback(lambda job: self._wake.set())
            elif not ours and job is not None and not job.cancelling() and self._roster.stable:
                job.cancel()
            if candidacy.runner is not None:
                candidacy.runner.check_room()
        if self._state == "starting" and all(task.node for task in self.tasks()):
            self._become_ready()

    async def _withdraw(self) -> None:
        with contextlib.suppress(MeshfoldError):
            await self._report(0.0)
