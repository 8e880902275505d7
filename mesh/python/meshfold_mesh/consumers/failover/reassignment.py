"""Ensures that a node runs tasks only under the key assignment that it declares.

A node that finds a different assignment, or none, **waits**: it runs no task of the consumer. When all
candidates are waiting, the one with the lowest name acquires the leases of all tasks and performs a
`Handover`. The others retry when they see a task with a new epoch.

A node that has to rebuild the state of an operator waits, too, while a candidate runs another version.

Invariant: versions with different assignments never run at the same time. The leases guarantee this. The
roster only prevents the versions from alternating.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from meshfold_core.errors import Fenced, MeshfoldError, NotLeader
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.failover.claims import TaskClaims
from meshfold_mesh.consumers.failover.handover import (
    PENDING,
    AssignmentChange,
    Handover,
    find_change,
    require_valid_assignment,
)
from meshfold_mesh.consumers.partitions.assignment import Assignment
from meshfold_mesh.consumers.runner import TaskDefinition
from meshfold_mesh.consumers.salvage import is_state_loss
from meshfold_mesh.consumers.supervisor import RETRY_S, is_transient

__all__ = ("Reassignment",)

#: Seconds after which waiting for other nodes is reported as a warning.
WAITING_S: Final = 10.0


class Reassignment:
    """The reassignment state of one consumer on one node.

    :param require_unfenced: see `MigrationToBroker.require_unfenced`
    :param changed: called when this node starts or stops waiting
    """

    def __init__(
        self,
        claims: TaskClaims,
        require_unfenced: Callable[[Checkpoints], Awaitable[None]],
        changed: Callable[[], object],
    ) -> None:
        self._claims = claims
        self._context = claims.context
        self._options = claims.options
        self._first = claims.first
        self._roster = claims.roster
        self._require_unfenced = require_unfenced
        self._changed = changed
        #: while this node waits: the epochs that it cannot run, and since when
        self._unfit: set[int] | None = None
        self._since = 0.0
        self._awaits_rebuild = False
        #: why the last handover would have lost state
        self._rejection: MeshfoldError | None = None
        self._job: asyncio.Task[object] | None = None
        self._has_leases = False
        #: the earliest start of the next handover, which another candidate can demand at any time
        self._next_s = 0.0

    @property
    def waits(self) -> bool:
        """Whether this node runs no task."""
        return self._unfit is not None or self._awaits_rebuild

    def wait(self, epoch: int = 0) -> None:
        """Run no task, because of a checkpoint with this epoch."""
        if self._unfit is None:
            self._unfit = {epoch, *self._roster.epochs}
            self._since = self._context.scope.loop.time()
            self._changed()

    async def admit(self, task: TaskDefinition, checkpoints: Checkpoints) -> int:
        """Return the epoch of a task that may run from its checkpoint.

        :raises NotLeader: if this node has to wait
        :raises WiringError: if the checkpoint has another assignment, and its state cannot be rebuilt
        :raises StoreDamaged: if its assignment is not valid
        """
        await self._require_unfenced(checkpoints)
        await require_valid_assignment(self._context, task, checkpoints)
        saved = checkpoints.state.parts
        assignment = Assignment.of(saved)
        if not (task.kind == "queue" or await self._fits(task, assignment, checkpoints)):
            self.wait(assignment.epoch)
            raise NotLeader(
                f"{task.name.text} waits for its assignment", group=task.name.election, leader=None
            )
        return assignment.epoch

    async def _fits(self, task: TaskDefinition, assignment: Assignment, checkpoints: Checkpoints) -> bool:
        saved = checkpoints.state.parts
        if PENDING in saved:
            return False
        if not saved:
            return task.partitioner is None and not await self._claims.has_changelog("0")
        change = await find_change(self._context, assignment, [saved])
        await change.require_rebuildable(self._context, task)
        return not change.moves_keys and not change.rewritten

    def admit_rebuild(self) -> None:
        """Raise `NotLeader`, and wait, if another version runs, which would rebuild the state in turn."""
        if self._roster.has_other_version(self._first.version):
            if not self.waits:
                self._since = self._context.scope.loop.time()
            self._awaits_rebuild = True
            self._changed()
            name = self._first.name
            raise NotLeader(f"{name.consumer} waits to rebuild its state", group=name.election, leader=None)

    async def follow_roster(self, *, is_idle: bool) -> None:
        """Act on the last reports.

        :param is_idle: whether all campaigns of this node have ended
        :raises WiringError: the same as for `admit`, if other nodes run another number of partitions
        """
        roster = self._roster
        self._awaits_rebuild &= roster.has_other_version(self._first.version)
        if (rejection := self._rejection) is not None:
            self._rejection = None
            raise rejection
        if (other := roster.other_partitions) is not None and self._first.kind != "queue":
            if not self.waits:
                change = AssignmentChange(other, self._options.partitions or 0)
                await change.require_rebuildable(self._context, self._first)
            self.wait()
        if self._job is not None and not self._job.done():
            if not (self._has_leases or roster.is_first_of_all_waiting):
                self._job.cancel()
        elif self._unfit is not None and not roster.epochs <= self._unfit:
            self._resume()
        elif self._unfit is not None and is_idle and roster.is_first_of_all_waiting:
            self._job = self._context.scope.spawn("assigning the keys", self._reassign())
        self._report_waiting()

    def _resume(self) -> None:
        self._unfit = None
        self._changed()

    def _report_waiting(self) -> None:
        problems = self._context.diagnostics.problems
        name = self._options.name
        others = ", ".join(self._roster.active_nodes)
        if self.waits and others and self._context.scope.loop.time() > self._since + WAITING_S:
            problems.report(
                f"assignment of {name}",
                (
                    f"this node runs no task of {name}, because the version on {others} has other partitions,"
                    " another `key_by` or other stateful stages"
                ),
                fix="deploy the same version on all nodes",
                severity="warning",
            )
        else:
            self.close()

    def close(self) -> None:
        """Clear the warning. Idempotent."""
        self._context.diagnostics.problems.clear(f"assignment of {self._options.name}")

    async def _reassign(self) -> None:
        scope = self._context.scope
        if (pause_s := self._next_s - scope.loop.time()) > 0:
            await asyncio.sleep(pause_s)
        try:
            await self._hand_over()
        except MeshfoldError as error:
            if is_state_loss(error):
                self._rejection = error
                return
            if not (is_transient(error) or isinstance(error, Fenced | NotLeader)):
                raise
            self._has_leases = False
            scope.report("assignment", f"the consumer {self._options.name} cannot run: {error}")
            await asyncio.sleep(RETRY_S)
        else:
            self._next_s = scope.loop.time() + RETRY_S
            self._resume()
        finally:
            self._has_leases = False
            scope.clear("assignment")

    async def _hand_over(self) -> None:
        async with self._claims.all_tasks() as tasks:
            self._has_leases = True
            for task in tasks.values():
                await self._require_unfenced(task.checkpoints)
                await require_valid_assignment(self._context, task.definition, task.checkpoints)
            await Handover(self._context, self._options, tasks).run(self._claims.announce)
