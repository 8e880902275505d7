"""`TaskSupervisor`: runs a task from its last checkpoint, and restarts it after an error."""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

import msgspec

from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import (
    Fenced,
    GrantDenied,
    MeshfoldError,
    NotLeader,
    StoreDamaged,
    TooLarge,
    UnsupportedFormat,
)
from meshfold_core.logs import get_logger
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.registration import Registration
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition, TaskRunner
from meshfold_mesh.consumers.salvage import discard_if_requested, is_repairable, is_state_loss
from meshfold_mesh.consumers.succession import Succession
from meshfold_mesh.protocol.consumers import SECOND_NODE

__all__ = ("WAIT_S", "TaskSupervisor", "is_transient")

_log = get_logger("meshfold.mesh")

#: Seconds before a restart after an error. With failover, another node can win the election meanwhile.
RETRY_S: Final = 1.0
#: The delay if only another version of the program, or a command, can resolve the error.
WAIT_S: Final = 5.0
#: The delay if the next run will behave differently.
RESTART_S: Final = 0.25
#: A problem is cleared when the task has run for this long after the delay.
RECOVERED_S: Final = 3.0


def is_transient(error: MeshfoldError) -> bool:
    """Return whether an error can resolve itself without a change to the program."""
    return error.retryable or isinstance(error, GrantDenied | StoreDamaged)


