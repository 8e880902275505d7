"""A node's supervisor for one task with failover.

It repeats a loop: campaign for the lease, claim the changelog, and run the task.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final, NamedTuple

from meshfold_consensus import Candidate, Lease
from meshfold_consensus.timing import LEASE_S_MAX
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import Fenced, MeshfoldError, StoreDamaged
from meshfold_core.logs import get_logger
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.outputs import Outputs
from meshfold_mesh.consumers.checkpoints.records import commits_between
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.consumers.failover.changelog import LARGE_STATE_BYTES, TaskChangelog, changelog_bytes
from meshfold_mesh.consumers.failover.local_copy import LocalCopy
from meshfold_mesh.consumers.failover.roster import Roster, TaskReport
from meshfold_mesh.consumers.failover.standby import Standby
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition, TaskRunner
from meshfold_mesh.consumers.salvage import pending_repair
from meshfold_mesh.consumers.supervisor import TaskSupervisor
from meshfold_mesh.consumers.task_consumer import ConsumerHost
from meshfold_mesh.durable import Retention

__all__ = ("FailoverSupervisor",)

_log = get_logger("meshfold.mesh")

#: Seconds to wait for a node that has the commits which the broker has lost.
REPAIR_S: Final = 15.0
#: The highest number of a lost commit. A node can claim any, and later ones must fit into 63 bits.
SKIPPED_MAX: Final = 2**62
#: A lease lasts at least this multiple of the time by which large messages can delay a renewal.
LEASE_DELAYS: Final = 4
#: After a lease was lost because commits saturated a slow connection, the next lease is this multiple of the
#: configured one.
SLOW_LEASES: Final = 4


class _Loss(NamedTuple):
    """Commits that no node has: the number of the last one, and how many they are."""

    highest: int
    commits: int


class FailoverSupervisor(TaskSupervisor):
    """Runs a task whenever this node wins its election.

    :param admit: see `Reassignment.admit`. It is None for a task that this node only claims
    """

    def __init__(
        self,
        *,
        host: ConsumerHost,
        context: RunContext,
        definition: TaskDefinition,
        candidate: Candidate,
        roster: Roster,
        outputs: Outputs,
        started: Callable[[], object] = int,
        admit: Callable[[TaskDefinition, Checkpoints], Awaitable[int]] | None = None,
        is_alone: bool = False,
    ) -> None:
        super().__init__(context, definition, started, is_alone=is_alone)
        changelog = definition.name.changelog
        self._host = host
        self._log = context.log
        self._candidate = candidate
        self._roster = roster
        self._outputs = outputs
        self._admit = admit
        self._epoch = 0
        self._copy = LocalCopy(host.me, context.scope, context.log, host.durable.committer.store, changelog)
        self._standby = Standby(context.log, changelog)
        self._lagging_since: float | None = None
        self._loss = _Loss(0, 0)
        self._has_lost_lease = False
        #: the token in the changelog that has rejected this node's last claim, or 0
        self._fenced_by = 0
        #: whether no election has issued that token
        self._is_forged = False
        self._resigning: asyncio.Task[object] | None = None

    async def prepare(self) -> bool:
        """Declare the changelog, and load the last commit of an earlier run of this node.

        Return whether there is one.

        :raises MeshfoldError: the same as for `Declarations.declare` and `LocalCopy.load`
        """
        task = self.definition
        await self._log.declare(
            task.name.changelog, "effectively_once", Retention(None, changelog_bytes(task))
        )
        self._standby.memory = await self._copy.load()
        return bool(self._standby.memory.number)

    def report(self) -> TaskReport:
        """Return what the other candidates should know."""
        runner = self.runner
        task = self.definition.name.task
        if self._roster.holder(task) is not None:
            self._clear_old_problem()
        if runner is not None and isinstance(runner.checkpoints, BrokerCheckpoints):
            memory = self._standby.memory
            is_large = memory.size_bytes > LARGE_STATE_BYTES
            token = runner.checkpoints.lease.token.number
            return TaskReport(
                token, memory.number, False, runner.counters, self._is_outdated, is_large, self._epoch
            )
        if self._standby.memory.number < self._roster.highest[task]:
            self._standby.memory = ChangelogState()
        if (holder := self._roster.holder(task)) is not None:
            self._lagging_since = None
            if holder[1].is_large and holder[0] != self._host.me.name:
                self._standby.follow()
        return TaskReport(
            0, self._standby.memory.number, self._lagging_since is not None, {}, self._is_outdated
        )

    async def run(self) -> None:
        """Campaign and lead until cancelled, or until an error occurs that only a change to the program can
        fix.
        """
        try:
            await super().run()
        finally:
            await self._standby.close()

    def resign(self, job: asyncio.Task[object]) -> None:
        """Cancel the job that calls `run`.

        A handler first finishes its calls and commits its offset, so that no event is redelivered.
        """

        async def flush_and_cancel() -> None:
            try:
                await self.flush()
            finally:
                job.cancel()

        if self.runner is None or not self.runner.has_effects:
            job.cancel()
        elif self._resigning is None or self._resigning.done():
            self._resigning = self._scope.spawn("resigning", flush_and_cancel())

    async def _attempt(self) -> None:
        await self._lead(await self._standby.wait_for(self._campaign()))

    async def _campaign(self) -> Lease:
        """Campaign for the lease, and request a longer one if large entries delay the renewals.

        Otherwise no run could ever read a large entry.
        """
        transport = self._log.readers.downlink.transport
        if transport.delay_s:
            # The entry that has cost the last run its lease may still be arriving.
            await transport.ping()
        is_slow = self._has_lost_lease and self._log.jetstream.uplink.has_slow_commits
        least_s = SLOW_LEASES * self._candidate.lease_s if is_slow else 0
        lease_s = min(max(math.floor(LEASE_DELAYS * transport.delay_s), least_s), LEASE_S_MAX)
        if lease_s > self._candidate.lease_s:
            _log.warning(
                "%s requests a lease of %g s, because its connection to the broker is too slow for"
                " one of %g s",
                self.definition.name.election,
                lease_s,
                self._candidate.lease_s,
            )
        return await self._candidate.campaign(max(lease_s, self._candidate.lease_s))

    async def _lead(self, lease: Lease) -> None:
        self.holds_task = True
        try:
            while lease.valid:
                await first_of(self._serve(lease), lease.ended())
            if lease.failure is not None:
                raise lease.failure
        finally:
            self.holds_task = False
            self._has_lost_lease = lease.lost
            if lease.lost:
                _log.warning(
                    "%s has lost its lease, and continues from its last commit on the node that gets"
                    " the next one",
                    self.definition.name.election,
                )
            await lease.resign()
            await self._copy.stop()

    async def _serve(self, lease: Lease) -> None:
        assert self._admit is not None
        async with self._claim(lease) as checkpoints:
            self._epoch = await self._admit(self.definition, checkpoints)
            await self._run_from(checkpoints)

    @contextlib.asynccontextmanager
    async def _claim(self, lease: Lease) -> AsyncGenerator[BrokerCheckpoints]:
        task = self.definition
        records = await self._standby.take_reader()
        async with records.log_reader:
            changelog = TaskChangelog(self._log, records, task, lease, self._copy)
            checkpoints = BrokerCheckpoints(self._host, task, lease, changelog, self._outputs)
            repairs = self._is_forged and await pending_repair(self._context, task, failover=True) is not None
            checkpoints.lost = await self._restore(changelog, lease, skips_forged=repairs)
            if repairs:
                # The pending command then computes the state and its outputs again.
                await checkpoints.replace(changelog.state.unchanged())
            await checkpoints.count_retired_runners()
            # Sequence numbers will be reused, and readers must not mistake those events for duplicates.
            checkpoints.needs_new_incarnation = checkpoints.lost > 0
            yield checkpoints

    @contextlib.asynccontextmanager
    async def claimed(self) -> AsyncGenerator[BrokerCheckpoints]:
        """Hold the lease and the checkpoints without running the task. Do not use it while `run` runs."""
        lease = await self._campaign()
        try:
            async with self._claim(lease) as checkpoints:
                self._standby.memory = checkpoints.state
                yield checkpoints
        finally:
            await lease.resign()
            await self._copy.stop()

    def _restore_failed(self, error: MeshfoldError) -> None:
        """End `run`, so that the consumer leaves its tasks to nodes that may be able to restore them."""
        if not isinstance(error, StoreDamaged):
            raise error

    def _run_started(self, runner: TaskRunner) -> None:
        self._standby.memory = runner.checkpoints.state

    async def _claim_changelog(self, changelog: TaskChangelog, lease: Lease, *, skips_forged: bool) -> None:
        """Claim the changelog, and report a problem if a token that was never issued prevents that."""
        try:
            await changelog.claim(skips_forged=skips_forged)
        except Fenced:
            # A lease has a higher token than all that were issued, and therefore read, before it began.
            self._is_forged = self._fenced_by > lease.token.number
            if self._is_forged:
                name = self.definition.name.consumer
                repair = (
                    "give the queue a new name"
                    if self.definition.kind == "queue"
                    else f"run `meshfold consumer rewind {name}`"
                )
                forged = Fenced(
                    f"its changelog has the fencing token {self._fenced_by},"
                    " which its election has not issued",
                    fix=f"a node that may run it could be compromised; retire that node, and {repair}",
                    name=lease.token.election,
                    token=lease.token.number,
                    highest=self._fenced_by,
                )
                self._report_failure(forged)
            self._fenced_by = changelog.state.token
            raise
        self._fenced_by = 0
        self._is_forged = False

    async def _restore(self, changelog: TaskChangelog, lease: Lease, *, skips_forged: bool) -> int:
        """Claim the changelog, and leave the newest state in it.

        Return the number of commits that are permanently lost.

        :raises StoreDamaged: if the broker has lost commits that another node may still have
        """
        reported = self._roster.highest[self.definition.name.task]
        await self._claim_changelog(changelog, lease, skips_forged=skips_forged)
        state = changelog.state
        memory = self._standby.memory
        if memory.number > state.number:
            state.fill_gap(memory)
            changelog.request_copy()
        highest = min(max(reported, state.unreachable, changelog.mark), SKIPPED_MAX)
        if lost := commits_between(state.number, highest):
            if highest != self._loss.highest:
                self._discard_commits(lost)
            self._loss = _Loss(highest, lost)
            state.number = highest
            state.outputs = []
            changelog.request_copy()
        self._lagging_since = None
        # The claim that found a loss may have ended before a commit recorded it.
        return self._loss.commits if state.number == self._loss.highest else 0

    def _discard_commits(self, lost: int) -> None:
        now = self._scope.loop.time()
        path = self.definition.name.changelog.text
        self._lagging_since = self._lagging_since or now
        what = f"the broker has lost {lost} or more commits of {path}"
        if now - self._lagging_since < REPAIR_S:
            raise StoreDamaged(what, fix="waiting for the node that wrote them", path=path, offset=0)
        _log.error("%s, and no node has them; outputs may be repeated or missing", what)
