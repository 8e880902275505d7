"""The messages about consumers that nodes, voters and commands exchange.

Each task reports its progress to the voters, so that it can be listed while it is not running. The voters
also hold a skip, seek or rewind command until a checkpoint of the task includes its effect. Dead letters are
stored in the checkpoint, so only a running task can respond to queries about them.
"""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from meshfold_core.flow.mailbox import GroupSnapshot
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.record_codec import FIRST_LEVEL, Codec, EarlierShape, VersionedCodec
from meshfold_mesh.protocol.access import (
    Access,
    ControlsConsumer,
    Derived,
    Either,
    Holds,
    HoldsAnyGrant,
    OnConsumer,
    UsesStore,
    Voter,
    When,
)
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.field_types import Counts, ElectionName, Int64, Name, Text
from meshfold_mesh.protocol.gaps import TaskGaps
from meshfold_mesh.protocol.paging import Page, RouteName
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.protocol.supersessions import (
    NEVER,
    STATE_ID_BYTES,
    Limitation,
    Supersessions,
)
from meshfold_mesh.protocol.waiting import ORIGINS_SHOWN_MAX, WaitingOrigin

__all__ = (
    "CLOSED_NS",
    "CONSUMER_ACCEPT",
    "CONSUMER_CANCEL",
    "CONSUMER_COMMAND",
    "CONSUMER_COMMAND_RECORD",
    "CONSUMER_LETTERS",
    "CONSUMER_LIST",
    "CONSUMER_MOVE",
    "CONSUMER_PENDING",
    "CONSUMER_PRODUCER",
    "CONSUMER_REGISTER",
    "CONSUMER_SHOW",
    "CONSUMER_SYNC",
    "CONSUMER_TASKS",
    "CONSUMER_UNREGISTER",
    "LETTERS_SHOWN_MAX",
    "OUTPUTS_MAX",
    "RESUME_BYTES_MAX",
    "RETRYING",
    "SECOND_NODE",
    "TASKS_SHOWN_MAX",
    "TASK_PROGRESS",
    "AcceptGaps",
    "AcceptedGaps",
    "ChangeDeadLetters",
    "ChangedDeadLetters",
    "CommandEffects",
    "CommandResult",
    "ConsumerCommand",
    "ConsumerKind",
    "ConsumerName",
    "DeadLetterRow",
    "EncodedResumePoint",
    "FindProducer",
    "InputCount",
    "ListTasks",
    "ListedTask",
    "MoveTask",
    "PendingCommand",
    "PendingQuery",
    "ProducingTask",
    "QueueDetails",
    "RegisterTask",
    "RewindLimits",
    "RunningTask",
    "RunningTasks",
    "SeekAction",
    "SetTasks",
    "ShowTasks",
    "SubmitCommand",
    "SyncTask",
    "TaskId",
    "TaskPage",
    "TaskProgress",
    "command_name",
    "task_label",
)

#: The maximum dead letters in one response, and in one request.
LETTERS_SHOWN_MAX: Final = 100
LETTERS_NAMED_MAX: Final = 1000
#: The maximum tasks in one `consumer_show` query.
TASKS_SHOWN_MAX: Final = 32
INPUTS_MAX: Final = 64
OUTPUTS_MAX: Final = 64
RESUME_BYTES_MAX: Final = 16 * 1024
#: The entry of `RunningTask.counters` that is 1 while the task retries its function or its connection.
RETRYING: Final = "retrying"
#: The entry of `RunningTask.counters` with the time before which the results of a pipeline are closed.
CLOSED_NS: Final = "closed_ns"
#: The field `because` of the error for a pipeline whose results another node publishes.
SECOND_NODE: Final = "second node"

ConsumerKind: TypeAlias = Literal["handler", "pipeline", "sink", "queue"]
#: `seek_backward` is a rewind.
SeekAction: TypeAlias = Literal["skip", "seek_forward", "seek_backward"]
_Id = Annotated[str, msgspec.Meta(max_length=64)]
EncodedResumePoint = Annotated[bytes, msgspec.Meta(max_length=RESUME_BYTES_MAX)]
TaskId = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9]{1,16}\Z")]