class TaskSupervisor(ABC):
    """The supervisor of one task on one node.

    :param started: called at the start of each run
    :param is_alone: whether the consumer has no other task
    """

    def __init__(
        self,
        context: RunContext,
        definition: TaskDefinition,
        started: Callable[[], object],
        *,
        is_alone: bool,
    ) -> None:
        self._context = context
        self._scope = context.scope
        self._started = started
        self._is_alone = is_alone
        self.definition = definition
        self.runner: TaskRunner | None = None
        self.registration = Registration(context)
        self._succession = Succession(context, definition)
        #: whether this node is to run the task now, so that it has a runner except between two runs
        self.holds_task = False
        #: when its problem may end, by the clock of the event loop
        self._problem_until = 0.0
        #: Whether the task is paused before an event that only another version of the program can read.
        self._is_outdated = False
        #: Whether the last attempt could not restore the checkpoint, and a command can discard it.
        self.awaits_repair = False

    @abstractmethod
    async def _attempt(self) -> None:
        """Get the checkpoints of the task, and call `_run_from`."""

    async def _open(self, stack: contextlib.AsyncExitStack, checkpoints: Checkpoints) -> TaskRunner:
        try:
            return await stack.enter_async_context(self.definition.open(self._context, checkpoints))
        except msgspec.DecodeError as error:
            name = self.definition.name.text
            raise StoreDamaged(
                f"the checkpoint of {name} is not valid: {error}", path=name, offset=0
            ) from error

    async def _open_or_repair(self, stack: contextlib.AsyncExitStack, checkpoints: Checkpoints) -> TaskRunner:
        try:
            return await self._open(stack, checkpoints)
        except MeshfoldError as error:
            if not is_repairable(self.definition, checkpoints, error):
                raise
            command = await discard_if_requested(self._context, self.definition, checkpoints)
            if command is None:
                self.awaits_repair = True
                raise
        self.registration.command = command
        return await self._open(stack, checkpoints)

    async def _run_from(self, checkpoints: Checkpoints) -> None:
        await self._succession.apply(checkpoints)
        async with contextlib.AsyncExitStack() as stack:
            runner = await self._open_or_repair(stack, checkpoints)
            self.runner = runner
            started = asyncio.Event()
            try:
                self._run_started(runner)
                await self.registration.begin(runner)
                await first_of(
                    self.registration.apply_commands(runner), runner.run(), self._announce(runner, started)
                )
            except GrantDenied as error:
                if not started.is_set():
                    self._start_failed(error)
                raise
            finally:
                self.runner = None
                self.registration.end()
                self._run_ended(runner)

    async def _announce(self, runner: TaskRunner, started: asyncio.Event) -> None:
        await runner.wait_until_started()
        started.set()
        self._started()
        await asyncio.Event().wait()

    @abstractmethod
    def _run_started(self, runner: TaskRunner) -> None:
        """Called when the task is restored."""

    def _run_ended(self, runner: TaskRunner) -> None:  # noqa: B027 - optional
        """Called when its run ends, for whichever reason."""

    async def run(self) -> None:
        """Run the task until cancelled, or until an error occurs that only a change to the program can
        fix.
        """
        name = self.definition.name
        try:
            while True:
                self.awaits_repair = False
                try:
                    await self._attempt()
                except (Fenced, NotLeader) as error:
                    _log.info("%s", error)
                    await asyncio.sleep(RESTART_S)
                except MeshfoldError as error:
                    self.awaits_repair |= is_state_loss(error)
                    pause_s = self._backoff_after(error)
                    self._report_failure(error, pause_s)
                    await asyncio.sleep(pause_s)
        finally:
            self._scope.clear(name.election)

    def _report_failure(self, error: MeshfoldError, pause_s: float = 0.0) -> None:
        self._problem_until = self._scope.loop.time() + pause_s + RECOVERED_S
        cannot_start = isinstance(error, GrantDenied) or error.fields.get("because") in ("start", SECOND_NODE)
        self._scope.report(
            self.definition.name.election,
            self.problem_of(error),
            is_rejection=self.awaits_repair or cannot_start,
        )

    def problem_of(self, error: MeshfoldError) -> str:
        """Describe the error of the last attempt."""
        name = self.definition.name
        text = f"the consumer {name.text} cannot run: {error}"
        if self.awaits_repair and not (isinstance(error, UnsupportedFormat) or is_state_loss(error)):
            text += (
                f"; to discard its offset, state and dead letters: `meshfold consumer rewind {name.consumer}`"
            )
        return text

    def _backoff_after(self, error: MeshfoldError) -> float:
        """Return the seconds until the next attempt.

        Raise the error if the consumer is to fail on this node.
        """
        if isinstance(error, TooLarge) and error.fields.get("because") == "step":
            # The next run takes smaller steps, and makes a dead letter of an event that is too large on its
            # own.
            return RESTART_S
        if self.awaits_repair:
            self._restore_failed(error)
            return WAIT_S
        if is_transient(error):
            return RETRY_S
        if error.fields.get("because") == "start":
            # An actor may need a database or a device that comes back.
            self._scope.record_exception(
                f"the start of {self.definition.name.text}", error.__cause__ or error
            )
            self._start_failed(error)
            return WAIT_S
        if error.fields.get("because") == SECOND_NODE:
            self._start_failed(error)
            return WAIT_S
        if error.fields.get("waits"):
            self._is_outdated = True
            return WAIT_S
        if isinstance(error, TooLarge) and not self._is_alone:
            return WAIT_S
        raise error

    def _restore_failed(self, error: MeshfoldError) -> None:
        """Called when the checkpoint cannot be restored. The task is retried unless this raises."""
        self._start_failed(error)

    def _start_failed(self, error: MeshfoldError) -> None:
        """Called when the task cannot be restored or started, or may not read its events. It is retried."""
        return

    def _clear_old_problem(self) -> None:
        """Clear the problem once it has expired. Call it while the task runs on any node."""
        if self._scope.loop.time() >= self._problem_until:
            self._scope.clear(self.definition.name.election)
            self._is_outdated &= self.runner is None

    async def flush(self) -> None:
        """Let running code finish, and take a last checkpoint if that is possible soon.

        Otherwise the next run repeats some events.
        """
        if (runner := self.runner) is None:
            return
        await runner.drain()
        if runner is self.runner and (runner.checkpoints.is_local or self._context.log.reachable):
            with contextlib.suppress(TimeoutError, NotLeader):
                async with asyncio.timeout(runner.flush_s):
                    await runner.flush()
