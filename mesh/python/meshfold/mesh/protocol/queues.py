"""The queries between a consumer and the host of its queue, and their answers. Each can be repeated without harm."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from meshfold.core.flow.mailbox import GroupSnapshot
from meshfold.mesh.protocol.call import Call, ChangeRequest, Count, Nothing, Record

__all__ = (
    "JOBS_MAX",
    "JOB_BYTES_MAX",
    "QUEUE_LEASE",
    "QUEUE_LEAVE",
    "QUEUE_REDRIVE",
    "QUEUE_SETTLE",
    "QUEUE_SHOW",
    "REASON_CHARS_MAX",
    "TASK",
    "DeadJob",
    "JobLease",
    "LeaseQuery",
    "Leased",
    "MemberQuery",
    "Outcome",
    "QueueSnapshot",
    "Redrive",
    "Redriven",
    "SettleQuery",
    "Settled",
    "ShowQueue",
)

#: The name of a queue's only task.
TASK: Final = "queue"
#: Jobs in one query or answer.
JOBS_MAX: Final = 1024
#: The largest job with its metadata, and the largest result.
JOB_BYTES_MAX: Final = 256 * 1024
REASON_CHARS_MAX: Final = 500

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]


class MemberQuery(ChangeRequest, frozen=True):
    """A query of a consumer. As `queue_leave`, it returns the consumer's jobs to the queue."""

    queue: str
    group: _Name
    member: _Name


class LeaseQuery(MemberQuery, frozen=True):
    """`queue_lease`: join the group, show that the consumer is alive, and lease up to `count` jobs."""

    #: ids of the schemas of jobs and results
    schemas: bytes
    count: Annotated[int, msgspec.Meta(ge=0, le=JOBS_MAX)]
    #: the highest ticket that the consumer got, and the incarnation of the queue that gave it
    after: Count
    incarnation: bytes


class JobLease(Record, array_like=True, frozen=True):
    """The right to process one job."""

    ticket: int
    attempt: int
    #: until the lease ends
    left_ms: int


class Leased(Record, frozen=True):
    """The consumer's leases with tickets above `after`."""

    incarnation: bytes
    leases: list[JobLease]
    #: their packed events
    jobs: bytes


class Outcome(ChangeRequest, array_like=True, frozen=True):
    """How a consumer ends a lease."""

    ticket: Count
    how: Literal["ack", "retry", "poison"]
    result: Annotated[bytes, msgspec.Meta(max_length=JOB_BYTES_MAX)] | None = None
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""


class SettleQuery(MemberQuery, frozen=True):
    """`queue_settle`: end leases. A consumer numbers these queries, and repeats each until it is answered."""

    incarnation: bytes
    number: Count
    outcomes: Annotated[list[Outcome], msgspec.Meta(max_length=JOBS_MAX)]


class Settled(Record, frozen=True):
    """The tickets whose leases had expired. All other outcomes are committed."""

    expired: list[int]


class ShowQueue(Record, frozen=True):
    """`queue_show`."""

    queue: str


class DeadJob(Record, frozen=True):
    """A job that a group could not process. `job` is its event id."""

    job: str
    group: str
    reason: str


class QueueSnapshot(Record, frozen=True):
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
    dead_letters: tuple[DeadJob, ...]
    counters: dict[str, int]


class Redrive(ChangeRequest, frozen=True):
    """`queue_redrive`: deliver dead letters again."""

    queue: str
    #: identifies a redrive, so that it happens once
    request: Annotated[str, msgspec.Meta(max_length=32)]
    #: the ids of the jobs to redrive; None for all
    jobs: list[str] | None = None


class Redriven(Record, frozen=True):
    """How many jobs are back in the queue."""

    redriven: int


QUEUE_LEASE: Final = Call(
    "queue_lease", LeaseQuery, Leased, answered_by="node", timeout_s=4.0, repeatable=True, changes_mesh=True
)
QUEUE_SETTLE: Final = Call(
    "queue_settle",
    SettleQuery,
    Settled,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=True,
)
QUEUE_LEAVE: Final = Call(
    "queue_leave", MemberQuery, Nothing, answered_by="node", timeout_s=4.0, repeatable=True, changes_mesh=True
)
QUEUE_SHOW: Final = Call(
    "queue_show",
    ShowQueue,
    QueueSnapshot,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=False,
)
QUEUE_REDRIVE: Final = Call(
    "queue_redrive", Redrive, Redriven, answered_by="node", timeout_s=4.0, repeatable=True, changes_mesh=True
)