def command_name(action: str) -> str:
    """Return the name of an action on the command line."""
    return {"skip": "skip", "seek_forward": "seek"}.get(action, "rewind")


def task_label(name: str, task: str) -> str:
    """Return a task's display name: `NAME/TASK`, or just `NAME` if it is the consumer's only task."""
    return name if task in ("main", "queue") else f"{name}/{task}"


class InputCount(Record, frozen=True, array_like=True):
    """A number of events since the start of a route, as the voters count them in one stream generation."""

    route: Name
    generation: _Id = ""
    #: None if it is not known
    events: Count | None = None
    #: for a task: the number of the last entry that it has read, and the time before which it reads nothing
    seq: Count = 0
    time_ns: Count = 0
    #: of the stored events: how many are no longer retained
    expired: Count = 0
    #: see `RouteState.lost_events`
    lost: Count = 0
    #: if set, only the matches of this partition are counted
    partition: Partition | None = None
    #: see `RouteState.has_uncounted_expiry`
    has_uncounted_expiry: bool = False

    def is_comparable_to(self, stored: InputCount) -> bool:
        """Return whether a task's count and that of the voters are about the same events."""
        return self.generation in ("", stored.generation) and self.partition == stored.partition


_Inputs = Annotated[list[InputCount], msgspec.Meta(max_length=INPUTS_MAX)]


class RewindLimits(Record, frozen=True):
    """Limits the results that the rewind of a pipeline changes."""

    #: those before this event time
    until_ns: Count | None = None
    #: those with this device and this key. Without a key, all of the device
    device: Text | None = None
    key: Text | None = None


class _ConsumerCommandOfLevel3(Record, frozen=True):
    id: _Id
    #: a `reset` that release 0.4 has stored is a rewind
    action: Literal[SeekAction, "reset"]
    #: the end of the inputs when the voters received it, on the broker's clock
    end_ns: Count = 0
    #: for `skip`: the single event to skip, which becomes a dead letter
    event: _Id = ""
    #: for a forward seek past all stored events: how many were stored
    stored: _Inputs = []
    #: the Unix time at which the voters received it
    at_ms: Count = 0
    #: the event time of a seek. None means the first stored event or, for a forward seek, the end
    time_ns: Count | None = None
    #: whether a rewind upstream has caused it in release 0.5. It has no effect
    is_downstream: bool = False
    #: when the newest input was stored that the task cannot read again; 0 if it can read all
    expired_ns: Count = 0
    #: unused
    follows_upstream: bool = False


class ConsumerCommand(_ConsumerCommandOfLevel3, frozen=True):
    """A command that changes where a task resumes."""

    limits: RewindLimits | None = None

    @property
    def is_forward(self) -> bool:
        """Whether the command only skips events, so that the consumer's state remains valid."""
        return self.action in ("skip", "seek_forward")


CONSUMER_COMMAND_RECORD: Final = VersionedCodec(
    "control.consumer_command",
    ConsumerCommand,
    since=5,
    earlier=[EarlierShape(FIRST_LEVEL, _ConsumerCommandOfLevel3)],
)


class CommandResult(Record, frozen=True):
    """The result of a `ConsumerCommand`."""

    id: _Id = ""
    #: the number of skipped events, or None if it is not known
    skipped: Count | None = 0
    #: why it had no effect
    refusal: Annotated[str, msgspec.Meta(max_length=256)] = ""


