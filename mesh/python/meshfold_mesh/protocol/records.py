"""The control messages of nodes: heartbeats, credit, queries, write requests and answers,
as JSON inside sealed frames.

Unknown fields are refused: all nodes of a mesh speak one version of the protocol.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple, TypeVar

import msgspec

from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.paging import Page, RouteName
from meshfold_mesh.protocol.remote_errors import ErrorRecord

__all__ = (
    "SHORT_TEXT_MAX",
    "VALUE_BYTES_MAX",
    "Credit",
    "Heartbeat",
    "HeartbeatDelta",
    "Query",
    "ResponseMessage",
    "Tally",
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
#: The longest text of a failure in a heartbeat.
FAILURE_CHARS_MAX: Final = 500
#: The largest value in a control message, which has it as text.
VALUE_BYTES_MAX: Final = 512 * 1024
#: Characters of a reason for a drop, and of the name of a schema, in a heartbeat.
SHORT_TEXT_MAX: Final = 48


_EMPTY: Final = msgspec.Raw(b"{}")
_ShortText = Annotated[str, msgspec.Meta(max_length=SHORT_TEXT_MAX)]


class Tally(msgspec.Struct, array_like=True, frozen=True):
    """The counters of a shared route at its producer. Ignored unless its sender owns the route."""

    address: RouteName
    #: the hash of the schema's descriptor, which the owner sends only when it is asked for its catalog
    schema_id: Annotated[bytes, msgspec.Meta(max_length=8)]
    #: the beginning of the schema's name, for error messages
    schema_name: _ShortText
    #: events published on the route by this incarnation
    published: Count
    #: first sequence number offered to the bridge; 0 if there is none
    first_seq: Count
    offered: Count
    #: last sequence number handed to the transport; 0 if there is none
    sent_seq: Count
    pending: Count
    dropped: Annotated[dict[_ShortText, Count], msgspec.Meta(max_length=24)]
    #: the sealer's counters; a reader that stopped uncleanly accepts no frame below them
    generation: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)] = 0
    frame_ctr: Count = 0


class Heartbeat(msgspec.Struct, frozen=True, omit_defaults=True):
    """Says that a node is alive, which grants it holds, and which routes it shares and uses.

    A message has at most a page of each list. The heartbeat that a recipient puts together from them
    has all routes.
    """

    #: must be the name in its signed identity
    name: str
    grants: list[bytes]
    pid: int
    counter: int
    #: incarnations that the sender has heard, by hex tag;
    #: a recipient that finds its own knows that it is heard
    heard: dict[str, bytes]
    routes: Page[Tally]
    #: routes that it uses, as `FORM ADDRESS`: `m` metadata, `d` whole events, `w` write requests
    reads: Page[RouteName]
    groups: list[GroupRow] = []
    #: from a voter: tags of the members that run twice.
    #: A copy that has never heard the other one learns of it here
    clones: Page[bytes] = []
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
    #: if not empty, this has only `groups`, and the `routes` and `reads` that differ from the message
    #: with that anchor
    base: bytes = b""
    #: with `base`: the addresses and uses that the sender names no more
    gone: Page[RouteName] = []
    #: True if the heartbeat is complete only with the next message
    more: bool = False
    #: why the node ends, in the last heartbeat of one that has failed; only the voters get it
    failure: Annotated[str, msgspec.Meta(max_length=FAILURE_CHARS_MAX)] = ""


class HeartbeatDelta(NamedTuple):
    """How a heartbeat differs from the one before. With it, a recipient need not look at the other routes."""

    before: Heartbeat
    #: the tallies that are new or have changed
    routes: list[Tally]
    #: the addresses and the uses that are new
    shared: list[str]
    reads: list[str]
    gone: list[str]


class Credit(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """How many events and bytes a reader accepts from one incarnation of a producer,
    beyond the event with number `at`.

    With `events` None the reader no longer limits the producer.
    """

    producer: bytes
    incarnation: bytes
    at: Count
    events: Count | None
    payload_bytes: Count | None = None


class Query(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """A command for one node, with the grants of the sender, which may send no heartbeats."""

    command: str
    #: the request of the `Call` with that name
    args: msgspec.Raw = _EMPTY
    grants: list[bytes] = []
    #: the recipient's nonce, needed if its clock and the sender's differ too much (`FreshnessNonce`)
    nonce: bytes = b""
    #: record of the sender's newest wrapping key, to which the answer is sealed;
    #: empty if it is the one in its identity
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
    #: of the schema with the id `schema`
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""
    key: str | None = None
    #: ns
    time: Annotated[int, msgspec.Meta(ge=TIME_NS_MIN, le=TIME_NS_MAX)] | None = None
    correlation: str | None = None
    parents: list[str] = []
    #: `election:number` of the writer's leadership; empty if it claims none
    token: str = ""
    #: a voter's signature that the writer won it
    proof: bytes = b""
    #: it is not taken so many seconds after its arrival, nor after this time of the owner's wall clock
    within_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] | None = None
    deadline_ms: Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)] | None = None
    #: as in `Query`
    nonce: bytes = b""
    wrap: bytes = b""
    share: bytes = b""


class ResponseMessage(msgspec.Struct, frozen=True, omit_defaults=True):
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
    def refusing(cls, error: MeshfoldError) -> ResponseMessage:
        """The answer for an error."""
        return cls(error=ErrorRecord.of(error))


def encode(record: msgspec.Struct) -> bytes:
    """Encode a message."""
    return msgspec.json.encode(record)


def embed(record: object) -> msgspec.Raw:
    """Encode the request of a `Query`, or the document of an `ResponseMessage`."""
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
