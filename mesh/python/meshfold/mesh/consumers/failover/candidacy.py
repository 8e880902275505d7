"""A node's candidacy for one task: campaign, restore the task, run it, and begin again."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from msgspec import structs

from meshfold.consensus import Candidate, Lease
from meshfold.consensus.timing import LEASE_S_MAX
from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import first_of
from meshfold.core.errors import Fenced, GrantDenied, MeshfoldError, NotLeader, StoreDamaged, TooLarge
from meshfold.core.logs import get_logger
from meshfold.mesh.consumers.checkpoints.records import JournalState, commits_between
from meshfold.mesh.consumers.failover.journal import LARGE_STATE_BYTES, TaskJournal
from meshfold.mesh.consumers.failover.local_copy import LocalCopy
from meshfold.mesh.consumers.failover.roster import Roster, TaskReport
from meshfold.mesh.consumers.failover.standby import Standby
from meshfold.mesh.consumers.outputs import Outputs
from meshfold.mesh.consumers.pipelines.step_runner import StepRunner
from meshfold.mesh.consumers.pipelines.task import TaskSpec
from meshfold.mesh.consumers.pipelines.task_graph import TaskGraph, TaskHead
from meshfold.mesh.consumers.pipelines.task_inputs import TaskInputs
from meshfold.mesh.consumers.pipelines.term import Term
from meshfold.mesh.consumers.pipelines.turns import Turns
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.protocol.store import InputProgress, TaskProgress
from meshfold.mesh.store import DurableLog, Position
from meshfold.security import Keyring

__all__ = ("Candidacy", "may_pass")

_log = get_logger("meshfold.mesh")

#: Seconds without campaigning after an error, in which another node can win.
RETRY_S: Final = 1.0
#: The same if only another version of the program, or a command, can help.
WAIT_S: Final = 5.0
#: A problem ends when the task has run for so long after that pause.
RECOVERED_S: Final = 3.0
#: Seconds without campaigning after a term was ended by another one.
DEPOSED_S: Final = 0.25
#: Seconds to wait for a node that has the commits which the broker has lost.
REPAIR_S: Final = 15.0
#: A lease lasts at least so many times as long as large messages may delay the answer to a renewal.
LEASE_DELAYS: Final = 4
#: After a lease was lost while commits filled a slow connection, the next one is so many times as long as configured.
SLOW_LEASES: Final = 4


def may_pass(error: MeshfoldError) -> bool:
    """Whether an error can end without a change of the program."""
    return error.retryable or isinstance(error, GrantDenied | StoreDamaged)


class _EndedTerm(NamedTuple):
    """How the last term of this process has ended."""

    #: the numbers that its last commit may have: the last one that was read back, and the last one that was sent
    commits: tuple[int, ...] = ()
    #: `StepRunner.was_slow`
    was_slow: bool = False
    #: why the step after that commit could not be committed
    error: str = ""
    has_lost_lease: bool = False


class Candidacy:
    """Runs a task whenever this node wins its election.

    :param started: called at the start of each term
    :param is_alone: whether the work has no other task
    """

    def __init__(
        self,
        me: ThisNode,
        keyring: Keyring,
        records: Records,
        scope: Scope,
        log: DurableLog,
        spec: TaskSpec,
        candidate: Candidate,
        roster: Roster,
        outputs: Outputs,
        copy: LocalCopy,
        turns: Turns,
        started: Callable[[], object],
        *,
        is_alone: bool,
    ) -> None:
        self._me = me
        self._keyring = keyring
        self._records = records
        self._scope = scope
        self._log = log
        self._candidate = candidate
        self._roster = roster
        self._outputs = outputs
        self._copy = copy
        self._started = started
        self.spec = spec
        self.term: Term | None = None
        self._standby = Standby(log, spec.name.journal)
        self._behind_since: float | None = None
        self._turns = turns
        self._is_alone = is_alone
        self._last_term = _EndedTerm()
        #: when its problem may end, by the clock of the event loop
        self._problem_until = 0.0
        self._is_outdated = False
        #: the events that the task had missed before this node's last term
        self._missed_before = 0

    async def load(self) -> None:
        """Remember the last commit of an earlier run of this node. Raises as `LocalCopy.load`."""
        self._standby.memory = await self._copy.load()

    def report(self) -> TaskReport:
        """Return what the other candidates should know."""
        term = self.term
        task = self.spec.name.task
        if self._roster.holder(task) is not None and self._scope.loop.time() >= self._problem_until:
            self._scope.clear(self.spec.name.election)
            self._is_outdated &= term is None
        if term is not None:
            if term.counters.get("missed", 0) > self._missed_before:
                self._report_missed()
            is_large = self._standby.memory.size_bytes > LARGE_STATE_BYTES
            token = term.lease.token.number
            return TaskReport(
                token, self._standby.memory.number, False, term.counters, self._is_outdated, is_large
            )
        if self._standby.memory.number < self._roster.highest[task]:
            self._standby.memory = JournalState()
        if (holder := self._roster.holder(task)) is not None:
            self._behind_since = None
            if holder[1].is_large and holder[0] != self._me.name:
                self._standby.follow()
        return TaskReport(
            0, self._standby.memory.number, self._behind_since is not None, {}, self._is_outdated
        )

    def _report_missed(self) -> None:
        name = self.spec.name
        self._records.problems.report(
            f"missed {name.text}",
            f"events expired or were lost before {name.text} had read them (this is shown until the node restarts)",
            fix="`meshfold work ls` counts them; keep more, or read sooner",
            severity="warning",
        )

    def progress(self) -> TaskProgress | None:
        """Return how far the last commit of this node has read. None if that is not known. Raises as `TaskHead.of`."""
        head = TaskHead.of(self.spec, self._standby.memory.parts, 0)
        position = Position.decode(head.position) if head.position else Position()
        inputs: list[InputProgress] = []
        for route in self.spec.inputs:
            if (passed := position.finished(route)) is None:
                return None
            inputs.append(InputProgress(route.address, passed.generation, passed.events))
        return TaskProgress(self.spec.name.journal.address, self._standby.memory.number, inputs)

    async def run(self) -> None:
        """Campaign and lead until cancelled, or until an error that only a change of the program can end."""
        election = self.spec.name.election
        try:
            while True:
                try:
                    await self._lead(await self._standby.wait_for(self._campaign()))
                except (Fenced, NotLeader) as error:
                    _log.info("%s", error)
                    await asyncio.sleep(DEPOSED_S)
                except MeshfoldError as error:
                    pause_s = self._pause_after(error)
                    self._problem_until = self._scope.loop.time() + pause_s + RECOVERED_S
                    self._scope.report(election, f"{election} cannot run: {error}")
                    await asyncio.sleep(pause_s)
        finally:
            self._scope.clear(election)
            await self._standby.close()

    async def _campaign(self) -> Lease:
        """Ask for a longer lease than configured if entries delay its renewals for too long. No term could read a large one otherwise."""
        transport = self._log.downlink.transport
        if transport.delay_s:
            # The entry that has cost the last term its lease may still be arriving.
            await transport.ping()
        is_slow = self._last_term.has_lost_lease and self._log.jetstream.uplink.has_slow_commits
        least_s = SLOW_LEASES * self._candidate.lease_s if is_slow else 0
        lease_s = min(max(math.floor(LEASE_DELAYS * transport.delay_s), least_s), LEASE_S_MAX)
        if lease_s > self._candidate.lease_s:
            _log.warning(
                "%s asks for a lease of %g s, because its connection to the broker is too slow for one of %g s",
                self.spec.name.election,
                lease_s,
                self._candidate.lease_s,
            )
        return await self._candidate.campaign(max(lease_s, self._candidate.lease_s))

    def _pause_after(self, error: MeshfoldError) -> float:
        """Return the seconds until the next attempt. Raise the error if the work is to fail on this node."""
        if isinstance(error, TooLarge) and error.fields.get("because") == "step":
            # The next term takes smaller steps, and gives up an event that is too much alone.
            self._last_term = self._last_term._replace(error=error.what)
            return DEPOSED_S
        if may_pass(error):
            return RETRY_S
        if error.fields.get("waits"):
            self._is_outdated = True
            return WAIT_S
        if isinstance(error, TooLarge) and not self._is_alone:
            return WAIT_S
        raise error

    async def _lead(self, lease: Lease) -> None:
        try:
            while lease.valid:
                self.term = None
                await first_of(self._serve(lease), lease.ended())
            if lease.failure is not None:
                raise lease.failure
        finally:
            self.term = None
            self._last_term = self._last_term._replace(has_lost_lease=lease.lost)
            if lease.lost:
                _log.warning(
                    "%s has lost its lease, and continues from its last commit on the node that gets the next one",
                    self.spec.name.election,
                )
            await lease.resign()
            await self._copy.stop()

    async def _serve(self, lease: Lease) -> None:
        spec = self.spec
        log = self._log
        records = await self._standby.take_reader()
        generation = records.generation
        async with records.follower:
            journal = TaskJournal(log, records, spec, lease, self._copy)
            head = await self._restore(journal)
            # Installing operators and restoring their state may take longer than the lease lasts.
            graph = await asyncio.to_thread(
                TaskGraph, spec, head, journal.state.joined(), self._me.clock.physical, self._counters_of
            )
            again = (
                graph.task.store_lost()
                if head.generation != generation or self._standby.has_lost_entries
                else []
            )
            head.generation = generation
            async with graph.graph, log.follow(spec.inputs, head.position_in(spec.inputs)) as follower:
                self._standby.memory = journal.state
                inputs = TaskInputs(spec, log, follower, graph, self._me.clock, self._records.refusals.reject)
                runner = StepRunner(self._scope, self._turns, graph, inputs, self._judge_trial(head, journal))
                term = self.term = Term(
                    self._me, self._keyring, log, lease, journal, graph, inputs, runner, self._outputs
                )
                self._missed_before = graph.counters["missed"]
                self._started()
                try:
                    with self._records.recorder.including(graph.graph):
                        await term.run(again)
                finally:
                    self._last_term = _EndedTerm(
                        (journal.state.number, journal.last_sent),
                        runner.was_slow,
                    )
                    self._standby.has_lost_entries = term.has_lost_entries
                    await inputs.close()

    def _judge_trial(self, head: TaskHead, journal: TaskJournal) -> str:
        """Return why the last trial has failed, if it was ours. It does not count if only the lease or the broker was lost."""
        last = self._last_term
        if head.trial is None or journal.state.number not in last.commits:
            return ""
        if not last.error:
            tries = max(0, head.trial.tries - 1)
            # Its events stay suspect only after an earlier crash, or if one of them may need a thread.
            head.trial = structs.replace(head.trial, tries=tries) if tries or last.was_slow else None
        return last.error

    async def _restore(self, journal: TaskJournal) -> TaskHead:
        """Claim the journal, and leave the newest state in it.

        :raises StoreDamaged: if the broker has lost commits that another node may still have
        """
        reported = self._roster.highest[self.spec.name.task]
        await journal.claim()
        state = journal.state
        memory = self._standby.memory
        if memory.number > state.number:
            state.number = memory.number
            state.parts = memory.joined()
            state.appended = {}
            journal.request_snapshot()
            state.outputs = memory.outputs
        head = TaskHead.of(self.spec, state.parts, self._me.clock.physical.now()[0])
        # This node may have sent a change behind the gap, and never read it back. That has not counted, so nothing of it is lost.
        is_unfinished = self._last_term.commits == (memory.number, state.unreachable)
        highest = max(reported, 0 if is_unfinished else state.unreachable, journal.mark)
        if lost := commits_between(state.number, highest):
            self._give_up_commits(lost)
            # Event numbers will be used again, so readers must not take them for duplicates.
            head.incarnation = os.urandom(8)
            head.numbers = dict.fromkeys(head.numbers, 0)
            head.counters["lost_commits"] = head.counters.get("lost_commits", 0) + lost
            state.number = highest
            state.outputs = []
            journal.request_snapshot()
        self._behind_since = None
        return head

    def _give_up_commits(self, lost: int) -> None:
        now = self._scope.loop.time()
        path = self.spec.name.journal.text
        self._behind_since = self._behind_since or now
        what = f"the broker has lost {lost} or more commits of {path}"
        if now - self._behind_since < REPAIR_S:
            raise StoreDamaged(what, fix="waiting for the node that made them", path=path, offset=0)
        _log.error("%s, and no node has them; outputs may be repeated or missing", what)

    def _counters_of(self, task: str) -> Mapping[str, int]:
        holder = self._roster.holder(task)
        return {} if holder is None else holder[1].counters
