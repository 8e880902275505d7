"""What a `GraphRunner` needs from the task that it runs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from meshfold.core import Event, Graph, Route
from meshfold.core.errors import SchemaMismatch
from meshfold.core.kernel.consumer_hooks import RemotePort
from meshfold.mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold.mesh.consumers.dead_letters import DeadLetters, Letter
from meshfold.mesh.consumers.pipelines.reader_window import ReaderWindow
from meshfold.mesh.consumers.pipelines.task_clock import TaskClock
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.protocol.consumers import ConsumerKind, QueueDetails
from meshfold.mesh.store.options import ReadOptions

__all__ = (
    "Backlog",
    "Clearing",
    "Piece",
    "StoredSpan",
    "Task",
    "TaskContext",
    "TaskSpec",
    "waiting_for_program",
)

#: The shortest time between two commits of a graph, in seconds. Outputs of this time share a commit.
COMMIT_S: Final = 0.02

#: What a task forgets when it starts afresh: the state of its operators, or its dead letters too.
Clearing = Literal["state", "all"]


class StoredSpan(NamedTuple):
    """When a batch was stored, by the broker's clock."""

    #: the time of the entry that was read before it, and that of its own last entry
    after_ns: int
    until_ns: int


class Backlog(NamedTuple):
    """See `TaskProgress`."""

    queued: int = 0
    sent: Mapping[str, int] = {}
    received: int | None = None


_NEVER: Final = StoredSpan(0, 0)


@dataclass(frozen=True, slots=True)
class Piece:
    """The next thing for a task to do: take some events, make dead letters of them, start afresh, or call `action`."""

    events: list[Event[Any]]
    #: why the events cannot be used, if so, and the description of the schema that their values have then
    unusable: str = ""
    description: bytes = b""
    clearing: Clearing | None = None
    action: Callable[[], None] | None = None
    #: in a partition: when its events were stored as inputs, and whether it has come through the inbox
    stored: StoredSpan = _NEVER
    is_shuffled: bool = False
    #: the side inputs that its shuffle did not read
    lacking: tuple[Route[Any], ...] = ()
    #: the address of its side input, if this version does not have that. The task passes over it
    unknown_input: str = ""
    #: False if the next run does not need to know of it
    needs_checkpoint: bool = True

    @property
    def size(self) -> int:
        """How far it moves the task on."""
        return 1 if self.clearing or self.action else len(self.events)


