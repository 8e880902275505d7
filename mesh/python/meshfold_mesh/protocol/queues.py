"""The queries between a worker and the host of its queue, and their responses.

Every query is idempotent.
"""

import re
from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.flow.mailbox import GroupSnapshot
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, OnConsumer
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.consumers import DeadLetterRow

__all__ = (
    "BATCH_MEMBER",
    "DELAY_S_MAX",
    "JOBS_MAX",
    "JOB_BYTES_MAX",
    "QUEUE_CANCEL",
    "QUEUE_LEASE",
    "QUEUE_LEAVE",
    "QUEUE_PURGE",
    "QUEUE_SETTLE",
    "REASON_CHARS_MAX",
    "SILENT_S",
    "TASK",
    "CancelJobs",
    "CancelResponse",
    "JobLease",
    "LeaseQuery",
    "LeaseResponse",
    "LeaveQuery",
    "MemberQuery",
    "Outcome",
    "PurgeQueue",
    "QueuePurged",
    "QueueSnapshot",
    "SettleQuery",
    "SettleResponse",
)

#: The name of a queue's only task.
TASK: Final = "queue"
#: The maximum jobs in one query or response.
JOBS_MAX: Final = 1024
#: The largest job with its metadata, and the largest result.
JOB_BYTES_MAX: Final = 256 * 1024
REASON_CHARS_MAX: Final = 500
DELAY_S_MAX: Final = 366 * 86_400.0
#: The seconds without a query after which a worker loses its leases.
SILENT_S: Final = 6.0
#: The name of a member that leases one batch: its lease in milliseconds, and a secret. It belongs to no node.
BATCH_MEMBER: Final = re.compile(r"\Abatch:([0-9]{1,8}):[0-9a-f]{32}\Z")

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
#: A `Schema.description`.
_Description = Annotated[bytes, msgspec.Meta(max_length=JOB_BYTES_MAX)]
#: More than a queue can hold.
_Tickets = Annotated[list[Count], msgspec.Meta(max_length=65_536)]


class MemberQuery(ChangeRequest, frozen=True):
    """The base class of a worker's queries."""

    queue: str
    group: _Name
    member: _Name


class LeaseQuery(MemberQuery, frozen=True):
    """`queue_lease`: join the group, signal that the worker is alive, and lease up to `count` jobs."""

    count: Annotated[int, msgspec.Meta(ge=0, le=JOBS_MAX)]
    #: the id of the job schema that the worker expects. A host with a different schema gives it no jobs
    reads: Annotated[bytes, msgspec.Meta(max_length=8)]
    #: the schema of its results, if it has any
    results: _Description = b""
    #: the incarnation of the queue that issued the following tickets
    incarnation: bytes = b""
    #: the leases that the worker knows: for jobs that it has not yet passed to user code, and for those that
    #: it has
    waiting: _Tickets = []
    running: _Tickets = []
    #: for a batch member: the address of the jobs that it expects
    route: str = ""


class LeaveQuery(MemberQuery, frozen=True):
    """`queue_leave`: return the worker's jobs to the queue. Only `running` jobs use up an attempt."""

    running: _Tickets = []


class JobLease(Record, array_like=True, frozen=True):
    """The permission to process one job. It lasts as long as the worker keeps polling."""

    ticket: int
    attempt: int
    #: whether the worker must commit the outcome `start` before it passes the job to user code
    doubtful: bool


class LeaseResponse(Record, frozen=True):
    """The worker's leases that it did not know about yet."""

    incarnation: bytes
    leases: list[JobLease]
    #: their packed events
    jobs: bytes
    #: the tickets that the worker listed but no longer holds
    ended: list[int]
    #: the description of the job schema, if it is not the expected one
    schema: bytes = b""
    #: why the host rejects the worker's results, in which case the worker gets no jobs
    mismatch: str = ""