class TaskProgress(Record, frozen=True):
    """The progress of a task."""

    #: the events that it has read or missed, including those of other partitions unless the broker filters
    inputs: _Inputs
    #: how many of those are not finished, such as the jobs in a queue; and the backlog of local routes
    queued: Count = 0
    missed: Count = 0
    #: the number of events in dead letters
    dead: Count = 0
    #: whether it has read all stored events
    caught_up: bool = False
    #: the last command in its checkpoint
    command: CommandResult = CommandResult()
    #: in a report to the voters: the tags of the routes that it publishes on. The voters ignore those for
    #: which they have not authorised its node; see `StoreCatalog.outputs`
    outputs: Annotated[
        list[Annotated[bytes, msgspec.Meta(max_length=8)]], msgspec.Meta(max_length=OUTPUTS_MAX)
    ] = []
    #: these two are unused
    state_id: Annotated[bytes, msgspec.Meta(max_length=STATE_ID_BYTES)] = b""
    recomputed_ns: Int64 = NEVER
    #: whether the broker does not have all corrections of a rewind yet
    is_recomputing: bool = False
    #: why it cannot follow a correction, and the inputs that it joins in the order of the store
    limitation: Limitation | None = "side_effects"
    ordered_inputs: Annotated[list[Name], msgspec.Meta(max_length=INPUTS_MAX)] = []
    #: whether it is a pipeline that has read lazy events, whose payloads a rewind may not get again
    has_lazy_input: bool = False
    #: in a report to the voters: the partitions of its consumer
    partitions: Count = 0


TASK_PROGRESS: Final = Codec("consumer.progress", TaskProgress)


class _RegisterTaskOfLevel3(ChangeRequest, frozen=True):
    name: ElectionName
    task: TaskId
    kind: ConsumerKind
    #: the fencing token of its lease; 0 without failover
    token: Count
    #: a `TaskProgress` as MessagePack, so that a later version may add fields
    progress: Annotated[bytes, msgspec.Meta(max_length=96 * 1024)]


class RegisterTask(_RegisterTaskOfLevel3, frozen=True):
    """The query `consumer_register`: the sender runs a task, or was the last node to run it."""

    #: of a pipeline without failover: the stored outputs that no other node may compute from the same inputs
    sole_outputs: Annotated[list[RouteName], msgspec.Meta(max_length=OUTPUTS_MAX)] = []
    #: without failover: where a successor of the sender continues. If it is empty, the last one stays
    resume: EncodedResumePoint = b""


class SetTasks(ChangeRequest, frozen=True):
    """The query `consumer_tasks`: replace the set of tasks of a consumer with failover.

    Each new task inherits the pending command.
    """

    name: ElectionName
    tasks: Annotated[list[TaskId], msgspec.Meta(min_length=1, max_length=64)]
    #: the fencing token of a lease that the sender holds, which is higher than those of all earlier runs
    token: Count


class MoveTask(ChangeRequest, frozen=True):
    """The query `consumer_move`: move a checkpoint between the sender's disk and the broker.

    The pending command moves with it.
    """

    #: with the token of the sender's lease
    task: RegisterTask
    #: `nowhere` means that the sender deletes the checkpoint on its disk
    to: Literal["broker", "disk", "nowhere"]


class _MoveTaskOfLevel3(ChangeRequest, frozen=True):
    task: _RegisterTaskOfLevel3
    to: Literal["broker", "disk", "nowhere"]


class PendingQuery(Record, frozen=True):
    """The query `consumer_pending`, for a task of the sender that has no progress to register."""

    name: ElectionName
    task: TaskId
    failover: bool


class _PendingCommandOfLevel3(Record, frozen=True):
    command: _ConsumerCommandOfLevel3 | None
    awaits_upstream: bool = False
    supersessions: Supersessions = {}
    retired_runners: Count = 0
    is_superseded: bool = False
    recomputing: dict[Name, list[bytes]] = {}


class PendingCommand(Record, frozen=True):
    """The command that a task has not applied yet."""

    command: ConsumerCommand | None
    #: in a response to `consumer_pending`: the retired nodes that could store outputs of the consumer
    retired_runners: Count = 0
    #: in a response to `consumer_register`: the time before which an operator has closed its results, or 0
    closed_ns: Count = 0
    #: during a rewind: the producers that its consumer has had before, whose results it may withdraw
    former_producers: list[bytes] = []


class ListTasks(Record, frozen=True):
    """The query `consumer_list`: the tasks whose inputs the sender may read, or that it may control."""

    #: list only the tasks of consumers with this name
    name: str = ""
    #: the `after` of the previous page
    after: str = ""


