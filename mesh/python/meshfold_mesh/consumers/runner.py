"""The interfaces through which a supervisor runs any kind of task, wherever its checkpoints are stored.

A **task** is the part of a consumer that has one checkpoint: a partition, or the whole consumer. A
`TaskDefinition` lives as long as the declaration. For each **run**, it creates a `TaskRunner` from the last
checkpoint.
"""

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, Self

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord, DeadLetters
from meshfold_mesh.consumers.fair_scheduler import FairScheduler
from meshfold_mesh.consumers.partitions.keys import Partitioner
from meshfold_mesh.consumers.partitions.local_partitions import LocalPartitions
from meshfold_mesh.consumers.partitions.totals import ConsumerTotals
from meshfold_mesh.consumers.producer_shares import ProducerShares
from meshfold_mesh.consumers.recent_losses import LOSS_TIMES
from meshfold_mesh.consumers.resume_point import TaskResumePoint
from meshfold_mesh.durable import DurableLog, ProducerId, ReaderOffset
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.closed_periods import DifferencePage, ListDifferences
from meshfold_mesh.protocol.consumers import (
    ConsumerCommand,
    ConsumerKind,
    PendingCommand,
    QueueDetails,
    TaskProgress,
)
from meshfold_mesh.protocol.gaps import TaskGaps
from meshfold_mesh.protocol.node_queries import OffsetQuery, ReadOffset
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.protocol.succession import replaced_tags
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_native import accept_gaps

__all__ = (
    "AskReader",
    "NewOffset",
    "RunContext",
    "TaskDefinition",
    "TaskRunner",
    "WithdrawResults",
    "continued_nodes",
    "has_unreplayable_predecessor",
    "producer_shares",
    "task_producers",
)

AskReader = Callable[[str, OffsetQuery], Awaitable[ReadOffset | None]]


#: See `Corrector.withdraw_results`.
type WithdrawResults = Callable[[Route[Any], Sequence[Event[Any]]], Awaitable[None]]


class RunContext(NamedTuple):
    """The components of a node that the tasks of one consumer use."""

    me: ThisNode
    diagnostics: Diagnostics
    log: DurableLog
    durable: DurableRoutes
    voters: VoterClient
    scheduler: FairScheduler
    #: Queries a node by name for how far it has read. It returns None if there is no response.
    ask_reader: AskReader
    withdraw_results: WithdrawResults
    #: The scope in which the tasks report their problems.
    scope: Scope
    #: returns the last reported counters of another task of the consumer
    counters_of: Callable[[str], Mapping[str, int]]
    #: None if the consumer has no partitions
    partitions: LocalPartitions | None

    def totals(self, task: str) -> ConsumerTotals:
        """Return the part of a task in the counts of its consumer."""
        partitioner = None if self.partitions is None else self.partitions.partitioner
        return ConsumerTotals(task, self.counters_of, partitioner)


class NewOffset(NamedTuple):
    """Where a task continues with other keys."""

    #: None is the beginning of a new consumer
    offset: ReaderOffset | None
    #: the parts of the checkpoints of the old tasks
    previous: Sequence[Mapping[str, bytes]] = ()


