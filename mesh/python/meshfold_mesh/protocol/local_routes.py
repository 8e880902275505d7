"""Queries about the local routes of a node. Only commands on its machine request their events."""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, Administers, Either, Itself
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.lineage import LocateRoute
from meshfold_mesh.protocol.store import RouteState

__all__ = (
    "LOCAL_BATCHES",
    "LOCAL_LOCATE",
    "LOCAL_SUMMARIES",
    "PAGE_BYTES",
    "LocalBatch",
    "LocalOutbox",
    "LocalPage",
    "LocalRange",
    "LocalRoute",
    "LocalSummaries",
)

#: A response ends with the batch or summary that reaches this size.
PAGE_BYTES: Final = 128 * 1024


class LocalOutbox(Record, frozen=True):
    """An outbox of a local route, with the numbers of its last evicted row and its last row."""

    name: str
    evicted: Count
    written: Count


class LocalRoute(Record, frozen=True):
    """A local route. It has no address if there is none, or the sender may not read its metadata."""

    address: Name = ""
    #: only for a sender that may read its events
    state: RouteState | None = None
    outboxes: list[LocalOutbox] = []


class LocalRange(Record, frozen=True):
    """The rows of an outbox after one number, and up to another."""

    outbox: Annotated[str, msgspec.Meta(max_length=4096)]
    after: Count
    last: Count
    #: whether summaries list their keys
    with_keys: bool = False


class LocalBatch(Record, frozen=True, array_like=True):
    """The decrypted batch of a row."""

    number: Count
    at_ms: Count
    header: bytes
    meta: bytes
    payload: bytes | None
    description: bytes


class LocalPage(Record, frozen=True):
    """The first batches of a range."""

    batches: list[LocalBatch]
    #: the last row that was read, and how many rows could not be decrypted
    last: Count
    damaged: Count = 0


class LocalSummaries(Record, frozen=True):
    """The first encoded summaries of a range."""

    summaries: list[bytes]
    has_more: bool = False


LOCAL_LOCATE: Final = Call(
    "local_locate",
    LocateRoute,
    LocalRoute,
    answered_by="node",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    access=Access(scope="The address needs `META_READ`, and the rest the same as `local_batches`"),
)
LOCAL_BATCHES: Final = Call(
    "local_batches",
    LocalRange,
    LocalPage,
    answered_by="node",
    timeout_s=15.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        Either(Itself(), Administers("read the local routes of another node")),
        scope="Another node also needs `PAYLOAD_OPEN` on the route, for all times",
    ),
)
LOCAL_SUMMARIES: Final = Call(
    "local_summaries",
    LocalRange,
    LocalSummaries,
    answered_by="node",
    timeout_s=15.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        Either(Itself(), Administers("read the local routes of another node")),
        scope="Another node also needs `PAYLOAD_OPEN` on the route, for all times",
    ),
)