class _ListedTaskOfLevel3(Record, frozen=True):
    name: ElectionName
    task: TaskId
    kind: ConsumerKind
    failover: bool
    #: the node that ran it last. Without failover, that node has the checkpoint on its disk
    node: Name
    #: the producer id of its outputs
    producer: bytes
    progress: TaskProgress
    command: _ConsumerCommandOfLevel3 | None
    #: the number of events ever stored on each input, including expired ones. A route that was never stored
    #: is omitted
    stored: _Inputs
    #: whether its node may run it with failover, and so could move its checkpoint to the broker
    may_fail_over: bool = False
    #: whether its node is retired
    is_retired: bool = False
    #: whether `stored` is too low, because the leading voter has fallen behind the stream
    is_voter_behind: bool = False


class ListedTask(_ListedTaskOfLevel3, frozen=True):
    """A task, as it last reported itself to the voters."""

    command: ConsumerCommand | None
    #: the time before which an operator has closed its results, or 0
    closed_ns: Count = 0

    def lag(self, progress: TaskProgress) -> int | None:
        """Return the number of stored events that are not processed at `progress`, or None if unknown."""
        if self.is_voter_behind:
            return None
        stored = {count.route: count for count in self.stored}
        lag = progress.queued
        for passed in progress.inputs:
            total = stored.get(passed.route)
            if total is None and Address.parse(passed.route).site is None:
                continue
            if total is None or passed.events is None or not passed.is_comparable_to(total):
                return progress.queued if progress.caught_up else None
            lag += max(0, (total.events or 0) - passed.events)
        return lag

    def expired_unread(self, passed: InputCount) -> int:
        """Return the number of events after the offset of an input that are no longer retained."""
        for total in self.stored:
            if total.route == passed.route and passed.is_comparable_to(total):
                return 0 if passed.events is None else max(0, total.expired - passed.events)
        return 0


class TaskPage(Record, frozen=True):
    """One page of tasks. `after` is empty on the last page."""

    tasks: Page[ListedTask]
    after: str


class _TaskPageOfLevel3(Record, frozen=True):
    tasks: Page[_ListedTaskOfLevel3]
    after: str


class ConsumerName(ChangeRequest, frozen=True):
    """Names a consumer, as for the queries `consumer_cancel` and `consumer_unregister`."""

    name: ElectionName
    #: empty for a consumer with failover
    node: Name = ""


class _SubmitCommandOfLevel3(ChangeRequest, frozen=True):
    consumer: ConsumerName
    id: _Id
    action: SeekAction
    #: as in `ConsumerCommand`
    time_ns: Count | None = None
    event: _Id = ""
    #: whether to check it and respond, without submitting anything
    is_dry_run: bool = False


class SubmitCommand(_SubmitCommandOfLevel3, frozen=True):
    """The query `consumer_command`, which applies to every task of a consumer.

    It is rejected while another command is pending.
    """

    #: as in `RewindLimits`
    until_ns: Count | None = None
    device: Text | None = None
    key: Text | None = None

    @property
    def limits(self) -> RewindLimits | None:
        """Those fields, if any is set."""
        limits = RewindLimits(self.until_ns, self.device, self.key)
        return None if limits == RewindLimits() else limits


class _DownstreamConsumerOfLevel3(Record, frozen=True):
    name: ElectionName
    node: Name
    kind: Name
    limitation: Limitation | None = None
    expired_ns: Count = 0


class _CommandEffectsOfLevel3(Record, frozen=True):
    consumers: Annotated[list[_DownstreamConsumerOfLevel3], msgspec.Meta(max_length=200)] = []
    omitted: Count = 0
    sites: Annotated[list[Name], msgspec.Meta(max_length=200)] = []
    is_reordered: bool = False


class CommandEffects(Record, frozen=True):
    """What only the voters know about a rewind."""

    #: whether the pipeline depends on the order of inputs that may have been refilled
    is_reordered: bool = False