class TaskDefinition(ABC):
    """The declaration of a task."""

    name: TaskName
    kind: ConsumerKind
    #: the durable routes that it reads, and the routes that it publishes on
    inputs: tuple[Route[Any], ...]
    outputs: tuple[Route[Any], ...]
    #: the limit for one checkpoint at the broker, with its outputs
    state_bytes: int
    #: The partitioner of the consumer, if the task is a partition.
    partitioner: Partitioner | None = None
    #: whether it has a state besides its offset and dead letters
    has_state = False
    #: differs between programs that cannot use each other's state
    version = b""
    #: called before a rebuild; see `Reassignment.admit_rebuild`
    admit_rebuild: Callable[[], object] = int

    @abstractmethod
    def open(self, context: RunContext, checkpoints: Checkpoints) -> AbstractAsyncContextManager[TaskRunner]:
        """Restore the task from its last checkpoint, for one run.

        :raises WiringError, SchemaMismatch: if the checkpoint is incompatible with this version of the
            program
        :raises StoreDamaged: if it is not valid
        """

    def prepare(self, context: RunContext) -> None:
        """Called once, when a task without failover is declared. Its first run follows soon."""
        return

    def local_counters(self) -> dict[str, Any]:
        """Return the entries of `Consumer.counters` that cover only this process."""
        return {}

    def salvaged_offset(self, saved: Mapping[str, bytes], rewind: ConsumerCommand) -> ReaderOffset | None:
        """Return the offset of a checkpoint or, if that is unreadable, the end of the input at a rewind."""
        try:
            return self.offset(saved)
        except MeshfoldError, msgspec.MsgspecError:
            return ReaderOffset(since_ns=rewind.end_ns)

    def salvage(
        self, context: RunContext, saved: Mapping[str, bytes], rewind: ConsumerCommand
    ) -> dict[str, bytes]:
        """Return the parts that replace a checkpoint which cannot be restored."""
        return {}

    # For a `Succession`

    @property
    def can_resume(self) -> bool:
        """Whether another node can continue it, because the broker has all its inputs."""
        return self.kind != "queue" and bool(self.inputs) and not any(route.local for route in self.inputs)

    @abstractmethod
    def resume_point(
        self, saved: Mapping[str, bytes], offset: ReaderOffset, dead: int
    ) -> TaskResumePoint | None:
        """Return the summary of a checkpoint with an offset and some dead events, unless it has not begun."""

    @abstractmethod
    async def resumed(
        self, context: RunContext, checkpoints: Checkpoints, point: TaskResumePoint
    ) -> dict[str, bytes] | None:
        """Return the parts of a checkpoint that continues at a point, or None to start as a new consumer.

        It raises the errors of `LogReader.poll`.
        """

    # For a `Handover`

    async def require_rebuildable(self, context: RunContext, change: str) -> None:
        """Raise `WiringError` if a rebuild of all its state would lose some, and no rewind accepts that.

        :param change: why it has to be rebuilt
        """
        return

    def renamed(self, task: str) -> Self:
        """Return another task of its consumer, only for the following methods."""
        other = copy.copy(self)
        other.name = TaskName(self.name.consumer, task)
        return other

    @abstractmethod
    def offset(self, saved: Mapping[str, bytes]) -> ReaderOffset | None:
        """Return the offset in the parts of a checkpoint, with their increments.

        None if it has none. It raises the errors of `open`.
        """

    @abstractmethod
    async def hand_over(
        self, context: RunContext, checkpoints: Checkpoints, offset: NewOffset | None = None
    ) -> dict[str, bytes]:
        """Send the outputs of the last checkpoint, and return the parts that the next one has to replace.

        It raises the errors of `open`.

        :param offset: if given, return all parts of a task that has this offset, no state and no dead letters
        """

    async def end_outputs(
        self, context: RunContext, checkpoints: Checkpoints, successors: Sequence[bytes]
    ) -> None:
        """Tell the readers of the outputs to wait for these producers instead of for the task's origins.

        Call it after `hand_over`, whose errors it raises.
        """
        return


