"""The control messages of nodes: heartbeats, credit, queries, write requests and answers, as JSON inside sealed frames.

Unknown fields are refused: all nodes of a mesh speak one version of the protocol.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, TypeVar

import msgspec

from meshfold.core.errors import FrameRejected, MeshfoldError
from meshfold.mesh.protocol.remote_errors import ErrorRecord

__all__ = (
    "VALUE_BYTES_MAX",
    "Answer",
    "Checkpoint",
    "Credit",
    "Heartbeat",
    "Query",
    "Write",
    "convert",
    "decode",
    "embed",
    "encode",
)

T = TypeVar("T", bound=msgspec.Struct)

#: The time of an event is a signed 64-bit number.
TIME_NS_MIN: Final = -(2**63)
TIME_NS_MAX: Final = 2**63 - 1
#: The largest control message. With header and seal it must fit the broker's message limit.
CONTROL_BYTES_MAX: Final = 900 * 1024
#: The largest value in a control message, which has it as text.
VALUE_BYTES_MAX: Final = 512 * 1024


_EMPTY: Final = msgspec.Raw(b"{}")
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Checkpoint(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The counters of a shared route at its producer. Ignored unless its sender owns the route."""

    address: str
    schema: dict[str, Any]
    secrecy: str
    #: events published on the route by this incarnation
    published: _Count
    #: first sequence number offered to the bridge; 0 if there is none
    first_seq: _Count
    offered: _Count
    #: last sequence number handed to the transport; 0 if there is none
    sent_seq: _Count
    pending: _Count
    dropped: dict[str, _Count]
    #: the sealer's counters; a reader that stopped uncleanly accepts no frame below them
    generation: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)] = 0
    frame_ctr: _Count = 0


class Heartbeat(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Says that a node is alive, which grants it holds, and which routes it shares and uses."""

    #: must be the name in its signed identity
    name: str
    grants: list[bytes]
    pid: int
    counter: int
    #: incarnations that the sender has heard, by hex tag; a recipient that finds its own knows that it is heard
    heard: dict[str, bytes]
    routes: list[Checkpoint]
    #: routes that it uses, as `FORM ADDRESS`: `m` metadata, `d` whole events, `w` write requests
    reads: list[str]
    groups: list[dict[str, Any]] = []
    #: start record of this incarnation (SR1); empty if the node keeps no state on disk
    start: bytes = b""
    #: record of the newest wrapping key (WR1); empty until the first key is replaced
    wrap: bytes = b""
    #: True without grants and routes, as voters send it to everybody; the last whole heartbeat still holds
    brief: bool = False
    #: True for the last heartbeat of a clean stop; its counters are final
    closing: bool = False
    #: anchor of the hash chain whose links repeat this heartbeat
    anchor: bytes = b""
    #: if not empty, this has only `groups` and the `routes` that changed since the heartbeat with that anchor
    base: bytes = b""


class Credit(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """How many events and bytes a reader accepts from one incarnation of a producer, beyond the event with number `at`.

    With `events` None the reader no longer limits the producer.
    """

    producer: bytes
    incarnation: bytes
    at: _Count
    events: _Count | None
    payload_bytes: _Count | None = None


class Query(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """A command for one node, with the grants of the sender, which may send no heartbeats."""

    command: str
    #: the request of the `Call` with that name
    args: msgspec.Raw = _EMPTY
    grants: list[bytes] = []
    #: the recipient's nonce, needed if its clock and the sender's differ too much (`FreshnessNonce`)
    nonce: bytes = b""
    #: record of the sender's newest wrapping key, to which the answer is sealed; empty if it is the one in its identity
    wrap: bytes = b""
    #: the sender's key for a new secure channel; empty if it wants none
    share: bytes = b""


class Write(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """A value for a request route of one node, with the writer's grants and the envelope of the event."""

    schema: bytes
    value: bytes
    #: seconds that the owner may wait for the device
    wait_s: float
    grants: list[bytes] = []
    key: str | None = None
    #: ns
    time: Annotated[int, msgspec.Meta(ge=TIME_NS_MIN, le=TIME_NS_MAX)] | None = None
    correlation: str | None = None
    parents: list[str] = []
    #: `election:number` of the writer's leadership; empty if it claims none
    token: str = ""
    #: a voter's signature that the writer won it
    proof: bytes = b""
    #: as in `Query`
    nonce: bytes = b""
    wrap: bytes = b""
    share: bytes = b""


class Answer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The answer to a request: a document, or an error.

    With a `nonce` the request was not executed, and has to be sent again with it.
    """

    document: msgspec.Raw = _EMPTY
    error: ErrorRecord | None = None
    nonce: bytes = b""
    #: the sender's grants, if the answer is about routes
    grants: list[bytes] = []
    #: the sender's key for the secure channel that the request asked for
    share: bytes = b""

    @classmethod
    def refusing(cls, error: MeshfoldError) -> Answer:
        """The answer for an error."""
        return cls(error=ErrorRecord.of(error))


def encode(record: msgspec.Struct) -> bytes:
    """Encode a message."""
    return msgspec.json.encode(record)


def embed(record: object) -> msgspec.Raw:
    """Encode the request of a `Query`, or the document of an `Answer`."""
    return msgspec.Raw(msgspec.json.encode(record))


def decode(data: bytes, kind: type[T]) -> T:
    """Decode a message of one kind.

    :raises FrameRejected: with reason `decode` if it is malformed, `size` if it is too large
    """
    if len(data) > CONTROL_BYTES_MAX:
        raise FrameRejected("size", f"control record of {len(data)} bytes")
    try:
        return msgspec.json.decode(data, type=kind)
    except (ValueError, RecursionError) as error:
        raise FrameRejected("decode", str(error)) from None


def convert(document: dict[str, Any], kind: type[T]) -> T:
    """Read the arguments of a query, or the document of an answer, as a message of one kind.

    :raises FrameRejected: with reason `decode` if it has another form
    """
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        raise FrameRejected("decode", str(error)) from None