class FindProducer(Record, frozen=True):
    """The query `consumer_producer`: which task publishes events with this producer id?"""

    producer: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class ProducingTask(Record, frozen=True):
    """The node that last ran the task, its id in hex, and `NAME/TASK` if the sender may list the task.

    All fields are empty if there is no such task.
    """

    node: Name = ""
    node_id: Name = ""
    task: Name = ""


class ShowTasks(Record, frozen=True):
    """The query `consumer_show`, to a node. The node raises `NotLeader` if it runs none of the tasks."""

    #: each with the name of its consumer
    tasks: Annotated[list[tuple[ElectionName, TaskId]], msgspec.Meta(max_length=TASKS_SHOWN_MAX)]
    #: how many of the first task's newest dead letters to list
    letters: Annotated[int, msgspec.Meta(ge=0, le=LETTERS_SHOWN_MAX)] = 0
    #: list only the dead letter with this id, and its value
    event: _Id = ""


class DeadLetterRow(Record, frozen=True):
    """A dead letter. Its reason and value are empty for a member that may not decrypt its route.

    :param event: the id of its event, or of its first event
    :param events: the number of events that it represents, which is more than one for a batch that cannot be
        decoded
    :param at_ms: the Unix time in milliseconds at which it became a dead letter
    :param attempts: the number of failed attempts; 0 if it was never delivered
    :param group: for a queue, the group in which it failed
    """

    event: _Id
    route: Name
    events: Count
    at_ms: Annotated[int, msgspec.Meta(ge=0, le=2**43)]
    attempts: Count
    reason: Text
    group: Name = ""
    value: Text = ""


class QueueDetails(Record, frozen=True):
    """See `QueueSnapshot`."""

    depth: int
    delayed: int
    capacity: int
    oldest_age: float
    groups: tuple[GroupSnapshot, ...]


class RunningTask(Record, frozen=True):
    """The current state of a task."""

    name: ElectionName
    task: TaskId
    node: Name
    failover: bool
    progress: TaskProgress
    counters: Counts
    letters: Annotated[list[DeadLetterRow], msgspec.Meta(max_length=LETTERS_SHOWN_MAX)] = []
    queue: QueueDetails | None = None
    waiting_for: Annotated[list[WaitingOrigin], msgspec.Meta(max_length=ORIGINS_SHOWN_MAX)] = []
    gaps: TaskGaps | None = None


class RunningTasks(Record, frozen=True):
    """The requested tasks that the node is running."""

    tasks: Annotated[list[RunningTask], msgspec.Meta(max_length=TASKS_SHOWN_MAX)]


class SyncTask(ChangeRequest, frozen=True):
    """The query `consumer_sync`: notify a task's node that a command is pending at the voters.

    The node responds with the last result.
    """

    name: ElectionName
    task: TaskId


class ChangeDeadLetters(ChangeRequest, frozen=True):
    """The query `consumer_letters`, to the node of a task."""

    name: ElectionName
    task: TaskId
    #: an idempotency key, so that a retried request takes effect only once
    request: Annotated[str, msgspec.Meta(min_length=1, max_length=32)]
    action: Literal["redrive", "discard"]
    #: ids from `DeadLetterRow`; None selects all
    events: Annotated[list[_Id], msgspec.Meta(max_length=LETTERS_NAMED_MAX)] | None = None


class AcceptGaps(ChangeRequest, frozen=True):
    """The query `consumer_accept`: a task is to stop reporting its gaps."""

    name: ElectionName
    task: TaskId
    #: an input, which may have placeholders, or an output. Empty: all routes
    route: Name = ""


class AcceptedGaps(Record, frozen=True):
    """Whether the task had such gaps."""

    had_gaps: bool


class ChangedDeadLetters(Record, frozen=True):
    """The number of changed dead letters, of their events, and of those that cannot be redriven."""

    letters: Count = 0
    events: Count = 0
    unusable: Count = 0
    #: the same three numbers for the dead letters that every partition holds, which the other fields exclude
    shared: tuple[Count, Count, Count] = (0, 0, 0)


def _inputs_of(task: RegisterTask) -> list[str]:
    return [count.route for count in TASK_PROGRESS.decode_untrusted(task.progress, "format").inputs]


