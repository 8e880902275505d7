"""`Registration`: keeps the voters' record of one task up to date, and applies the commands that wait there.

A task works without the voters. After a crash, its record can be a minute old.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, NoReturn

import msgspec

from meshfold_core.concurrency.tasks import first_of, wait_for_event
from meshfold_core.errors import GrantDenied, MeshfoldError, NotLeader, StoreDamaged, WiringError
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.resume_point import RESUME_POINT
from meshfold_mesh.consumers.runner import RunContext, TaskRunner
from meshfold_mesh.protocol.consumers import (
    CONSUMER_REGISTER,
    OUTPUTS_MAX,
    RESUME_BYTES_MAX,
    SECOND_NODE,
    TASK_PROGRESS,
    ConsumerCommand,
    PendingCommand,
    RegisterTask,
)
from meshfold_mesh.rpc.voter_client import TRANSIENT

__all__ = ("Registration",)

#: Seconds between reports for a task that has advanced, and for one that has not. Each change is a write to
#: the control log.
REPORT_S: Final = 60.0
QUIET_REPORT_S: Final = 600.0
#: Seconds after the first report of a run, which is from before its first event, and after a failure.
SOON_S: Final = 5.0
#: Seconds between two checks whether a task has read what it needs for a command.
APPLY_POLL_S: Final = 0.1
#: Seconds that a start or an end waits for the voters.
WAIT_S: Final = 0.5


class Registration:
    """The record of one task, for one node."""

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._scope = context.scope
        self._runner: TaskRunner | None = None
        #: the report of the last run that has ended, and the last one that the voters have got
        self._final: RegisterTask | None = None
        self._reported: RegisterTask | None = None
        self._reporting = asyncio.Lock()
        self._job: asyncio.Task[object] | None = None
        #: the token of the last run; 0 without failover
        self._token: int | None = None
        self._was_answered = asyncio.Event()
        #: the command that waits at the voters
        self.command: ConsumerCommand | None = None
        self._has_command = asyncio.Event()
        #: when it came, by the clock of the event loop
        self._received_s = 0.0
        self._is_due = asyncio.Event()
        #: why the voters do not let the task run on this node
        self._refusal: WiringError | None = None
        #: the last response of the voters
        self._answer: PendingCommand | None = None
        #: The newest resume point whose results the broker has, and a later one with the check for that.
        self._resume = b""
        self._next_resume: tuple[bytes, Callable[[], bool]] | None = None

    async def begin(self, runner: TaskRunner) -> None:
        """Report a run from now on. In the first one, and under a new lease, wait a moment for a command.

        :raises WiringError: if another node publishes the same results
        :raises MeshfoldError: after that, the errors of `report`
        """
        self._runner = runner
        runner.request_report = self._is_due.set
        if self._refusal is not None:
            await self.report()
        is_pending = self.command is not None and self.command.id != runner.commands.seek.id
        if self._context.me.context.standalone:
            self._token = runner.checkpoints.token
            self._answer = PendingCommand(None)
        elif is_pending or self._token != runner.checkpoints.token:
            self._token = runner.checkpoints.token
            # Another node may have applied this command and later ones, or it may have been cancelled.
            self.command = None
            self._reported = self._answer = None
            self._was_answered.clear()
            if self._job is not None:
                self._job.cancel()
            self._job = self._scope.spawn("reporting to the voters", self._report_regularly())
            await wait_for_event(self._was_answered, WAIT_S)
        elif self.command is not None:
            # The voters learn from the report that the command is applied.
            self._is_due.set()
        elif runner.checkpoints.has_retired_runners:
            # Such a node may have replaced the record, or added those of other tasks.
            self._is_due.set()
        self._require_admitted()
        if self._answer is not None:
            runner.learn(self._answer)

    def _require_admitted(self) -> None:
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)

    def end(self) -> None:
        """Record that the run has ended."""
        self._final = self._request()
        self._runner = None

    async def apply_commands(self, runner: TaskRunner) -> NoReturn:
        """Apply each command to a run exactly once, until it is cancelled or refused as in `begin`."""
        while True:
            self._has_command.clear()
            self._require_admitted()
            if (command := self.command) is not None and command.id != runner.commands.seek.id:
                if not runner.can_apply(command, self._received_s):
                    await asyncio.sleep(APPLY_POLL_S)
                    continue
                # If the run ends meanwhile, it raises the reason itself.
                with contextlib.suppress(NotLeader):
                    await runner.seek(command)
            await self._has_command.wait()

    def _resume_point(self, runner: TaskRunner | None) -> bytes:
        """A successor does not publish the results before it again, so none may be only on this disk."""
        self._confirm_resume_point()
        if runner is not None and runner.checkpoints.is_local and runner.definition.can_resume:
            saved = runner.checkpoints.state.parts
            try:
                point = runner.definition.resume_point(saved, runner.saved_offset(), runner.dead.events)
            except StoreDamaged, msgspec.DecodeError:
                # The next run reports that. The voters keep the last point.
                point = None
            if point is not None and len(encoded := RESUME_POINT.encode(point)) <= RESUME_BYTES_MAX:
                self._next_resume = encoded, runner.checkpoints.storage_check()
                self._confirm_resume_point()
        return self._resume

    def _confirm_resume_point(self) -> None:
        if self._next_resume is not None and self._next_resume[1]():
            self._resume = self._next_resume[0]

    def _request(self) -> RegisterTask | None:
        resume = self._resume_point(self._runner)
        if (runner := self._runner) is None:
            return self._final and msgspec.structs.replace(self._final, resume=resume)
        task = runner.definition
        progress = msgspec.structs.replace(
            runner.progress(runner.saved_offset()),
            caught_up=False,
            outputs=sorted({route.addr.tag for route in task.outputs})[:OUTPUTS_MAX],
            partitions=0 if task.partitioner is None else task.partitioner.partitions,
            command=AppliedCommands.of(runner.checkpoints.state.parts).seek,
        )
        encoded = TASK_PROGRESS.encode(progress)
        token = runner.checkpoints.token
        # Each node has its own events on a local route.
        is_sole = (
            task.kind == "pipeline" and not token and task.inputs and not any(r.local for r in task.inputs)
        )
        stored = {route.address for route in task.outputs if is_sole and route.is_durable and not route.local}
        return RegisterTask(*task.name, task.kind, token, encoded, sorted(stored)[:OUTPUTS_MAX], resume)

    async def _report_regularly(self) -> None:
        quiet_s = 0.0
        pause_s = SOON_S
        policy_sync = self._context.log.policy_sync
        while True:
            outages = policy_sync.outages
            request = self._request()
            is_due = self._is_due.is_set()
            self._is_due.clear()
            if request is not None and (
                request != self._reported or (self._runner and (is_due or quiet_s >= QUIET_REPORT_S))
            ):
                problem = f"the voters have no current record of the consumer {request.name}"
                subject = f"record of {request.task}"
                if await self._scope.attempt(
                    subject, self.report, problem=problem, quiet=(*TRANSIENT, GrantDenied)
                ):
                    quiet_s += QUIET_REPORT_S * is_due
                    await asyncio.sleep(SOON_S)
                    continue
                quiet_s = 0.0
            if self.command is not None:
                # The voters reject further commands until they learn that this one was applied.
                pause_s = SOON_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await first_of(policy_sync.wait_for_recovery(outages), self._is_due.wait())
            # The notice of a command may have been lost in an outage.
            quiet_s += pause_s if policy_sync.outages == outages else QUIET_REPORT_S
            pause_s = max(REPORT_S, self._context.me.reporting.query_s)

    async def report(self) -> None:
        """Report now, and fetch any pending command. It raises the errors of `VoterClient.ask`."""
        async with self._reporting:
            if (request := self._request()) is None:
                return
            try:
                answer = await self._context.voters.ask(CONSUMER_REGISTER, request)
            except WiringError as error:
                if error.fields.get("because") != SECOND_NODE:
                    raise
                self._refusal = error
                self._reported = request
                self._has_command.set()
                self._was_answered.set()
                return
            self._refusal = None
            self._reported = request
            if request.token == self._token:
                if answer.command is None or self.command is None or answer.command.id != self.command.id:
                    self.command = answer.command
                    self._received_s = self._scope.loop.time()
                else:
                    # More input may have expired, but the task need not read more of it.
                    self.command = msgspec.structs.replace(answer.command, end_ns=self.command.end_ns)
                self._answer = answer
                if self._runner is not None:
                    self._runner.learn(answer)
                self._has_command.set()
                self._was_answered.set()

    async def report_promptly(self) -> None:
        """Report a change, such as the task's final offset, if the voters respond promptly."""
        if self._context.log.reachable and self._request() != self._reported:
            with contextlib.suppress(MeshfoldError, TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self.report()
