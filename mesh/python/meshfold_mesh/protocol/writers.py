"""The query with which a reader learns who a writer is, and which of its entries it was allowed to store."""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, UsesStore
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.paging import RouteName
from meshfold_mesh.protocol.store import StreamOffset, Writer

__all__ = ("DURABLE_WRITER", "WriterQuery", "WriterResponse")


class WriterQuery(Record, frozen=True):
    """The query `durable_writer`."""

    route: RouteName
    writer: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    #: the entry that the sender has to verify; None if it needs only the identity
    entry: StreamOffset | None = None


class WriterResponse(Record, frozen=True):
    """What the voters have recorded of a writer."""

    #: None if it has never declared the route
    writer: Writer | None = None
    #: its identity, if it has stored entries as a voter
    voter: bytes = b""
    #: It was allowed to store all entries up to `counted` that none of these covers.
    cut_offs: list[CutOff] = []
    counted: StreamOffset = StreamOffset()
    #: whether the stream has reached the entry of the query, and the voters have not
    is_pending: bool = False


DURABLE_WRITER: Final = Call(
    "durable_writer",
    WriterQuery,
    WriterResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    is_binary=True,
    access=Access(UsesStore("route")),
)
