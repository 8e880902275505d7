"""The calls of live routes: retained values, the repair after an outage, and lazy payloads."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX, Page, RouteName

__all__ = (
    "FRAMES",
    "OFFSETS",
    "PAYLOAD",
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


class WantedRoute(Record, frozen=True, omit_defaults=True):
    """A route whose retained values a reader wants, and where it wants to continue."""

    address: RouteName
    #: `d` for whole events, `m` for metadata only
    form: Literal["d", "m"]
    #: number of the last event that the reader has
    after: Count = 0
    #: number of an event that the reader has in part, and how many bytes of it
    part_seq: Count = 0
    part_bytes: Count = 0
    #: a schema that the reader needs no description of
    schema_id: bytes = b""


class RetainedQuery(Record, frozen=True):
    """Asks an owner for the newest event of every key of some routes."""

    routes: Page[WantedRoute]


class EventPart(Record, frozen=True):
    """Bytes of a retained event, which is sent as: length of the metadata u32 | metadata | payload."""

    seq: Count
    offset: Count
    #: bytes of the whole event
    size: Count
    data: bytes


class LiveStart(Record, frozen=True):
    """The first number that an owner sent live on a route, and how long before its answer."""

    first_seq: Count
    age_ms: int


class RetainedRoute(Record, frozen=True, omit_defaults=True):
    """The retained events of one route that fit an answer."""

    #: why the reader gets none; empty if it may read the route
    denied: str = ""
    schema_id: bytes = b""
    #: of that schema, unless the query has named it
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""
    parts: list[EventPart] = msgspec.field(default_factory=list[EventPart])
    #: events from this number on are sent live
    next_seq: Count = 1
    #: whether there are further parts
    more: bool = False
    #: None if nothing was sent yet
    began: LiveStart | None = None


class RetainedResponse(Record, frozen=True):
    """One entry for each route of the query, in its order."""

    #: of the owner
    incarnation: bytes
    routes: list[RetainedRoute]


class OffsetsQuery(Record, frozen=True):
    """Asks a reader, after an outage, for the last event that it has of routes of the sender."""

    #: of the sender
    incarnation: bytes
    addresses: Page[RouteName]


class Offsets(Record, frozen=True):
    """The number of the last event of each route that the reader follows, by `FORM ADDRESS`."""

    last_seqs: dict[str, Count]


class FramesQuery(Record, frozen=True):
    """Asks an owner, after an outage, for the frames that the sender has missed."""

    #: of the owner
    incarnation: bytes
    #: the last event that the sender has, by `FORM ADDRESS`
    after: Annotated[dict[RouteName, Count], msgspec.Meta(max_length=PAGE_ROUTES_MAX)]
    #: the `next` of the page before
    first: Count = 0


class FramePage(Record, frozen=True):
    """As many frames as fit into an answer, by `FORM ADDRESS`."""

    frames: dict[str, list[bytes]]
    #: the number of the frame with which the next page begins; 0 after the last one
    next: Count


class ChunkQuery(Record, frozen=True):
    """Asks for a chunk of a payload, or for its index, from a byte on."""

    route: str
    reference: str
    number: Annotated[int, msgspec.Meta(ge=-1, le=2**32)]
    offset: Annotated[int, msgspec.Meta(ge=0, le=2**32)]


class ChunkPart(Record, frozen=True):
    """As many of the bytes as fit into an answer and into the rate limit of the reader's grant."""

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
)
OFFSETS: Final = Call(
    "offsets",
    OffsetsQuery,
    Offsets,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
)
FRAMES: Final = Call(
    "frames", FramesQuery, FramePage, answered_by="node", timeout_s=2.0, repeatable=True, changes_mesh=False
)
PAYLOAD: Final = Call(
    "payload", ChunkQuery, ChunkPart, answered_by="node", timeout_s=5.0, repeatable=True, changes_mesh=False
)
