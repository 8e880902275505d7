"""`Work`: a node's part in a singleton, in partitioned work, or in running a queue."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from meshfold.consensus import Candidate
from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import MeshfoldError, TransportTimeout, WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.base.reply import Reply
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.member.work_names import require_work
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.store import Retention
from meshfold.mesh.store.options import ShareOptions
from meshfold.mesh.store.routes import DurableRoutes
from meshfold.mesh.work.candidacy import Candidacy, may_pass
from meshfold.mesh.work.journal import journal_bytes
from meshfold.mesh.work.local_copy import LocalCopy
from meshfold.mesh.work.outputs import Outputs
from meshfold.mesh.work.roster import Roster
from meshfold.mesh.work.shuffle import WINDOW_BYTES
from meshfold.mesh.work.task import TaskSpec, incomplete_input
from meshfold.mesh.work.term import Term

__all__ = ("TaskStatus", "Work")

_log = logging.getLogger("meshfold.mesh")

#: Seconds between two reports: with partitions, which are placed by them, and with one task.
PLACE_S: Final = 0.25
REPORT_S: Final = 1.0

State = Literal["starting", "ready", "failed", "closed"]


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """Where a task runs, and what it has done.

    :param name: `main` for a singleton, the number of a partition, or `shuffle`
    :param node: the node that runs it; None during a takeover
    :param token: the number of that node's fencing token
    :param counters: since the task was first declared. Events that it has `read` and `published`. Only if there are any:
        calls that `failed`; events that were `missed` in the store, `recovered` later, `refused` as invalid, or had `no_key`;
        `lost_commits`
    """

    name: str
    node: str | None
    token: int
    counters: dict[str, int]


class Work:
    """Stateful work that this node has declared. Made by `Node.singleton` and `Node.partitioned`."""

    def __init__(
        self,
        runtime: Runtime,
        durable: DurableRoutes,
        voters: VoterClient,
        electorate: MeshElectorate,
        specs: Sequence[TaskSpec],
        lease_s: float,
        options: ShareOptions,
    ) -> None:
        self.name = specs[0].name.work
        self._runtime = runtime
        self._log = durable.log
        self._specs = specs
        self._keep = options.retention
        self._round_s = REPORT_S if len(specs) == 1 else PLACE_S
        self._ttl_s = max(lease_s, 3 * self._round_s)
        inboxes = {spec.name.inbox for spec in specs}
        self._inputs = {route for spec in specs for route in spec.inputs} - inboxes
        self._outputs = {route for spec in specs for route in spec.outputs} - inboxes
        self._require_grants()
        self._outboxes = Outputs(durable, self.name, self._outputs, options)
        self._roster = Roster(voters, runtime.name, [spec.name for spec in specs])
        self._wake = asyncio.Event()
        self._settled = asyncio.Event()
        self._candidacies: dict[str, Candidacy] = {}
        for spec in specs:
            candidate = Candidate(spec.name.election, electorate, runtime.clock.physical, lease_s)
            copy = LocalCopy(runtime, self._log, durable.committer.store, spec.name.journal)
            self._candidacies[spec.name.task] = Candidacy(
                runtime, self._log, spec, candidate, self._roster, self._outboxes, copy, self._wake.set
            )
        self._campaigns: dict[str, asyncio.Task[None]] = {}
        self._state: State = "starting"
        self._error: Exception | None = None
        self._jobs: list[asyncio.Task[None]] = []
        runtime.loop.call_soon_threadsafe(self._start)

    @property
    def state(self) -> State:
        """`starting`, `ready`, `failed` or `closed`. After a failure the other nodes continue, and `ready` raises the error."""
        return self._state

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
        found = {task: self._roster.holder(task) for task in self._candidacies}
        return [
            TaskStatus(task, None, 0, {})
            if at is None
            else TaskStatus(task, at[0], at[1].token, dict(at[1].counters))
            for task, at in found.items()
        ]

    def ready(self, timeout: float = 15.0) -> Reply[Work]:
        """Wait until all tasks run, on this node or another one.

        :param timeout: seconds
        :raises TransportTimeout: if they do not run in time
        :raises WiringError: if the work was closed
        :raises Exception: the error that made the work fail on this node
        """
        return Reply(self._wait_ready(timeout), self._runtime.loop)

    def close(self) -> Reply[None]:
        """Stop taking part. Other nodes take over without waiting for the leases to end. The state stays. Idempotent."""
        return Reply(self._close(), self._runtime.loop)

    async def _wait_ready(self, timeout_s: float) -> Work:
        try:
            await asyncio.wait_for(self._settled.wait(), timeout_s)
        except TimeoutError:
            raise TransportTimeout(
                f"{self.name} does not run after {timeout_s} s",
                fix="; ".join(self._runtime.problems.lines()) or "see `meshfold status`",
                subject=self.name,
                timeout_s=timeout_s,
            ) from None
        if self._state != "ready":
            raise self._error or WiringError(
                f"{self.name} was closed", fix="declare it again", item=self.name
            )
        return self

    async def _close(self) -> None:
        self._settle("closed")
        await end_jobs(self._jobs)
        await self._withdraw()
        await self._outboxes.close()
        self._runtime.problems.clear(f"work {self.name}")

    def _settle(self, state: State) -> None:
        self._state = state
        self._settled.set()

    def _start(self) -> None:
        if self._state == "starting":
            self._jobs.append(self._runtime.loop.create_task(self._run()))

    def _require_grants(self) -> None:
        require_work(self._runtime.book, self._runtime.identity, self.name, Action.OWN)
        for route in self._inputs:
            self._runtime.require(Action.META_READ, route)
            self._runtime.require(Action.PAYLOAD_OPEN, route)
        for route in self._outputs:
            self._runtime.require(Action.OWN, route)

    async def _run(self) -> None:
        try:
            await self._take_part()
        except Exception as error:  # noqa: BLE001 - `ready` raises it
            _log.error("%s has failed on this node", self.name, exc_info=error)
            self._runtime.problems.report(f"work {self.name}", f"{self.name} has failed: {error}")
            self._error = error
            self._settle("failed")
            await self._withdraw()

    async def _take_part(self) -> None:
        declared = False
        problems = self._runtime.problems
        while True:
            self._wake.clear()
            for ended in (job for job in self._campaigns.values() if job.done() and not job.cancelled()):
                ended.result()
            try:
                self._require_grants()
                if not declared:
                    await self._declare_routes()
                    await self._outboxes.open()
                    for one in self._candidacies.values():
                        await one.load()
                    declared = True
                await self._report(self._ttl_s)
                self._follow_roster()
                problems.clear(f"work {self.name}")
            except MeshfoldError as error:
                if not may_pass(error):
                    raise
                problems.report(f"work {self.name}", f"{self.name} waits: {error}")
                if not error.retryable:
                    await end_jobs(self._campaigns.values())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._round_s):
                    await self._wake.wait()

    async def _declare_routes(self) -> None:
        for route in self._inputs:
            if (stored := await self._log.state(route)) is not None and stored.contract == "latest":
                raise incomplete_input(route)
        kept = dict.fromkeys(self._outputs, self._keep)
        for spec in self._specs:
            kept[spec.name.journal] = Retention(None, journal_bytes(spec))
            if spec.name.inbox in spec.inputs:
                kept[spec.name.inbox] = Retention(None, 2 * WINDOW_BYTES + spec.state_bytes)
        for route, retention in kept.items():
            await self._log.declare(route, "effectively_once", retention)

    async def _report(self, ttl_s: float) -> None:
        await self._roster.exchange({task: one.report() for task, one in self._candidacies.items()}, ttl_s)

    def _follow_roster(self) -> None:
        for task, one in self._candidacies.items():
            job = self._campaigns.get(task)
            ours = self._roster.is_ours(one.spec.name)
            if ours and (job is None or job.cancelled()):
                job = self._campaigns[task] = self._runtime.loop.create_task(one.run())
                job.add_done_callback(lambda job: self._wake.set())
            elif not ours and job is not None and not job.cancelling() and self._roster.stable:
                job.cancel()
            if one.term is not None:
                one.term.check_room()
        if self._state == "starting" and all(task.node for task in self.tasks()):
            self._settle("ready")

    async def _withdraw(self) -> None:
        await end_jobs(self._campaigns.values())
        with contextlib.suppress(MeshfoldError):
            await self._report(0.0)
