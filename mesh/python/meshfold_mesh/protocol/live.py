"""The calls of live routes: retained values, recovery after an outage, and lazy payloads."""

from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.protocol.access import Access, OnRoutes
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX, Page, RouteName

__all__ = (
    "FRAMES",
    "OFFSETS",
    "PAYLOAD",
    "RECENT_FRAMES_MAX",
    "RETAINED",
    "ChunkPart",
    "ChunkQuery",
    "EventPart",
    "FramePage",
    "FramesQuery",
    "LiveStart",
    "Offsets",
    "OffsetsQuery",
    "RetainedQuery",
    "RetainedResponse",
    "RetainedRoute",
    "WantedRoute",
)

RECENT_FRAMES_MAX: Final = 4


class WantedRoute(Record, frozen=True, omit_defaults=True):
    """A route whose retained values a reader requests, and where the reader resumes."""

    address: RouteName
    #: `d` for whole events, `m` for metadata only
    form: Literal["d", "m"]
    #: number of the last event that the reader has
    after: Count = 0
    #: the number of an event that the reader has received in part, and how many of its bytes it has
    part_seq: Count = 0
    part_bytes: Count = 0
    #: a schema that the reader already knows, so that its description can be omitted
    schema_id: bytes = b""


class RetainedQuery(Record, frozen=True):
    """Requests the newest event for every key of some routes from their owner."""

    routes: Page[WantedRoute]


class EventPart(Record, frozen=True):
    """Bytes of a retained event, which is sent as: length of the metadata u32 | metadata | payload."""

    seq: Count
    offset: Count
    #: bytes of the whole event
    size: Count
    data: bytes


class LiveStart(Record, frozen=True):
    """The first sequence number of a frame that an owner has sent, and how long before its response."""

    first_seq: Count
    age_ms: int


class RetainedRoute(Record, frozen=True, omit_defaults=True):
    """The retained events of one route that fit in one response."""

    #: why the reader is denied; empty if it may read the route
    denied: str = ""
    schema_id: bytes = b""
    #: the description of that schema, unless the query named the schema
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""
    parts: list[EventPart] = msgspec.field(default_factory=list[EventPart])
    #: events from this number on are sent live
    next_seq: Count = 1
    #: whether there are further parts
    more: bool = False
    #: the first frame; None if nothing has been sent yet
    began: LiveStart | None = None
    #: the newest frames, which may have been sent while the reader was subscribing
    recent: Annotated[tuple[LiveStart, ...], msgspec.Meta(max_length=RECENT_FRAMES_MAX)] = ()


class RetainedResponse(Record, frozen=True):
    """One entry for each route in the query, in the same order."""

    #: the owner's incarnation
    incarnation: bytes
    routes: list[RetainedRoute]


class OffsetsQuery(Record, frozen=True):
    """Queries a reader, after an outage, for the last event that it has from each of the sender's routes."""

    #: the sender's incarnation
    incarnation: bytes
    addresses: Page[RouteName]


class Offsets(Record, frozen=True):
    """The number of the last event of each route that the reader follows, by `FORM ADDRESS`."""

    last_seqs: dict[str, Count]


class FramesQuery(Record, frozen=True):
    """Requests the frames that the sender missed during an outage from their owner."""

    #: the owner's incarnation
    incarnation: bytes
    #: the last event that the sender has, by `FORM ADDRESS`
    after: Annotated[dict[RouteName, Count], msgspec.Meta(max_length=PAGE_ROUTES_MAX)]
    #: the `next` of the previous page
    first: Count = 0


class FramePage(Record, frozen=True):
    """As many frames as fit in one response, by `FORM ADDRESS`."""

    frames: dict[str, list[bytes]]
    #: the number of the frame with which the next page begins; 0 after the last one
    next: Count


class ChunkQuery(Record, frozen=True):
    """Requests a payload's chunk or its index, starting at a byte offset."""

    route: str
    reference: str
    number: Annotated[int, msgspec.Meta(ge=-1, le=2**32)]
    offset: Annotated[int, msgspec.Meta(ge=0, le=2**32)]


class ChunkPart(Record, frozen=True):
    """As many bytes as fit in one response and within the rate limit of the reader's grant."""

    data: bytes
    more: bool


RETAINED: Final = Call(
    "retained",
    RetainedQuery,
    RetainedResponse,
    answered_by="node",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Each route that the sender may not read is denied separately"),
)
OFFSETS: Final = Call(
    "offsets",
    OffsetsQuery,
    Offsets,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only the offsets in the sender's own events"),
)
FRAMES: Final = Call(
    "frames",
    FramesQuery,
    FramePage,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only frames of routes that the sender may read"),
)
PAYLOAD: Final = Call(
    "payload",
    ChunkQuery,
    ChunkPart,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(OnRoutes(Action.PAYLOAD_OPEN, "route"), scope="The limits of the grant apply"),
)
