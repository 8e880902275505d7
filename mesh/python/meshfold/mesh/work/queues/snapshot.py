"""What a queue tells about itself."""

from __future__ import annotations

import msgspec

from meshfold.core.flow.mailbox import GroupSnapshot

__all__ = ("DeadLetter", "QueueSnapshot")


class DeadLetter(msgspec.Struct, frozen=True):
    """A job that a group could not process. `job` is its event id."""

    job: str
    group: str
    reason: str


class QueueSnapshot(msgspec.Struct, frozen=True):
    """The present state of a queue.

    :param node: the node that runs it
    :param route: the route of its jobs
    :param depth: jobs that wait or are leased. If it equals `capacity`, more jobs may wait in the route
    :param oldest_age: seconds since the oldest of them entered the queue
    :param dead: the number of dead letters
    :param dead_letters: the newest 100 of them
    :param counters: those of `TaskStatus`, jobs that `expired` or were `redriven`, and `dead_dropped`: dead letters that
        had to make room for newer ones
    """

    name: str
    node: str
    route: str
    depth: int
    capacity: int
    oldest_age: float
    groups: tuple[GroupSnapshot, ...]
    dead: int
    dead_letters: tuple[DeadLetter, ...]
    counters: dict[str, int]
