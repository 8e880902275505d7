"""The queries between a consumer and the host of its queue, and their answers. Each can be repeated without harm."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

__all__ = (
    "JOBS_MAX",
    "JOB_BYTES_MAX",
    "REASON_CHARS_MAX",
    "TASK",
    "AdminQuery",
    "LeaseQuery",
    "Leased",
    "MemberQuery",
    "Outcome",
    "SettleQuery",
    "Settled",
)

#: The name of a queue's only task.
TASK: Final = "queue"
#: Jobs in one query or answer.
JOBS_MAX: Final = 1024
#: The largest job with its metadata, and the largest result.
JOB_BYTES_MAX: Final = 256 * 1024
REASON_CHARS_MAX: Final = 500

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]


class MemberQuery(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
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
    after: _Count
    incarnation: bytes


class Leased(msgspec.Struct, frozen=True):
    """The consumer's leases with tickets above `after`."""

    incarnation: bytes
    #: (ticket, attempt, ms until the lease ends)
    leases: list[tuple[int, int, int]]
    #: their packed events
    jobs: bytes


class Outcome(msgspec.Struct, array_like=True, frozen=True):
    """How a consumer ends a lease."""

    ticket: _Count
    how: Literal["ack", "retry", "poison"]
    result: Annotated[bytes, msgspec.Meta(max_length=JOB_BYTES_MAX)] | None = None
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""


class SettleQuery(MemberQuery, frozen=True):
    """`queue_settle`: end leases. A consumer numbers these queries, and repeats each until it is answered."""

    incarnation: bytes
    number: _Count
    outcomes: Annotated[list[Outcome], msgspec.Meta(max_length=JOBS_MAX)]


class Settled(msgspec.Struct, frozen=True):
    """The tickets whose leases had expired. All other outcomes are committed."""

    expired: list[int]


class AdminQuery(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`queue_show` and `queue_redrive`."""

    queue: str
    #: identifies a redrive, so that it happens once
    request: Annotated[str, msgspec.Meta(max_length=32)] = ""
    #: the ids of the jobs to redrive; None for all
    jobs: list[str] | None = None
