"""What nodes and voters say to each other about durable routes."""

from __future__ import annotations

import hashlib
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec

from meshfold.core.errors import FrameRejected
from meshfold.mesh.protocol.live import ChunkQuery

__all__ = (
    "CHECKED_MAX",
    "SIZE_BYTES",
    "SIZE_BYTES_MIN",
    "Acknowledge",
    "Anchor",
    "Check",
    "Checked",
    "Declare",
    "Declared",
    "FetchChunk",
    "Follow",
    "Following",
    "Proof",
    "Prove",
    "Retention",
    "RouteState",
    "Trim",
    "Writer",
    "chunk_id",
    "from_document",
    "to_document",
)

T = TypeVar("T")

#: The space of a route that names no size.
SIZE_BYTES: Final = 256 * 1024 * 1024
SIZE_BYTES_MIN: Final = 1024 * 1024
#: Routes that one consumer reads.
FOLLOWED_MAX: Final = 64
#: Entries that one check of the stream looks for.
CHECKED_MAX: Final = 1024

_Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class Retention(msgspec.Struct, frozen=True):
    """How much of a route the store keeps. Beyond any limit the oldest entries are removed. None is no limit."""

    age_s: Annotated[float, msgspec.Meta(gt=0, le=1e10)] | None = None
    #: reserved at the broker
    size_bytes: Annotated[int, msgspec.Meta(ge=SIZE_BYTES_MIN, le=2**50)] = SIZE_BYTES
    events: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)] | None = None


class Anchor(msgspec.Struct, frozen=True, array_like=True):
    """A message of the stream. A broker that lost data uses a number again, but not with the same time."""

    seq: _Number = 0
    time_ns: _Number = 0


class Writer(msgspec.Struct, frozen=True):
    """A node that declared a route, and its grants for it."""

    identity: bytes
    grants: list[bytes]


class Declare(msgspec.Struct, frozen=True):
    """The query `durable_declare`: the sender is going to store a route."""

    route: str
    contract: Literal["at_least_once", "effectively_once", "latest"]
    retention: Retention
    schema: dict[str, Any]
    secrecy: Literal["sealed", "group", "none"]
    #: `election:number` of the sender's leadership, and a voter's signature of it
    token: str = ""
    proof: bytes = b""


class Declared(msgspec.Struct, frozen=True):
    """What a writer needs to store entries."""

    stream: str
    #: changes whenever the voters find that the broker has lost data
    generation: str
    #: authenticates the labels of this writer
    ticket: bytes


class Follow(msgspec.Struct, frozen=True):
    """The query `durable_follow`: deliver routes to a subject in the sender's inbox."""

    routes: Annotated[list[str], msgspec.Meta(min_length=1, max_length=FOLLOWED_MAX)]
    #: the last token of that subject
    inbox: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    after: Anchor
    #: where to begin if `after` is not in the stream, by the broker's clock; 0 is the first entry, None the newest
    since_ns: _Number | None


class RouteState(msgspec.Struct, frozen=True):
    """A route as the voters know it."""

    contract: str
    retention: Retention
    schema: dict[str, Any]
    secrecy: str
    #: the highest fencing token that a writer has shown
    token: int
    events: int
    size_bytes: int
    #: the number of the newest entry that was removed because of the retention
    expired_seq: int
    #: the highest number that an owner has named when it trimmed the route; it stays when the broker loses data
    mark: int = 0


class Following(msgspec.Struct, frozen=True):
    """A new consumer."""

    #: messages that it had to deliver when it was created
    backlog: int
    since_ns: int = 0
    routes: dict[str, RouteState] = {}
    #: some of the writers; `durable_prove` names the others
    writers: list[Writer] = []


class Prove(msgspec.Struct, frozen=True):
    """The query `durable_prove`: the checkpoint of the entry `seq`, searched after the message `after`."""

    route: str
    producer: _Tag
    seq: _Number
    after: _Number


class Proof(msgspec.Struct, frozen=True):
    """The result of that search.

    `pending`: the voters have not come to the entry yet. `more`: ask again with `after`. `expired`: the retention has removed it.
    """

    result: Literal["found", "none", "pending", "more", "expired"]
    writer: Writer | None = None
    checkpoint: bytes = b""
    after: int = 0


class Check(msgspec.Struct, frozen=True):
    """The query `durable_check`, of a link: check the stream now, and look for entries, each given as route, number and digest."""

    entries: Annotated[list[tuple[str, _Number, bytes]], msgspec.Meta(max_length=CHECKED_MAX)]


class Checked(msgspec.Struct, frozen=True):
    """The result of that check."""

    generation: str
    #: the routes that lack one of the entries
    lost: list[str]
    #: this leader notices the loss of an entry up to the first number, and any later leader up to the second
    counted_seq: int
    saved_seq: int


class Trim(msgspec.Struct, frozen=True):
    """The query `durable_trim`: remove the entries before a number, unless the generation has changed."""

    route: str
    before_seq: _Number
    generation: str
    mark: _Number = 0


class Acknowledge(msgspec.Struct, frozen=True):
    """The query `durable_acknowledge`, to a producer: the sender has its events up to a number."""

    route: str
    incarnation: _Tag
    seq: _Number
    level: Literal["stored", "replicated"]
    #: the timestamp of a snapshot, if `seq` counts its parts instead. A link cannot see which events they replace
    snapshot: int = 0


class FetchChunk(msgspec.Struct, frozen=True):
    """The query `durable_chunk`: let the broker send the first message with a chunk, after a number, to the sender's inbox."""

    chunk: ChunkQuery
    producer: _Tag
    after: _Number
    #: the last two tokens of the subject
    inbox: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\.[0-9a-f]{16}\Z")]


def chunk_id(producer: bytes, chunk: ChunkQuery) -> bytes:
    """Return the name of a chunk among the stored ones of its route."""
    return hashlib.sha256(producer + f"{chunk.reference} {chunk.number} {chunk.offset}".encode()).digest()[
        :16
    ]


def to_document(message: msgspec.Struct) -> dict[str, Any]:
    """Return a message as the arguments of a query, or as the document of an answer."""
    document: dict[str, Any] = msgspec.to_builtins(message)
    return document


def from_document(document: object, kind: type[T]) -> T:
    """Return the message in a document.

    :raises FrameRejected: with reason `decode` if it is malformed
    """
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        raise FrameRejected("decode", str(error)) from None