CONSUMER_REGISTER: Final = Call(
    "consumer_register",
    RegisterTask,
    PendingCommand,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    request_since=5,
    earlier_requests=[EarlierShape(FIRST_LEVEL, _RegisterTaskOfLevel3)],
    response_since=5,
    earlier_responses=[EarlierShape(FIRST_LEVEL, _PendingCommandOfLevel3)],
    access=Access(
        When("token", OnConsumer("name")),
        UsesStore(Derived("the inputs in `progress`", _inputs_of)),
        scope="A task without failover is stored under the sender's name. Its outputs are only "
        "routes of which the sender is a writer",
    ),
)
CONSUMER_PENDING: Final = Call(
    "consumer_pending",
    PendingQuery,
    PendingCommand,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    response_since=5,
    earlier_responses=[EarlierShape(FIRST_LEVEL, _PendingCommandOfLevel3)],
    access=Access(When("failover", OnConsumer("name")), scope="Without failover, only a task of the sender"),
)
CONSUMER_TASKS: Final = Call(
    "consumer_tasks",
    SetTasks,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnConsumer("name")),
)
CONSUMER_MOVE: Final = Call(
    "consumer_move",
    MoveTask,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    request_since=5,
    earlier_requests=[EarlierShape(FIRST_LEVEL, _MoveTaskOfLevel3)],
    access=Access(
        OnConsumer("task.name"),
        UsesStore(Derived("the inputs in `task`", lambda move: _inputs_of(move.task))),
        scope="Only from and to the sender's disk",
    ),
)
CONSUMER_LIST: Final = Call(
    "consumer_list",
    ListTasks,
    TaskPage,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    response_since=5,
    earlier_responses=[EarlierShape(FIRST_LEVEL, _TaskPageOfLevel3)],
    access=Access(scope="Only consumers whose inputs the sender may read, or that it may control"),
)
CONSUMER_COMMAND: Final = Call(
    "consumer_command",
    SubmitCommand,
    CommandEffects,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=False,
    changes_mesh=True,
    request_since=5,
    earlier_requests=[EarlierShape(FIRST_LEVEL, _SubmitCommandOfLevel3)],
    response_since=5,
    earlier_responses=[EarlierShape(FIRST_LEVEL, _CommandEffectsOfLevel3)],
    access=Access(ControlsConsumer("consumer.name", "{action}")),
)
CONSUMER_CANCEL: Final = Call(
    "consumer_cancel",
    ConsumerName,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(ControlsConsumer("name", "cancel the command of")),
)
CONSUMER_UNREGISTER: Final = Call(
    "consumer_unregister",
    ConsumerName,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(ControlsConsumer("name", "unregister")),
)
CONSUMER_PRODUCER: Final = Call(
    "consumer_producer",
    FindProducer,
    ProducingTask,
    answered_by="leader",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        HoldsAnyGrant("see who runs a consumer"), scope="The task is named only if the sender may list it"
    ),
)
CONSUMER_SHOW: Final = Call(
    "consumer_show",
    ShowTasks,
    RunningTasks,
    answered_by="node",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        Either(
            Holds(Action.META_READ | Action.KEY_ADMIN, "see consumers"),
            OnConsumer(Derived("of each task", lambda show: [name for name, _ in show.tasks])),
            reports_first=True,
        ),
        scope="Only tasks that the sender may list. Dead letters need control of it, and their values"
        " `PAYLOAD_OPEN`",
    ),
)
CONSUMER_SYNC: Final = Call(
    "consumer_sync",
    SyncTask,
    CommandResult,
    answered_by="node",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Either(Voter(), ControlsConsumer("name", "move"))),
)
CONSUMER_ACCEPT: Final = Call(
    "consumer_accept",
    AcceptGaps,
    AcceptedGaps,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(ControlsConsumer("name", "accept the gaps of")),
)
CONSUMER_LETTERS: Final = Call(
    "consumer_letters",
    ChangeDeadLetters,
    ChangedDeadLetters,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(ControlsConsumer("name", "{action} the dead letters of")),
)
