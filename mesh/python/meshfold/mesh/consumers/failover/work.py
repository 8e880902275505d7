"""`Work`: a node's part in a singleton, in partitioned work, or in running a queue."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from meshfold.consensus import Candidate
from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import end_jobs, wait_for_event
from meshfold.core.durations import Duration, to_seconds
from meshfold.core.errors import MeshfoldError
from meshfold.core.model.registry import Action
from meshfold.mesh.base.reply import Reply
from meshfold.mesh.base.supervised import Supervised
from meshfold.mesh.consumers.failover.candidacy import Candidacy, may_pass
from meshfold.mesh.consumers.failover.journal import journal_bytes
from meshfold.mesh.consumers.failover.local_copy import LocalCopy
from meshfold.mesh.consumers.failover.progress_notes import ProgressNotes
from meshfold.mesh.consumers.failover.roster import Roster
from meshfold.mesh.consumers.outputs import Outputs
from meshfold.mesh.consumers.pipelines.shuffle import STOPPED_WINDOW_BYTES, WINDOW_BYTES
from meshfold.mesh.consumers.pipelines.task import TaskSpec, incomplete_input
from meshfold.mesh.consumers.pipelines.term import Term
from meshfold.mesh.consumers.pipelines.turns import Turns
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.member.work_names import require_work
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.store import Retention
from meshfold.mesh.store.options import ShareOptions
from meshfold.mesh.store.routes import DurableRoutes
from meshfold.security import Keyring

__all__ = ("TaskStatus", "Work")


#: Seconds between two reports: with partitions, which are placed by them, and with one task.
PLACE_S: Final = 0.25
REPORT_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """Where a task runs, and what it has done.

    :param name: `main` for a singleton, the number of a partition, or `shuffle`
    :param node: the node that runs it; None during a takeover
    :param token: the number of that node's fencing token
    :param counters: since the task was first declared. Events that it has `read` and `published`. Only if there are any:
        calls that `failed`; events that were `missed` in the store, `recovered` later, `refused` as invalid, `late` for their window, or had `no_key`;
        `lost_commits`; dead letters that were `redriven` or `discarded`; events
        that were `skipped`; `states_dropped` by `afresh`. The shuffle also has the number of `partitions` that get events
    """

    name: str
    node: str | None
    token: int
    counters: dict[str, int]


class Work(Supervised):
    """Stateful work that this node has declared. Made by `Node.singleton` and `Node.partitioned`.

    If it fails on this node, the other nodes continue.
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        keyring: Keyring,
        records: Records,
        scope: Scope,
        durable: DurableRoutes,
        voters: VoterClient,
        electorate: MeshElectorate,
        turns: Turns,
        specs: Sequence[TaskSpec],
        lease_s: float,
        options: ShareOptions,
    ) -> None:
        self.name = specs[0].name.work
        self._me = me
        self._trust = trust
        self._records = records
        self._log = durable.log
        self._specs = specs
        self._options = options
        self._round_s = REPORT_S if len(specs) == 1 else PLACE_S
        self._ttl_s = max(lease_s, 3 * self._round_s)
        inboxes = {spec.name.inbox for spec in specs}
        self._inputs = _each_once((spec.inputs for spec in specs), but=inboxes)
        self._outputs = _each_once((spec.outputs for spec in specs), but=inboxes)
        self._require_grants()
        super().__init__(scope, self.name)
        self._outboxes = Outputs(durable, self._scope, self.name, self._outputs, options)
        self._taking_part = self._scope.child("taking part")
        self._roster = Roster(voters, me.name, [spec.name for spec in specs])
        self._wake = asyncio.Event()

        def candidacy(spec: TaskSpec) -> Candidacy:
            return Candidacy(
                me,
                keyring,
                records,
                self._taking_part,
                self._log,
                spec,
                Candidate(spec.name.election, electorate, me.clock.physical, lease_s),
                self._roster,
                self._outboxes,
                LocalCopy(me, self._taking_part, self._log, durable.committer.store, spec.name.journal),
                turns,
                self._wake.set,
                is_alone=len(specs) == 1,
            )

        self._new_candidacy = candidacy
        #: replaced, not changed, because other threads read it
        self._candidacies = {spec.name.task: candidacy(spec) for spec in specs}
        self._progress = ProgressNotes(self._log, self._candidacies[specs[0].name.task].progress)
        self._campaigns: dict[str, asyncio.Task[object]] = {}
        self._taking_part.defer(self._withdraw)
        self._taking_part.spawn_threadsafe("following the roster", self._take_part)
        self._scope.defer(self._become_closed)

    @property
    def running(self) -> tuple[str, ...]:
        """The names of the tasks that this node runs now. Empty while it only stands by."""
        return tuple(task for task in self._candidacies if self.term(task) is not None)

    def term(self, task: str) -> Term | None:
        """The term in which this node runs a task, for the parts of this package."""
        term = self._candidacies[task].term
        return term if term is not None and term.lease.valid else None

    def tasks(self) -> list[TaskStatus]:
        """Return all tasks, on whichever node, as of the last seconds."""
        holders = {task: self._roster.holder(task) for task in self._candidacies}
        return [
            TaskStatus(task, None, 0, {})
            if at is None
            else TaskStatus(task, at[0], at[1].token, dict(at[1].counters))
            for task, at in holders.items()
        ]

    def ready(self, timeout: Duration = 15.0) -> Reply[Work]:
        """Wait until all tasks run, on this node or another one.

        :param timeout: how long to wait
        :raises TransportTimeout: if they do not run in time
        :raises WiringError: if the work was closed
        :raises Exception: the error that made the work fail on this node
        """
        timeout = to_seconds(timeout, "timeout")
        return Reply(self._wait_ready(timeout), self._scope.loop)

    def close(self) -> Reply[None]:
        """Stop taking part. Other nodes take over without waiting for the leases to end. The state stays. Idempotent."""
        return Reply(self._scope.close(), self._scope.loop)

    def _why_not_ready(self) -> str:
        return "; ".join(self._records.problems.lines()) or super()._why_not_ready()

    def _halt(self) -> None:
        """Hand the tasks over. The outputs that they have committed are still sent."""
        self._taking_part.close_soon()

    def _require_grants(self) -> None:
        require_work(self._trust.book, self._me.identity, self.name, Action.OWN)
        for route in self._inputs:
            self._trust.require(Action.META_READ, route)
            self._trust.require(Action.PAYLOAD_OPEN, route)
        for route in self._outputs:
            self._trust.require(Action.OWN, route)

    async def _take_part(self) -> None:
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
                    self._taking_part.spawn("telling the voters", self._progress.run())
                    declared = True
                elif self._roster.has_strangers:
                    await self._adopt_idle_partitions()
                await self._report(self._ttl_s)
                self._follow_roster()
                self._taking_part.clear("waiting")
            except MeshfoldError as error:
                if not may_pass(error):
                    raise
                self._taking_part.report("waiting", f"{self.name} waits: {error}")
                if not error.retryable:
                    await end_jobs(self._campaigns.values())
            await wait_for_event(self._wake, self._round_s)

    async def _declare_routes(self) -> None:
        for route in self._inputs:
            if (stored := await self._log.state(route)) is not None and stored.contract == "latest":
                raise incomplete_input(route)
        for route in self._outputs:
            retention = self._options.for_output(route).retention
            await self._log.declare(route, "effectively_once", retention)

    async def _prepare(self, candidacy: Candidacy) -> None:
        spec = candidacy.spec
        await self._log.declare(spec.name.journal, "effectively_once", Retention(None, journal_bytes(spec)))
        if spec.name.inbox in spec.inputs:
            inbox_bytes = STOPPED_WINDOW_BYTES + WINDOW_BYTES + spec.state_bytes
            await self._log.declare(spec.name.inbox, "effectively_once", Retention(None, inbox_bytes))
        await candidacy.load()

    async def _adopt_idle_partitions(self) -> None:
        """Become a candidate for the further partitions that another version has declared."""
        while (extended := self._specs[0].with_idle_partition) is not None:
            specs = extended()
            if await self._log.state(specs[-1].name.journal) is None:
                return
            candidacy = self._new_candidacy(specs[-1])
            await self._prepare(candidacy)
            self._specs = specs
            self._candidacies[specs[0].name.task].spec = specs[0]
            self._candidacies = {**self._candidacies, specs[-1].name.task: candidacy}
            self._roster.extend([spec.name for spec in specs])

    async def _report(self, ttl_s: float) -> None:
        await self._roster.exchange(
            {task: candidacy.report() for task, candidacy in self._candidacies.items()}, ttl_s
        )

    def _follow_roster(self) -> None:
        for task, candidacy in self._candidacies.items():
            job = self._campaigns.get(task)
            ours = self._roster.is_ours(candidacy.spec.name)
            if ours and (job is None or job.cancelled()):
                job = self._campaigns[task] = self._taking_part.spawn(f"task {task}", candidacy.run())
                job.add_done_callback(lambda job: self._wake.set())
            elif not ours and job is not None and not job.cancelling() and self._roster.stable:
                job.cancel()
            if candidacy.term is not None:
                candidacy.term.check_room()
        if self._state == "starting" and all(task.node for task in self.tasks()):
            self._become_ready()

    async def _withdraw(self) -> None:
        with contextlib.suppress(MeshfoldError):
            await self._report(0.0)
        await self._progress.finish()


def _each_once(groups: Iterable[Iterable[Route[Any]]], *, but: Container[object]) -> list[Route[Any]]:
    return list(dict.fromkeys(route for group in groups for route in group if route not in but))
