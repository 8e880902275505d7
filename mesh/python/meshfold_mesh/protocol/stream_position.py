"""The position of a stream, from which writers learn that their entries are confirmed.

The leading voter announces it in its heartbeats, so a writer usually asks nothing.

Invariant: if a writer knew an epoch before it sent an entry, and a position of that epoch has passed the
entry, then the control log has counted the entry, unless the position lists the writer as rejected.
"""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, UsesStore
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.paging import RouteName
from meshfold_mesh.protocol.store import GenerationQuery, Quota

__all__ = (
    "DURABLE_ENTRY",
    "DURABLE_GENERATION",
    "REJECTED_MAX",
    "EntryQuery",
    "EntryState",
    "Generation",
    "StreamPosition",
)

#: The writers that a position lists. With more, a new epoch begins.
REJECTED_MAX: Final = 16


class StreamPosition(Record, frozen=True, array_like=True):
    """How far the control log has counted one generation of a stream."""

    generation: str
    #: The voters notice the loss of any message up to this one, also after a change of the leader.
    saved_seq: Count = 0
    #: changes whenever the voters may have missed a message that the broker has acknowledged
    epoch: Count = 0
    #: the tag of each writer of which they have rejected entries in this epoch, and the last such entry
    rejected: Annotated[tuple[tuple[bytes, Count], ...], msgspec.Meta(max_length=REJECTED_MAX)] = ()


class Generation(Record, frozen=True):
    """The response to `durable_generation`."""

    position: StreamPosition
    quota: Quota


class EntryQuery(Record, frozen=True):
    """The query `durable_entry`, about an entry of the sender that the broker has acknowledged."""

    route: RouteName
    seq: Count
    #: its SHA-256. If empty, the voters check only that the stream has reached the number
    digest: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    #: whether the sender is blocked until the position passes the entry, so that the voters should save now
    is_urgent: bool = False


class EntryState(Record, frozen=True):
    """The response to `durable_entry`."""

    #: False if the entry is lost or rejected. An entry that has expired counts as stored
    is_stored: bool
    position: StreamPosition


DURABLE_GENERATION: Final = Call(
    "durable_generation",
    GenerationQuery,
    Generation,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(UsesStore("route")),
)
DURABLE_ENTRY: Final = Call(
    "durable_entry",
    EntryQuery,
    EntryState,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(UsesStore("route"), scope="Only the sender's own entries"),
)
