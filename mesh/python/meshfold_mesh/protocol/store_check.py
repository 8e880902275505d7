"""The query with which a link has the voters check the streams, and learns what its mirrors still have."""

from typing import Annotated, Final

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, Administers, Either, OnRoutes, RunsLinks
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.paging import RouteName
from meshfold_mesh.protocol.store import Retention

__all__ = (
    "CHECKED_MAX",
    "DURABLE_CHECK",
    "MIRRORS_CHECKED_MAX",
    "CheckResponse",
    "CheckStream",
    "CheckedStream",
    "ExpectedEntry",
    "MirrorState",
)

#: The maximum entries that one stream check looks for.
CHECKED_MAX: Final = 1024
#: The maximum mirrors without such an entry whose states it returns.
MIRRORS_CHECKED_MAX: Final = 128


class ExpectedEntry(Record, frozen=True):
    """An entry that should be in the stream."""

    route: str
    seq: Count
    digest: bytes


class CheckStream(Record, frozen=True):
    """The query `durable_check`, sent by a link: check the streams now, and look for these entries."""

    entries: Annotated[list[ExpectedEntry], msgspec.Meta(max_length=CHECKED_MAX)]
    #: the addresses of further mirrors whose states the sender needs
    mirrors: Annotated[list[RouteName], msgspec.Meta(max_length=MIRRORS_CHECKED_MAX)] = []


class MirrorState(Record, frozen=True):
    """What the store still has of a mirror."""

    #: None if the mirror has no declaration
    retention: Retention | None
    #: the entries before this number have expired
    floor_seq: Count
    #: those before this number were purged
    purged_seq: Count


class CheckedStream(Record, frozen=True):
    """How far a stream is counted."""

    #: the current leader detects the loss of entries up to the first number, and any later leader up to the
    #: second
    counted_seq: int
    saved_seq: int


class CheckResponse(Record, frozen=True):
    """The result of a `CheckStream` query."""

    #: by their current generations
    streams: dict[str, CheckedStream]
    #: the routes that are missing one of the entries
    lost: list[str]
    #: by address: the `mirrors` and the routes of the `entries`, if the sender may store them
    mirrors: dict[str, MirrorState] = {}


DURABLE_CHECK: Final = Call(
    "durable_check",
    CheckStream,
    CheckResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        Either(RunsLinks(), Administers("check the store")),
        OnRoutes(Action.OWN, "entries.route"),
        scope="Only mirrors on which the sender holds `OWN`",
    ),
)