class Outcome(ChangeRequest, array_like=True, frozen=True):
    """What a worker does with a lease. All outcomes except `start` end it. `release` uses no attempt."""

    ticket: Count
    how: Literal["ack", "retry", "dead_letter", "release", "start"]
    result: Annotated[bytes, msgspec.Meta(max_length=JOB_BYTES_MAX)] | None = None
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""
    #: the delay until the next delivery; None means the queue's backoff for `retry`, and no delay for
    #: `release`
    delay_s: Annotated[float, msgspec.Meta(ge=0, le=DELAY_S_MAX)] | None = None


class SettleQuery(MemberQuery, frozen=True):
    """`queue_settle`: end leases. A worker numbers these queries, and retries each until it succeeds."""

    incarnation: bytes
    number: Count
    outcomes: Annotated[list[Outcome], msgspec.Meta(max_length=JOBS_MAX)]
    #: the schema of the results
    results: _Description = b""


class SettleResponse(Record, frozen=True):
    """The tickets whose leases had already ended, and those whose results were rejected.

    All other outcomes are committed.
    """

    expired: list[int]
    refused: list[int] = []


class QueueSnapshot(Record, frozen=True):
    """The current state of a queue.

    :param node: the node that runs the queue
    :param route: the route of its jobs
    :param depth: the number of jobs that are waiting or leased. If it is `capacity` or more, further jobs may
        be waiting in the route
    :param delayed: how many of those jobs are scheduled for later or are in a backoff. With several groups,
        this is the highest number of any group
    :param oldest_age: the seconds since the oldest of those jobs entered the queue
    :param dead: the number of dead letters
    :param dead_letters: the newest 100 dead letters, each with its `event` id, `group`, `reason`, `attempts`
        and `at_ms`
    :param counters: the counters of `TaskStatus`; the jobs that `expired` or were `redriven`, `cancelled` or
        `purged`; and `cancellations_dropped`, the cancellations that were evicted by newer ones
    """

    name: str
    node: str
    route: str
    depth: int
    delayed: int
    capacity: int
    oldest_age: float
    groups: tuple[GroupSnapshot, ...]
    dead: int
    dead_letters: tuple[DeadLetterRow, ...]
    counters: dict[str, int]


class CancelJobs(ChangeRequest, frozen=True):
    """`queue_cancel`: remove jobs, wherever they are."""

    queue: str
    #: an idempotency key, so that a retried request takes effect only once
    request: Annotated[str, msgspec.Meta(max_length=32)]
    jobs: Annotated[list[_Name], msgspec.Meta(max_length=JOBS_MAX)]


class CancelResponse(Record, frozen=True):
    """How many of the jobs were in the queue or in its dead letters."""

    cancelled: int


class PurgeQueue(ChangeRequest, frozen=True):
    """`queue_purge`: remove jobs and dead letters for a short time. Repeat it until it has `finished`."""

    queue: str


class QueuePurged(Record, frozen=True):
    """The counter `purged` before and after a query, and whether the route has no further jobs."""

    before: int
    after: int
    finished: bool


QUEUE_LEASE: Final = Call(
    "queue_lease",
    LeaseQuery,
    LeaseResponse,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(
        OnConsumer("queue", (Action.WRITE_REQUEST, Action.OWN)),
        scope="Only for the sender's workers. It also needs `PAYLOAD_OPEN` without limits on the "
        "route of the jobs",
    ),
)
QUEUE_SETTLE: Final = Call(
    "queue_settle",
    SettleQuery,
    SettleResponse,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(
        OnConsumer("queue", (Action.WRITE_REQUEST, Action.OWN)), scope="Only the jobs of the sender's workers"
    ),
)
QUEUE_LEAVE: Final = Call(
    "queue_leave",
    LeaveQuery,
    Empty,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnConsumer("queue", (Action.WRITE_REQUEST, Action.OWN)), scope="Only the sender's workers"),
)
QUEUE_CANCEL: Final = Call(
    "queue_cancel",
    CancelJobs,
    CancelResponse,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnConsumer("queue", (Action.OWN, Action.KEY_ADMIN))),
)
QUEUE_PURGE: Final = Call(
    "queue_purge",
    PurgeQueue,
    QueuePurged,
    answered_by="node",
    timeout_s=4.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnConsumer("queue", (Action.OWN, Action.KEY_ADMIN))),
)
