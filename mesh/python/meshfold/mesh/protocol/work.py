"""Calls by which an operator looks at a task, and changes where it reads. The node that runs the task answers them."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from meshfold.mesh.protocol.call import Call, ChangeRequest, Count, Record

__all__ = (
    "TASK_LETTERS",
    "TASK_MOVE",
    "TASK_SHOW",
    "ChangeTaskLetters",
    "DeadEvent",
    "MoveTask",
    "ShowTask",
    "TaskChanged",
    "TaskSnapshot",
)

#: Identifies a command, so that it happens once although it is sent again.
_Request = Annotated[str, msgspec.Meta(min_length=1, max_length=32)]


class ShowTask(Record, frozen=True):
    """Names a task, and perhaps the one dead letter whose value is wanted."""

    work: str
    task: str
    event: str | None = None


class DeadEvent(Record, frozen=True):
    """A dead letter of a task. Reason and value are empty for a member that may not open its route."""

    event: str
    route: str
    reason: str
    value: str = ""


class TaskSnapshot(Record, frozen=True, kw_only=True):
    """The present state of a task."""

    work: str
    task: str
    node: str
    #: stored events that it has not done; None if that is not known. A partition counts batches from its shuffle
    behind: Count | None
    counters: dict[str, int]
    dead: Count
    #: the newest
    dead_letters: list[DeadEvent]


class ChangeTaskLetters(ChangeRequest, frozen=True):
    """Has a task take dead letters again, or forget them."""

    work: str
    task: str
    request: _Request
    action: Literal["redrive", "discard"]
    #: their ids; None for all
    events: Annotated[list[str], msgspec.Meta(max_length=1000)] | None = None


class MoveTask(ChangeRequest, frozen=True):
    """Has a task read on elsewhere: behind all that is stored, or again with empty operators. `reset` also forgets dead letters."""

    work: str
    task: str
    request: _Request
    action: Literal["skip", "rewind", "reset"]
    #: where a rewind goes, in ns since 1970; 0 is the first stored event
    since_ns: Count = 0


class TaskChanged(Record, frozen=True):
    """How many dead letters were changed, or how many events were skipped. None if that is not known."""

    events: Count | None


TASK_SHOW: Final = Call(
    "task_show",
    ShowTask,
    TaskSnapshot,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=False,
)
TASK_LETTERS: Final = Call(
    "task_letters",
    ChangeTaskLetters,
    TaskChanged,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=True,
)
TASK_MOVE: Final = Call(
    "task_move", MoveTask, TaskChanged, answered_by="node", timeout_s=4.0, repeatable=True, changes_mesh=True
)
