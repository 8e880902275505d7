"""What nodes, voters and commands say to each other about consumers, of whichever kind.

Each task reports its progress to the voters, so that it can be listed while it does not run. A command to
skip, seek or reset waits there, too, until a checkpoint of the task has its effect. Dead letters are in the
checkpoint, so only a running task answers about them.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from meshfold_core.flow.mailbox import GroupSnapshot
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.field_types import Counts, ElectionName, Name, Text
from meshfold_mesh.protocol.paging import Page

__all__ = (
    "CONSUMER_CANCEL",
    "CONSUMER_COMMAND",
    "CONSUMER_LETTERS",
    "CONSUMER_LIST",
    "CONSUMER_MOVE",
    "CONSUMER_PRODUCER",
    "CONSUMER_REGISTER",
    "CONSUMER_SHOW",
    "CONSUMER_SYNC",
    "CONSUMER_TASKS",
    "CONSUMER_UNREGISTER",
    "LETTERS_SHOWN_MAX",
    "OUTPUTS_MAX",
    "TASKS_SHOWN_MAX",
    "ChangeDeadLetters",
    "ChangedDeadLetters",
    "CommandResult",
    "ConsumerCommand",
    "ConsumerKind",
    "ConsumerName",
    "DeadLetterRow",
    "FindProducer",
    "InputCount",
    "ListTasks",
    "ListedTask",
    "MoveTask",
    "PendingCommand",
    "ProducingTask",
    "QueueDetails",
    "RegisterTask",
    "RunningTask",
    "RunningTasks",
    "SeekAction",
    "SetTasks",
    "ShowTasks",
    "SubmitCommand",
    "SyncTask",
    "TaskPage",
    "TaskProgress",
    "task_label",
)

#: Dead letters in one answer, and in one request.
LETTERS_SHOWN_MAX: Final = 100
LETTERS_NAMED_MAX: Final = 1000
#: Tasks in one `consumer_show`.
TASKS_SHOWN_MAX: Final = 32
INPUTS_MAX: Final = 64
OUTPUTS_MAX: Final = 64

ConsumerKind: TypeAlias = Literal["handler", "pipeline", "sink", "queue"]
SeekAction: TypeAlias = Literal["skip", "seek_forward", "seek_backward", "reset"]
_Id = Annotated[str, msgspec.Meta(max_length=64)]
_Task = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9]{1,16}\Z")]


def task_label(name: str, task: str) -> str:
    """Return how a task is shown: `NAME/TASK`, or only `NAME` if the consumer has no other."""
    return name if task in ("main", "queue") else f"{name}/{task}"


class InputCount(Record, frozen=True):
    """A number of events from the beginning of a route, as the voters count in a generation of the stream."""

    route: Name
    generation: _Id = ""
    #: None if it is not known
    events: Count | None = None


_Inputs = Annotated[list[InputCount], msgspec.Meta(max_length=INPUTS_MAX)]


class ConsumerCommand(Record, frozen=True):
    """Where a task is to continue."""

    id: _Id
    action: SeekAction
    #: by the broker's clock; 0 is the first entry
    since_ns: Count = 0
    #: for `skip`: only this event, which becomes a dead letter
    event: _Id = ""
    #: for a forward seek past all that is stored: how much that was
    stored: _Inputs = []
    #: when the voters got it, as Unix time
    at_ms: Count = 0

    @property
    def is_forward(self) -> bool:
        """Whether the command only passes over events, so that the consumer's state stays valid."""
        return self.action in ("skip", "seek_forward")


class CommandResult(Record, frozen=True):
    """What has become of a `ConsumerCommand`."""

    id: _Id = ""
    #: the events that it has skipped; None if that is not known
    skipped: Count | None = 0
    #: why it had no effect
    refusal: Annotated[str, msgspec.Meta(max_length=256)] = ""


class TaskProgress(Record, frozen=True):
    """How far a task has come."""

    #: the events that it has read or missed, also those of other partitions
    inputs: _Inputs
    #: those of them that are not done, such as the jobs in a queue
    queued: Count = 0
    missed: Count = 0
    #: events in dead letters
    dead: Count = 0
    #: whether it has read all that is stored
    caught_up: bool = False
    #: the last command in its checkpoint
    command: CommandResult = CommandResult()
    #: in a report to the voters: the tags of the routes that it publishes on
    outputs: Annotated[
        list[Annotated[bytes, msgspec.Meta(max_length=8)]], msgspec.Meta(max_length=OUTPUTS_MAX)
    ] = []


class RegisterTask(ChangeRequest, frozen=True):
    """The query `consumer_register`: the sender runs a task, or has run it last."""

    name: ElectionName
    task: _Task
    kind: ConsumerKind
    #: of its lease; 0 without failover
    token: Count
    #: a `TaskProgress` as MessagePack, so that a later version may add fields
    progress: Annotated[bytes, msgspec.Meta(max_length=96 * 1024)]


class SetTasks(ChangeRequest, frozen=True):
    """The query `consumer_tasks`: a consumer with failover has only these tasks from now on.

    Each gets the command that waits.
    """

    name: ElectionName
    tasks: Annotated[list[_Task], msgspec.Meta(min_length=1, max_length=64)]
    #: of a lease that the sender holds; higher than those of all earlier runs
    token: Count


class MoveTask(ChangeRequest, frozen=True):
    """The query `consumer_move`: a checkpoint moves between the sender's disk and the broker,
    and with it the command that waits.
    """

    #: with the token of the sender's lease
    task: RegisterTask
    #: `nowhere`: the sender removes the one on its disk
    to: Literal["broker", "disk", "nowhere"]


class PendingCommand(Record, frozen=True):
    """The command that a task has not applied yet."""

    command: ConsumerCommand | None


