"""The control messages between nodes: heartbeats, credit, queries, write requests and responses.

They are sent as MessagePack inside encrypted frames, at the mesh's format level.
"""

import sys
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_core.record_codec import FIRST_LEVEL, Codec, VersionedCodec
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.field_types import FormatLevel
from meshfold_mesh.protocol.paging import Page, RouteName
from meshfold_mesh.protocol.remote_errors import ErrorRecord
from meshfold_mesh.protocol.summary import NodeSummary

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
    "decode",
    "encode",
)


#: The time of an event is a signed 64-bit number.
TIME_NS_MIN: Final = -(2**63)
TIME_NS_MAX: Final = 2**63 - 1
#: The maximum size of a control message. With its header and encryption overhead, it must fit the broker's
#: message limit.
CONTROL_BYTES_MAX: Final = 900 * 1024
#: The maximum length of a failure message in a heartbeat.
FAILURE_CHARS_MAX: Final = 500
#: The maximum size of a value in a control message.
VALUE_BYTES_MAX: Final = 512 * 1024
#: The maximum length of a drop reason or a schema name in a heartbeat.
SHORT_TEXT_MAX: Final = 48


_EMPTY: Final = b"{}"
_ShortText = Annotated[str, msgspec.Meta(max_length=SHORT_TEXT_MAX)]


class Tally(msgspec.Struct, array_like=True, frozen=True):
    """The counters of a shared route at its producer. Ignored unless its sender owns the route."""

    address: RouteName
    #: the hash of the schema's descriptor; the owner sends the descriptor itself only in its catalog
    schema_id: Annotated[bytes, msgspec.Meta(max_length=8)]
    #: a prefix of the schema's name, for error messages
    schema_name: _ShortText
    #: events published on the route by this incarnation
    published: Count
    #: first sequence number offered to the bridge; 0 if there is none
    first_seq: Count
    offered: Count
    #: last sequence number handed to the transport; 0 if there is none, or frames are to be resent
    sent_seq: Count
    pending: Count
    dropped: Annotated[dict[_ShortText, Count], msgspec.Meta(max_length=24)]
    #: the sealer's counters; a reader that stopped uncleanly accepts no frame below them
    generation: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)] = 0
    frame_ctr: Count = 0


class Heartbeat(msgspec.Struct, frozen=True, omit_defaults=True):
    """Announces that a node is alive, which grants it holds, and which routes it shares and uses.

    One message contains at most one page of each list. The recipient assembles the complete heartbeat from
    these messages.
    """

    #: must match the name in the sender's signed identity
    name: str
    grants: list[bytes]
    pid: int
    counter: int
    #: the incarnations that the sender has heard from, by hex tag; a recipient that finds its own knows that
    #: its heartbeats arrive
    heard: dict[str, bytes]
    routes: Page[Tally]
    #: routes that it uses, as `FORM ADDRESS`: `m` metadata, `d` whole events, `w` write requests
    reads: Page[RouteName]
    groups: list[GroupRow] = []
    #: from a voter: the tags of members that run twice. A copy that has never heard from the other copy
    #: learns about it here
    clones: Page[bytes] = []
    #: start record of this incarnation (SR1); empty if the node keeps no state on disk
    start: bytes = b""
    #: record of the newest wrapping key (WR1); empty until the first key is replaced
    wrap: bytes = b""
    #: True if grants and routes are omitted, as in a voter's broadcast; the last full heartbeat still applies
    brief: bool = False
    #: True if the next heartbeat follows after `IDLE_HEARTBEAT_S`, and the counters may be outdated
    idle: bool = False
    #: with `idle`: True if the next one follows after `LOW_RATE_S`
    low_rate: bool = False
    #: None unless `low_rate` is set. A delta omits it
    summary: NodeSummary | None = None
    #: True for the last heartbeat of a clean stop; its counters are final
    closing: bool = False
    #: anchor of the hash chain whose links repeat this heartbeat
    anchor: bytes = b""
    #: if set, this is a delta: it contains only `groups`, `idle`, `low_rate`, and the `routes` and `reads`
    #: that differ from the message with that anchor
    base: bytes = b""
    #: with `base`: the addresses and uses that the sender has removed
    gone: Page[RouteName] = []
    #: True if the heartbeat continues in the next message
    more: bool = False
    #: in the last heartbeat of a failed node: why it stopped. Only the voters receive this
    failure: Annotated[str, msgspec.Meta(max_length=FAILURE_CHARS_MAX)] = ""
    #: the newest format level that the sender can read. A delta omits it
    newest_level: FormatLevel = FIRST_LEVEL


