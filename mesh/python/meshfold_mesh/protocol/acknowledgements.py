"""Calls by which consumers acknowledge the stored events that they have processed."""

from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.access import Access
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record

__all__ = (
    "DURABLE_ACKNOWLEDGE",
    "DURABLE_RESUME",
    "AcknowledgeRequest",
    "AcknowledgeResponse",
    "AcknowledgingPartitions",
    "ResumeAcknowledgements",
)


class AcknowledgingPartitions(ChangeRequest, frozen=True):
    """A set of partitions of a consumer. An event is acknowledged only when all partitions have it."""

    consumer: Annotated[str, msgspec.Meta(max_length=128)]
    total: Annotated[int, msgspec.Meta(ge=1, le=64)]
    numbers: Annotated[list[Annotated[int, msgspec.Meta(ge=0, lt=64)]], msgspec.Meta(max_length=64)]


class AcknowledgeRequest(ChangeRequest, frozen=True):
    """The query `durable_acknowledge`, to a producer: the sender has its events up to a sequence number."""

    route: str
    incarnation: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    seq: Count
    #: `read` only queries whether the producer is waiting for `processed`
    level: Literal["read", "processed", "replicated"]
    #: the timestamp of a snapshot, if `seq` counts the snapshot's parts instead. A link cannot see which
    #: events they replace
    snapshot: int = 0
    #: the partitions that have the events, if the sender's consumer is partitioned
    partitions: AcknowledgingPartitions | None = None


class AcknowledgeResponse(Record, frozen=True):
    """A producer's response to an acknowledgement."""

    #: whether the producer is waiting for one of these events to be `processed`
    is_awaited: bool = False
    #: whether the sender should pause its acknowledgements until it receives `durable_resume`
    pause: bool = False


class ResumeAcknowledgements(Record, frozen=True):
    """The query `durable_resume`, to a reader: the sender waits for its events to be `processed`."""

    route: str


DURABLE_RESUME: Final = Call(
    "durable_resume",
    ResumeAcknowledgements,
    Empty,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only the acknowledgements that the sender itself has paused"),
)
DURABLE_ACKNOWLEDGE: Final = Call(
    "durable_acknowledge",
    AcknowledgeRequest,
    AcknowledgeResponse,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(
        scope="It is ignored unless the sender holds `PAYLOAD_OPEN` on `route`, or carries it to other sites"
    ),
)