class ListTasks(Record, frozen=True):
    """The query `consumer_list`: the tasks whose inputs the sender may read, or that it may control."""

    #: only those of the consumers with this name
    name: str = ""
    #: as in the last page
    after: str = ""


class ListedTask(Record, frozen=True):
    """A task, as it has last reported to the voters."""

    name: ElectionName
    task: _Task
    kind: ConsumerKind
    failover: bool
    #: the node that has run it last. Without failover, that has its checkpoint on its disk
    node: Name
    #: the id of the producer of its outputs
    producer: bytes
    progress: TaskProgress
    command: ConsumerCommand | None
    #: all that its inputs have stored, also what has expired. A route that was never stored is left out
    stored: _Inputs
    #: whether its node may run it with failover, and so could move its checkpoint to the broker
    may_fail_over: bool = False


class TaskPage(Record, frozen=True):
    """Some tasks. `after` is empty in the last page."""

    tasks: Page[ListedTask]
    after: str


class ConsumerName(ChangeRequest, frozen=True):
    """Names a consumer, as for the queries `consumer_cancel` and `consumer_unregister`."""

    name: ElectionName
    #: empty for the one with failover
    node: Name = ""


class SubmitCommand(ChangeRequest, frozen=True):
    """The query `consumer_command`, for each task of a consumer.

    It is refused while another command waits.
    """

    consumer: ConsumerName
    id: _Id
    action: SeekAction
    #: None: behind the newest entry
    since_ns: Count | None = 0
    event: _Id = ""


class FindProducer(Record, frozen=True):
    """The query `consumer_producer`: which task publishes events with this producer id?"""

    producer: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class ProducingTask(Record, frozen=True):
    """The node that has run it last, with its id in hex, and `NAME/TASK` if the sender may list it.

    All are empty if there is none.
    """

    node: Name = ""
    node_id: Name = ""
    task: Name = ""


class ShowTasks(Record, frozen=True):
    """The query `consumer_show`, to a node. It raises `NotLeader` if it runs none of them."""

    #: each with the name of its consumer
    tasks: Annotated[list[tuple[ElectionName, _Task]], msgspec.Meta(max_length=TASKS_SHOWN_MAX)]
    #: how many dead letters of the first one to list, the newest ones
    letters: Annotated[int, msgspec.Meta(ge=0, le=LETTERS_SHOWN_MAX)] = 0
    #: list only the dead letter with this id, and its value
    event: _Id = ""


class DeadLetterRow(Record, frozen=True):
    """A dead letter. Reason and value are empty for a member that may not open its route.

    :param event: the id of its event, or of the first one
    :param events: how many it stands for. It is more than one for a batch that cannot be decoded
    :param at_ms: when it was given up, as Unix time
    :param attempts: how often it has failed; 0 if it was never delivered
    :param group: the group of a queue in which it has failed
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
    """The present state of a task."""

    name: ElectionName
    task: _Task
    node: Name
    failover: bool
    progress: TaskProgress
    counters: Counts
    letters: Annotated[list[DeadLetterRow], msgspec.Meta(max_length=LETTERS_SHOWN_MAX)] = []
    queue: QueueDetails | None = None


class RunningTasks(Record, frozen=True):
    """Those of the requested tasks that the node runs."""

    tasks: Annotated[list[RunningTask], msgspec.Meta(max_length=TASKS_SHOWN_MAX)]


class SyncTask(ChangeRequest, frozen=True):
    """The query `consumer_sync`: tells the node of a task that a command waits at the voters.

    It answers with the last result.
    """

    name: ElectionName
    task: _Task


class ChangeDeadLetters(ChangeRequest, frozen=True):
    """The query `consumer_letters`, to the node of a task."""

    name: ElectionName
    task: _Task
    #: identifies the request, so that it happens once although it is sent again
    request: Annotated[str, msgspec.Meta(min_length=1, max_length=32)]
    action: Literal["redrive", "discard"]
    #: the ids of `DeadLetterRow`; None is all
    events: Annotated[list[_Id], msgspec.Meta(max_length=LETTERS_NAMED_MAX)] | None = None


class ChangedDeadLetters(Record, frozen=True):
    """How many dead letters were changed, with their events,
    and how many stay because they cannot be redriven.
    """

    letters: Count = 0
    events: Count = 0
    unusable: Count = 0
    #: the same three numbers for the letters that each partition has. The others leave them out
    shared: tuple[Count, Count, Count] = (0, 0, 0)


CONSUMER_REGISTER: Final = Call(
    "consumer_register",
    RegisterTask,
    PendingCommand,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
CONSUMER_TASKS: Final = Call(
    "consumer_tasks",
    SetTasks,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
CONSUMER_MOVE: Final = Call(
    "consumer_move",
    MoveTask,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
CONSUMER_LIST: Final = Call(
    "consumer_list",
    ListTasks,
    TaskPage,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
)
CONSUMER_COMMAND: Final = Call(
    "consumer_command",
    SubmitCommand,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=False,
    changes_mesh=True,
)
CONSUMER_CANCEL: Final = Call(
    "consumer_cancel",
    ConsumerName,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
CONSUMER_UNREGISTER: Final = Call(
    "consumer_unregister",
    ConsumerName,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
CONSUMER_PRODUCER: Final = Call(
    "consumer_producer",
    FindProducer,
    ProducingTask,
    answered_by="leader",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
)
CONSUMER_SHOW: Final = Call(
    "consumer_show",
    ShowTasks,
    RunningTasks,
    answered_by="node",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
)
CONSUMER_SYNC: Final = Call(
    "consumer_sync",
    SyncTask,
    CommandResult,
    answered_by="node",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
)
CONSUMER_LETTERS: Final = Call(
    "consumer_letters",
    ChangeDeadLetters,
    ChangedDeadLetters,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