class HeartbeatDelta(NamedTuple):
    """The difference from the previous heartbeat, so that a recipient need not scan unchanged routes."""

    before: Heartbeat
    #: the tallies that are new or have changed
    routes: list[Tally]
    #: the addresses and the uses that are new
    shared: list[str]
    reads: list[str]
    gone: list[str]


class Credit(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The events and bytes that a reader accepts from one producer incarnation after event number `at`.

    If `events` is None, the reader no longer limits the producer.
    """

    producer: bytes
    incarnation: bytes
    at: Count
    events: Count | None
    payload_bytes: Count | None = None


class Query(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """A command for one node. It has the sender's grants, unless its channel has carried them before."""

    command: str
    #: the request of the `Call` with that name
    args: bytes = _EMPTY
    grants: list[bytes] = []
    #: the recipient's nonce, needed if its clock and the sender's differ too much (`FreshnessNonce`)
    nonce: bytes = b""
    #: record of the sender's newest wrapping key, for which the response is encrypted; empty if it is the key
    #: in its identity
    wrap: bytes = b""
    #: the first Noise message of a new secure channel; empty if the sender wants none
    handshake: bytes = b""


class Write(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """A value for a request route of one node, with the writer's grants and the envelope of the event."""

    schema: bytes
    value: bytes
    #: seconds that the owner may wait for the device
    wait_s: Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
    grants: list[bytes] = []
    #: the description of the schema with the id `schema`
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""
    key: str | None = None
    #: in nanoseconds
    time: Annotated[int, msgspec.Meta(ge=TIME_NS_MIN, le=TIME_NS_MAX)] | None = None
    correlation: str | None = None
    parents: list[str] = []
    #: what the event inherits from its parents
    taints: Annotated[list[str], msgspec.Meta(max_length=64)] = []
    labels: Annotated[list[str], msgspec.Meta(max_length=64)] = []
    traceparent: str | None = None
    #: `election:number` of the writer's leadership; empty if it claims none
    token: str = ""
    #: a voter's signature, which proves that the writer won the token
    proof: bytes = b""
    #: the request expires this many seconds after its arrival, and at this time on the owner's wall clock
    within_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] | None = None
    deadline_ms: Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)] | None = None
    #: as in `Query`
    nonce: bytes = b""
    wrap: bytes = b""
    handshake: bytes = b""


class ResponseMessage(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """The response to a request: a document or an error.

    If it has a `nonce`, the request was not executed and must be sent again with that nonce.
    """

    document: bytes = _EMPTY
    error: ErrorRecord | None = None
    nonce: bytes = b""
    #: the sender's grants, if the response describes routes
    grants: list[bytes] = []
    #: the second Noise message of the secure channel that the request asked for
    handshake: bytes = b""
    #: whether a grant in the request was not accepted, so that the next request has to repeat the grants
    lacks_grants: bool = False

    @classmethod
    def refusing(cls, error: MeshfoldError) -> ResponseMessage:
        """Return the response for an error."""
        return cls(error=ErrorRecord.of(error))


#: A node of level 3 decodes none of them, and none of its own is decoded, so it is as if offline.
_CODECS: Final[dict[type, VersionedCodec[Any]]] = {
    Heartbeat: Codec("message.heartbeat", Heartbeat, since=4),
    Credit: Codec("message.credit", Credit, since=4),
    Query: Codec("message.query", Query, "trimmed", since=4),
    Write: Codec("message.write", Write, since=4),
    ResponseMessage: Codec("message.response", ResponseMessage, "trimmed", since=4),
}


def encode(record: msgspec.Struct, level: int) -> bytes:
    """Encode a message at the mesh's format level."""
    return _CODECS[type(record)].encode(record, level)


def decode[T: msgspec.Struct](data: bytes, kind: type[T]) -> T:
    """Decode a message of one kind.

    :raises FrameRejected: with reason `decode` if it is malformed, `size` if it is too large, `version` if
        it has a newer format level
    """
    if len(data) > CONTROL_BYTES_MAX:
        raise FrameRejected("size", f"control record of {len(data)} bytes")
    codec: VersionedCodec[T] = _CODECS[kind]
    return codec.decode_untrusted(data)
