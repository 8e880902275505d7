"""The call with which the node that runs the links learns which routes have new entries."""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, Carries
from meshfold_mesh.protocol.call import Call, Count, Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.streams import STREAMS_MAX

__all__ = ("CHANGES_MAX", "DURABLE_CHANGES", "ChangesQuery", "StoreChanges")

#: The routes in one response.
CHANGES_MAX: Final = 512
PATTERNS_MAX: Final = 4096


class ChangesQuery(Record, frozen=True):
    """The query `durable_changes`."""

    #: those of the routes that the sender carries
    patterns: Annotated[tuple[Name, ...], msgspec.Meta(max_length=PATTERNS_MAX)]
    #: as in the previous response
    term: Count = 0
    changes: Annotated[dict[Name, Count], msgspec.Meta(max_length=STREAMS_MAX)] = {}


class StoreChanges(Record, frozen=True):
    """The matching routes that have had an entry since its previous query."""

    #: If the leader's term or the generation of a stream has changed, all routes are listed again.
    term: Count
    #: by the generation of each stream: the number of the last change that is listed
    changes: dict[Name, Count]
    #: by address: the newest entry
    newest: dict[Name, StreamOffset]
    #: no other route has had an entry up to here, in the order of `HomePosition`.
    #: None if further routes are left for the next query
    counted: StreamOffset | None


DURABLE_CHANGES: Final = Call(
    "durable_changes",
    ChangesQuery,
    StoreChanges,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Carries("patterns")),
)