class Task(ABC):
    """A state machine that reads events, and publishes its outputs in a graph.

    Its methods run in the node's event loop, one at a time. Only `take` and `work` may run in a thread, if it `calls_functions`.
    """

    #: whether `take` calls functions of the user, which may be slow or end the process
    calls_functions = True
    #: whether it has actors with queues. `start` and `stop` may then take long, and its clock flows
    has_workers = False

    def __init__(self, context: TaskContext) -> None:
        self._context = context
        #: when its current or last batch was stored
        self.stored = _NEVER
        #: of its outputs that wait for a reader on another node
        self.windows: list[ReaderWindow] = []

    @abstractmethod
    def take(self, route: Route[Any], events: list[Event[Any]]) -> int:
        """Process the next events of an input. Return how many of the first ones are done; it gets the others again."""

    def act(self, action: Callable[[], None]) -> bool:
        """Call the action of a piece. Return whether it is done."""
        action()
        return True

    def start(
        self, on_change: Callable[[], object], on_exception: Callable[[str, BaseException], object]
    ) -> None:
        """Start what runs by itself.

        :param on_change: called in any thread when the task may have work, or has changed outside of a step
        :param on_exception: called in any thread with what a function of the user has raised, and its source
        """
        return

    def stop(self) -> None:
        """Undo `start`, before the graph is closed."""
        return

    def has_work(self) -> bool:
        """Whether `work` has something to do now."""
        return False

    def work(self) -> None:
        """Do some of what needs no input: deliver the results of actors."""
        return

    def caught_up(self) -> None:
        """Learn that no event waits."""
        return

    def run_timers(self) -> int | None:
        """Fire the timers of the graph that are due. Return when the next one is, in ns of its time."""
        return self._context.graph.advance()

    @abstractmethod
    def save(self, *, whole: bool) -> SavedParts:
        """Return the state in named parts. Only parts that have changed are written.

        :param whole: return no increments
        """

    @abstractmethod
    def clear(self, clearing: Clearing) -> None:
        """Start afresh. The task is saved once more, and then made anew from that.

        :raises WiringError: if this kind of task cannot
        """

    def unpack(self, events: list[Event[Any]]) -> list[Piece]:
        """Return what is to be done for the events of a stored batch. It must not change the state.

        :raises SchemaMismatch: from `waiting_for_program`
        """
        return [Piece(events)]

    def finished_batch(self) -> None:
        """Note that all pieces of the last `unpack` are done."""
        return

    def bury(self, event: Event[Any], description: bytes, reason: str, attempts: int = 0) -> None:
        """Make a dead letter of an event whose value has the described schema."""
        self._context.dead.add(event, description, reason, attempts=attempts)

    def late_events(self) -> int:
        """Return how many events its operators have dropped as late since it was made."""
        return 0

    def has_room(self) -> bool:
        """Whether `take` may be called."""
        return True

    def advance(self) -> int | None:
        """Act on the time of the graph. Return when to call this next, in ns of that time."""
        return None

    def gauges(self) -> dict[str, int]:
        """Return figures of the present, for the metrics."""
        return self._context.dead.gauges()

    def backlog(self) -> Backlog:
        """Return what its lag has besides the events that it has not read."""
        return Backlog()

    def queue_details(self) -> QueueDetails | None:
        """See `TaskRunner.queue_details`."""
        return None

    def redrive(self, letters: Sequence[Letter]) -> list[Letter]:
        """Have dead letters taken again. Their events can be converted. Return those for which that works."""
        self._context.dead.redrive(letters)
        return list(letters)

    def committed(self, outputs: list[OutputBatch]) -> None:
        """Note that the last `save` was committed with these outputs."""
        return

    def store_lost(self) -> list[OutputBatch]:
        """Note that the broker has lost data. Return the outputs that have no outbox, and must be stored again."""
        return []


@dataclass(frozen=True, slots=True)
class TaskContext:
    """What a task is made from."""

    graph: Graph
    #: the parts of the last commit; empty for a new task
    saved: Mapping[str, bytes]
    #: saved with the state, and reported to the other candidates
    counters: Counter[str]
    #: saved with the state, too
    dead: DeadLetters
    #: returns the last reported counters of another task of the work; none while it does not run
    counters_of: Callable[[str], Mapping[str, int]]
    #: that of the graph. The task gets no event while it is paused
    clock: TaskClock


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """The declaration of a task."""

    name: TaskName
    make: Callable[[TaskContext], Task]
    inputs: tuple[Route[Any], ...]
    outputs: tuple[Route[Any], ...]
    #: further routes of its graph
    routes: tuple[Route[Any], ...]
    #: the settings that cannot change once there is a state, in words
    shape: str
    #: limit for the state and the outputs of one commit
    state_bytes: int
    commit_s: float = COMMIT_S
    #: of a shuffle: returns all tasks of its work with one more partition, which an earlier version may have had
    with_idle_partition: Callable[[], list[TaskSpec]] | None = None
    #: of a partition: the inputs of its work that have no key
    side_inputs: tuple[Route[Any], ...] = ()
    #: of a partition: the size of its inbox
    inbox_bytes: int = 0
    #: the inputs without an offset; see `live_inputs.py`
    live_inputs: tuple[Route[Any], ...] = ()
    #: the inputs and outputs that connect its actors to other nodes
    remote_ports: tuple[RemotePort, ...] = ()
    #: whether its checkpoints answer the producers that wait for `until="stored"`
    acknowledges: bool = False
    kind: ConsumerKind = "pipeline"
    #: of a partition: the inputs of its shuffle
    sources: tuple[Route[Any], ...] = ()
    #: where it begins without a checkpoint; None is the first stored event
    start: ReadOptions | None = None


def waiting_for_program(route: str, why: str) -> SchemaMismatch:
    """Return the error for an event that another version of the program can probably use. The task waits in front of it."""
    return SchemaMismatch(
        why, fix="deploy the version that reads it, or roll its producer back", route=route, waits=True
    )
