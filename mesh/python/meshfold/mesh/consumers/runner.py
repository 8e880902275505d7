"""What a supervisor needs to run a task, whatever its kind and wherever its checkpoints are.

Nouns
- A **task** is the part of a consumer that has one checkpoint: a partition, or the whole consumer.
- A `TaskDefinition` lives as long as the declaration. It creates a `TaskRunner` from the last checkpoint, for each **run**.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple

from meshfold.core import Graph, Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import WiringError
from meshfold.mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold.mesh.consumers.turns import Turns
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.protocol.route_rows import FlowRow
from meshfold.mesh.store import DurableLog, Position
from meshfold.mesh.store.routes import DurableRoutes

__all__ = ("RunContext", "TaskDefinition", "TaskRunner", "incomplete_input")


class RunContext(NamedTuple):
    """The parts of a node that the tasks of one consumer use."""

    me: ThisNode
    records: Records
    log: DurableLog
    durable: DurableRoutes
    turns: Turns
    #: for their problems
    scope: Scope
    #: returns the last reported counters of another task of the consumer; none while it does not run
    counters_of: Callable[[str], Mapping[str, int]]


class TaskDefinition(ABC):
    """The declaration of a task."""

    name: TaskName
    #: the durable routes that it reads, and the routes that it publishes on
    inputs: tuple[Route[Any], ...]
    outputs: tuple[Route[Any], ...]
    #: the limit for one checkpoint at the broker, with its outputs
    state_bytes: int
    #: the size of its inbox; 0 if it has none
    inbox_bytes: int = 0

    @abstractmethod
    def open(self, context: RunContext, checkpoints: Checkpoints) -> AbstractAsyncContextManager[TaskRunner]:
        """Restore the task from its last checkpoint, for one run.

        :raises WiringError, SchemaMismatch: if the checkpoint does not fit this version of the program
        :raises StoreDamaged: if it is not valid
        """

    def prepare(self, context: RunContext) -> None:
        """Called once, when a task without failover is declared. Its first run follows soon."""
        return

    @abstractmethod
    def position(self, saved: Mapping[str, bytes]) -> Position:
        """Return the offset in the parts of a checkpoint. Raises as `open`."""

    def with_idle_partition(self) -> Sequence[TaskDefinition] | None:
        """Return all tasks of its consumer with one more partition, which an earlier version may have had."""
        return None


class TaskRunner(ABC):
    """One run of a task."""

    definition: TaskDefinition
    checkpoints: Checkpoints
    #: as of the last checkpoint
    counters: dict[str, int]

    @property
    @abstractmethod
    def graph(self) -> Graph:
        """The graph of the task."""

    @abstractmethod
    async def run(self) -> None:
        """Process events. Return if the task has to be restored from its last checkpoint.

        :raises MeshfoldError: as `Checkpoints.commit` and `Follower.poll`
        """

    @abstractmethod
    async def flush(self) -> None:
        """Return when the last checkpoint has all that is done.

        :raises NotLeader: if the run has ended
        """

    @abstractmethod
    def check_room(self) -> None:
        """Continue to read, if the task has waited for another one."""

    @abstractmethod
    def gauges(self) -> dict[str, int]:
        """Return its present values for the metrics."""

    @abstractmethod
    def flow(self, node: str) -> list[FlowRow]:
        """Return the accounting of each input."""

    @abstractmethod
    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""


def incomplete_input(route: Route[Any]) -> WiringError:
    """Return the error for an input that is declared with `keep=`, but stored as `latest`."""
    return WiringError(
        f"{route.text} keeps only its latest values, but a consumer needs every event",
        fix="declare the route in the same way everywhere",
        item=route.text,
    )