class TaskRunner(ABC):
    """One run of a task."""

    definition: TaskDefinition
    checkpoints: Checkpoints
    #: as of the last checkpoint
    counters: dict[str, int]
    #: its part in the counts of its consumer
    totals: ConsumerTotals
    #: seconds that a closing consumer waits for `flush`
    flush_s = 2.0
    #: Whether events have side effects before their checkpoint. If so, `flush` is also called before just
    #: this task moves to another node.
    has_effects = False
    #: Call it to have the voters queried soon. `Registration` sets it.
    request_report: Callable[[], object] = int

    @property
    def graph(self) -> Graph | None:
        """The graph of the task, if it has one."""
        return None

    @abstractmethod
    async def run(self) -> None:
        """Process events. Return if the task has to be restored from its last checkpoint.

        :raises MeshfoldError: the same as for `Checkpoints.commit` and `LogReader.poll`
        """

    @abstractmethod
    async def drain(self) -> None:
        """Take no more events, and wait for the application code that runs. See `Shutdown.finish`."""

    @abstractmethod
    async def flush(self) -> None:
        """Wait until all finished work is in a checkpoint. It is called after `drain`.

        :raises NotLeader: if the run has ended
        """

    async def wait_until_started(self) -> None:
        """Wait for the condition of `Consumer.ready`, while `run` is running."""
        return

    def read_offset(self, asked: OffsetQuery) -> ReadOffset | None:
        """Return how far it has read a route, if that connects an actor on another node to one of its own."""
        return None

    # Commands

    @property
    @abstractmethod
    def dead(self) -> DeadLetters:
        """Its dead letters, as of now."""

    @property
    @abstractmethod
    def commands(self) -> AppliedCommands:
        """The last commands, as of now. They are saved with its next checkpoint."""

    @abstractmethod
    def changing(self) -> AbstractAsyncContextManager[None]:
        """Return a context in which `redrive` or `discard` can be called, and that takes a checkpoint on
        exit.

        The block must not await anything.

        :raises NotLeader: if the run has ended; the change may or may not have been saved
        """

    @abstractmethod
    def redrive(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """Deliver dead letters again. Return those that it can use.

        :raises WiringError: while a pipeline reads events again after a rewind
        """

    @abstractmethod
    def discard(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """Remove dead letters, and return them."""

    def can_apply(self, command: ConsumerCommand, received_s: float) -> bool:
        """Return whether `seek` may be called.

        :param received_s: when the voters sent the command, by the clock of the event loop
        """
        return True

    @abstractmethod
    async def seek(self, command: ConsumerCommand) -> None:
        """Save the effect of a command, and its result in `commands`.

        Then `run` returns. It raises the errors of `changing`.

        If it is started before `run`, no event is processed before it.
        """

    def learn(self, answer: PendingCommand) -> None:
        """Take what the voters know about its results."""
        return

    async def differences(self, asked: ListDifferences) -> DifferencePage:
        """Return the next differences of its results, or none if that takes some more seconds.

        :raises WiringError: if it has no results, or is rebuilding its state
        :raises MeshfoldError: the same as for `Node.history`
        """
        raise WiringError(
            f"{asked.name} is a {self.definition.kind}, which has no results to compare",
            fix="name the pipeline that computes its input",
            item=asked.name,
        )

    # Reports

    def repair_state(self) -> dict[str, int]:
        """Return the entries of `RunningTask.counters` about its closed period and its pending repairs."""
        return {}

    @abstractmethod
    def offset(self) -> ReaderOffset:
        """Return its offset, as of now. Do not modify it."""

    @abstractmethod
    def saved_offset(self) -> ReaderOffset:
        """Return the offset in its last checkpoint. Do not modify it."""

    @abstractmethod
    def progress(self, offset: ReaderOffset) -> TaskProgress:
        """Return the task's progress at one of those offsets."""

    @abstractmethod
    def is_retrying(self) -> bool:
        """Return whether its function or its connection has failed, and is being retried."""

    def queue_details(self) -> QueueDetails | None:
        """Return the jobs and the groups of a queue."""
        return None

    def latest(self) -> Event[Any] | None:
        """Return the newest event that it has read, if it keeps that outside a graph."""
        return None

    def reach_ns(self) -> tuple[int, int]:
        """Return by how much the other input of an event's results can be earlier, and those results."""
        return 0, 0

    def gaps(self, now_ns: int) -> TaskGaps | None:
        """Return the gaps that `meshfold status` reports."""
        definition = self.definition
        stored = [route for route in definition.outputs if route.has_history] or definition.inputs
        expired_ns = min((_expired_ns(route, now_ns) for route in stored), default=now_ns)
        records = self.commands.gaps
        for route in definition.inputs if records.records else ():
            records.expire_denied(route.text, _expired_ns(route, now_ns))
        has_missed = (
            records.missed(self.counters) > 0
            and self.counters.get(LOSS_TIMES["missed"], 0) * 10**9 > expired_ns
        )
        back_ns, ahead_ns = self.reach_ns() if records.records else (0, 0)
        input_expired_ns = max((_expired_ns(route, now_ns) for route in definition.inputs), default=0)
        if records.records and input_expired_ns < self.saved_offset().began_ns:
            input_expired_ns = 0
        return records.summary(
            expired_ns, input_expired_ns, has_missed=has_missed, lookback_ns=back_ns, lookahead_ns=ahead_ns
        )

    def accept_gaps(self, route: Address | None, now_ns: int) -> bool:
        """Stop reporting the gaps in a route or in all, within `changing`. Return whether it had any."""
        definition = self.definition
        records = self.commands.gaps

        def covers(other: Address) -> bool:
            return route is None or route == other or route.covers(other)

        is_all = all(covers(r.addr) for r in definition.inputs) or any(
            covers(r.addr) for r in definition.outputs
        )
        had_gaps = records.accept(lambda text: is_all or bool(text and covers(Address.parse(text))))
        has_others = not records.are_accepted
        if not (is_all or any(covers(r.addr) for r in definition.inputs) or (had_gaps and not has_others)):
            return had_gaps
        missed = records.missed(self.counters)
        records.accepted_missed += missed
        if self.graph is not None and not has_others:
            records.accepted_ns = now_ns
            accept_gaps(self.graph, now_ns)
        return had_gaps or missed > 0

    def dead_events(self) -> int:
        """Return the events in its dead letters, without those that another partition shows."""
        return self.dead.events - self.totals.hidden_letters(self.dead.shared_events)

    @abstractmethod
    def gauges(self) -> dict[str, int]:
        """Return its present values for the metrics."""

    @abstractmethod
    def flow(self, node: str) -> list[FlowRow]:
        """Return the accounting of each input."""

    @abstractmethod
    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""


def _expired_ns(route: Route[Any], now_ns: int) -> int:
    """Return the time before which the stored events of a route have expired."""
    return int(max(0, now_ns - (ShareOptions.of(route).retention.age_s or math.inf) * 10**9))


def continued_nodes(context: RunContext, inputs: Sequence[Route[Any]]) -> list[bytes]:
    """Return the tags of the predecessors whose results a task can compute again from its inputs."""
    return [] if any(route.local for route in inputs) else replaced_tags(context.me.identity)


def has_unreplayable_predecessor(context: RunContext, inputs: Sequence[Route[Any]]) -> bool:
    """Return whether a task without failover may have had results on a node that it does not continue."""
    return context.me.predecessors is not None and not continued_nodes(context, inputs)


def task_producers(context: RunContext, inputs: Sequence[Route[Any]], producer_id: ProducerId) -> set[bytes]:
    """Return the producers of a task's results, on this node and on its `continued_nodes`."""
    return set(map(producer_id.producer, (context.me.identity.tag, *continued_nodes(context, inputs))))


def producer_shares(context: RunContext, name: TaskName, checkpoints: Checkpoints) -> ProducerShares:
    """Return the budgets for the dead-letter store of a task."""
    name_of = context.diagnostics.producers.name_of
    return ProducerShares(checkpoints.limit_bytes, name.consumer, context.me.budgets, name_of)
