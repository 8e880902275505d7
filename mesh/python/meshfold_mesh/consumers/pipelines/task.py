"""What a `GraphRunner` needs from the task that it runs."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.kernel.consumer_hooks import RemotePort
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold_mesh.consumers.checkpoints.stored_parts import StoredParts
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord, DeadLetters
from meshfold_mesh.consumers.partitions.keys import Partitioner
from meshfold_mesh.consumers.pipelines.analysis.output_progress import OutputProgress
from meshfold_mesh.consumers.pipelines.analysis.output_shapes import OutputShape
from meshfold_mesh.consumers.pipelines.analysis.state_sources import RebuildNeeds
from meshfold_mesh.consumers.pipelines.reader_window import ReaderWindow
from meshfold_mesh.consumers.pipelines.task_clock import TaskClock
from meshfold_mesh.durable.options import ReadOptions
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.consumers import ConsumerKind, QueueDetails
from meshfold_mesh.protocol.supersessions import Limitation

__all__ = (
    "Clearing",
    "JoinedReports",
    "LostState",
    "Task",
    "TaskContext",
    "TaskSpec",
)

#: The minimum time between two commits of a graph, in seconds. Outputs within that time share a commit.
COMMIT_S: Final = 0.02

#: What a task discards for a rewind: the state of its changed operators, or of all.
Clearing = Literal["changed", "state"]
#: The actions that deliver progress reports, each with the number of events that precede it in a step.
JoinedReports = Sequence[tuple[int, Callable[[], None]]]


class LostState(NamedTuple):
    """The effect of a new version on the operators of a task."""

    #: the operators that need no rebuild
    kept: list[str]
    #: the addresses of the outputs whose windows may close at other times than in the previous version
    retimed: list[str]
    #: which saved state is discarded and why, or an empty string if there are only new operators
    change: str
    #: what it takes to replace that state
    needs: RebuildNeeds
    #: whether the saved state still fits, because only a `key_by` function was edited
    is_optional: bool = False


class Task(ABC):
    """A state machine that reads events, and publishes its outputs in a graph.

    Its methods run in the node's event loop, one at a time.
    Only `take` and `work` may run in a thread, if it `calls_functions`.
    """

    #: whether `take` calls functions of the user, which may be slow or end the process
    calls_functions = True
    #: whether it has actors with queues. `start` and `stop` may then take long, and its clock flows
    has_workers = False
    #: whether its results may depend on the clock, and not only on what is stored
    uses_clock = True
    #: whether it has windows or joins on event time
    has_windows = False
    #: the progress reports of its outputs
    progress: OutputProgress | None = None

    def __init__(self, context: TaskContext) -> None:
        self._context = context
        #: The windows of the outputs that wait for a reader on another node.
        self.windows: list[ReaderWindow] = []

    @abstractmethod
    def take(
        self,
        route: Route[Any],
        events: list[Event[Any]],
        stored_ns: Sequence[int] = (),
        reports: JoinedReports = (),
    ) -> int:
        """Process the next events of an input.

        Return how many leading events are done. The others are offered again.

        :param stored_ns: when each was stored, if they are from several batches. Only a task that
            `is_replayable` gets those, and they may then be from other matches of the input than `route`
        :param reports: those between such batches. Each is done together with the event that follows it
        """

    def act(self, action: Callable[[], None]) -> bool:
        """Call the action of a work item. Return whether it is done."""
        action()
        return True

    def start(
        self, on_change: Callable[[], object], on_exception: Callable[[str, BaseException], object]
    ) -> None:
        """Start the background work.

        :param on_change: called in any thread when the task may have work, or has changed outside of a step
        :param on_exception: called in any thread with what a function of the user has raised, and its source
        """
        return

    def stop(self) -> None:
        """Undo `start`, before the graph is closed."""
        return

    def halt_workers(self) -> None:
        """Let the actors with queues finish their ticks, and begin no more. Call it between two steps."""
        return

    def running_actors(self) -> list[str]:
        """Return the names of the actors that `halt_workers` lets finish. Call it between two steps."""
        return []

    def has_work(self) -> bool:
        """Whether `work` has something to do now."""
        return False

    def work(self) -> None:
        """Do some of what needs no input: deliver the results of actors."""
        return

    def caught_up(self) -> None:
        """Record that no event waits."""
        return

    def run_timers(self) -> int | None:
        """Fire the timers of the graph that are due. Return when the next one is, in ns of its time."""
        return self._context.graph.advance()

    @abstractmethod
    def save(self, rewrite: Rewrite) -> SavedParts:
        """Return the state in named parts. Only parts that have changed are written."""

    @abstractmethod
    def clear(self, clearing: Clearing) -> None:
        """Clear the task. It is saved once more, and then recreated from that checkpoint.

        :raises WiringError: if this kind of task cannot be cleared
        """

    def shed(self) -> bool:
        """Make the oldest windows final, because the state is too large. Return whether there were any."""
        return False

    def lost_state(self) -> LostState | None:
        """Return what has to be rebuilt, if the saved state of an operator is missing or does not fit."""
        return None

    def keep_state(self) -> None:  # noqa: B027
        """Continue with the saved state, although `lost_state` has an optional rebuild."""

    def can_replay(self, kept: Collection[str]) -> bool:
        """Return whether a replay rebuilds the state of all other operators, and has no side effects."""
        return True

    def restore_unchanged(self) -> None:
        """Have the next checkpoint contain the state that `clear("changed")` has set aside."""
        return

    def is_paused(self) -> bool:
        """Whether results are due that did not fit into the last step. `run_timers` emits the next ones."""
        return False

    def is_idle(self) -> bool:
        """Whether no actor is working, or has a result that waits."""
        return True

    def add_dead_letter(
        self, event: Event[Any], description: bytes, reason: str, *, is_invalid: bool = False
    ) -> None:
        """Create a dead letter of an event whose value has the described schema."""
        self._context.dead.add(event, description, reason, is_invalid=is_invalid)

    def is_retrying(self) -> bool:
        """Whether a step has failed, and is being retried."""
        return False

    def late_events(self) -> int:
        """Return how many events its operators have dropped as late since it was created."""
        return 0

    def keeps_late_events(self) -> bool:
        """Return whether it has had late events, and has published them all on routes for `late=`."""
        return False

    def has_room(self) -> bool:
        """Whether `take` may be called."""
        return True

    def advance(self) -> int | None:
        """Act on the time of the graph. Return when to call this next, in ns of that time."""
        return None

    def gauges(self) -> dict[str, int]:
        """Return the current gauge values for the metrics."""
        return self._context.dead.gauges()

    def backlog(self) -> int:
        """Return the backlog that counts towards the lag in addition to the unread events."""
        return 0

    def queue_details(self) -> QueueDetails | None:
        """See `TaskRunner.queue_details`."""
        return None

    def redrive(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """Schedule dead letters with convertible events for redelivery. Return those that were scheduled."""
        self._context.dead.redrive(letters)
        return list(letters)

    def committed(self, outputs: list[OutputBatch]) -> None:
        """Record that the last `save` was committed with these outputs."""
        return


@dataclass(frozen=True, slots=True)
class TaskContext:
    """The arguments from which a task is created."""

    graph: Graph
    #: the parts of the last commit; empty for a new task
    saved: StoredParts
    #: saved with the state, and reported to the other candidates
    counters: Counter[str]
    #: saved with the state, too
    dead: DeadLetters
    #: The clock of the graph. The task receives no events while it is paused.
    clock: TaskClock
    #: whether this run is a rewind
    is_replay: bool = False
    #: see `TaskHeader.epoch_seed`
    epoch_seed: bytes = b""
    #: Tells the stages that an event has become a dead letter.
    push_gap: Callable[[Event[Any]], object] = bool
    #: the producer group of its outputs; empty without failover
    group: bytes = b""
    #: the inputs that the previous version did not have, and those of them that no version has had
    new_inputs: Collection[Route[Any]] = ()
    unread_inputs: Collection[Route[Any]] = ()
    #: whether the rules make a route shreddable
    is_shreddable: Callable[[Route[Any]], bool] = lambda route: False
    #: see `VersionCuts.apply`
    cut_windows: Callable[[Graph], object] = bool
    #: whether the previous version had an input that this one lacks
    has_removed_input: bool = False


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
    #: the inputs without an offset; see `live_inputs.py`
    live_inputs: tuple[Route[Any], ...] = ()
    #: the inputs and outputs that connect its actors to other nodes
    remote_ports: tuple[RemotePort, ...] = ()
    kind: ConsumerKind = "pipeline"
    #: see `TaskDefinition`
    partitioner: Partitioner | None = None
    version: bytes = b""
    #: what it takes to rebuild all its state. None if a new version may lose that
    rebuild_needs: RebuildNeeds | None = None
    #: the addresses of the outputs for which `filters_windows` holds
    filtered_outputs: frozenset[str] = frozenset()
    #: see `window_widths`
    widths_ns: Mapping[str, int] = field(default_factory=dict[str, int])
    #: those of its outputs, by address
    shapes: Mapping[str, OutputShape] = field(default_factory=dict[str, OutputShape])
    #: whether its state depends only on its stored inputs
    is_replayable: bool = False
    #: whether it is a pipeline with a stateful stage or an actor
    is_stateful: bool = False
    #: why it cannot follow all corrections of its input
    limitation: Limitation | None = "side_effects"
    #: the inputs whose effect depends on their order among the other inputs, and the tables among them
    ordered_inputs: frozenset[Route[Any]] = frozenset()
    table_inputs: frozenset[Route[Any]] = frozenset()
    #: whether a new task builds its state from the events before its `since`, instead of skipping them
    backfills: bool = False
    #: whether it takes the progress reports of its inputs, and the outputs on which it writes its own
    reads_progress: bool = False
    reported_outputs: tuple[Route[Any], ...] = ()
    #: see `ConsumerOptions`
    closed_after_ns: int | None = None
    #: where it begins without a checkpoint; None is the first stored event
    start: ReadOptions | None = None
