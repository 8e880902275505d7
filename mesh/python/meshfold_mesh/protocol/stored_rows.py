"""The query with which a writer learns which of its rows the stream has, if the broker may have lost any."""

from typing import Annotated, Final

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, OnRoutes
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.paging import RouteName

__all__ = ("DURABLE_ROWS", "RowRange", "StoredRowsQuery", "StoredRowsResponse")


class RowRange(Record, frozen=True, array_like=True):
    """Rows of an outbox. Their numbers can be used again after a crash or a restore, but with later times."""

    first: int
    last: int
    first_ms: int
    last_ms: int

    def contains(self, number: int, at_ms: int) -> bool:
        """Return whether the row with this number and time is one of them."""
        return self.first <= number <= self.last and self.first_ms <= at_ms <= self.last_ms


class StoredRowsQuery(Record, frozen=True):
    """The query `durable_rows`."""

    route: RouteName
    #: `EntryRows.outbox`, big-endian
    outbox: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    #: False if the sender relies only on the rows up to a `StreamPosition`, so that nothing has to be checked
    is_refill: bool = True


class StoredRowsResponse(Record, frozen=True):
    """What one generation of the stream has of an outbox."""

    generation: str
    #: False while the voters are counting the stream again. The ranges are then empty
    is_counted: bool
    #: whether the newest messages were lost, so that new rows would overtake the lost ones
    has_lost_end: bool
    stored: list[RowRange] = []
    #: The rows that are reported as lost until they are stored again. That estimate can include stored ones.
    missing: list[RowRange] = []
    #: the entries of the route before this number have expired
    floor_seq: int = 0

    def has(self, number: int, at_ms: int) -> bool:
        """Return whether a row need not be stored again."""
        is_stored = any(rows.contains(number, at_ms) for rows in self.stored)
        return is_stored and not any(rows.contains(number, at_ms) for rows in self.missing)


DURABLE_ROWS: Final = Call(
    "durable_rows",
    StoredRowsQuery,
    StoredRowsResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    work=500,
    access=Access(OnRoutes(Action.OWN, "route"), scope="Only the sender's own rows"),
)
