"""The calls with which an administrator removes a durable route, and its writers learn of that."""

from typing import Final

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, Administers, Derived, OnRoutes
from meshfold_mesh.protocol.call import Call, ChangeRequest, Record

__all__ = (
    "DURABLE_PURGE",
    "DURABLE_TOMBSTONE",
    "PurgeRequest",
    "PurgeResponse",
    "Tombstone",
    "TombstoneQuery",
    "TombstoneResponse",
)


class PurgeRequest(ChangeRequest, frozen=True):
    """The query `durable_purge`: remove all data of a route, and free its space."""

    route: str
    #: only accept the loss of its `lost_events`. The route may then have placeholders, or be empty for all
    lost: bool = False


class PurgeResponse(Record, frozen=True):
    """What the route held in the stream when it was last counted, or the lost events."""

    route: str
    events: int
    size_bytes: int


class Tombstone(Record, frozen=True):
    """What a purge has removed of one writer.

    The absence of a declaration does not show a purge: voters that were restored from a backup lack it, too.
    """

    #: the writer's ticket, which identifies the purged declaration
    ticket: bytes
    #: the entries before this number in this generation were removed
    generation: str
    end_seq: int
    #: The number and the time of the last stored row. A writer that has crashed may not know them.
    last_row: int
    last_row_ms: int
    purged_ms: int

    def end_seq_in(self, generation: str) -> int:
        """Return `end_seq`, or 0 if the purge happened in another generation."""
        return self.end_seq if generation == self.generation else 0


class TombstoneQuery(Record, frozen=True):
    """The query `durable_tombstone`, about a route that the sender owns."""

    route: str


class TombstoneResponse(Record, frozen=True):
    """The tombstone of the last purge while the sender was a writer of the route."""

    tombstone: Tombstone | None
    #: whether the route is declared as durable now
    is_declared: bool


def _purged_patterns(request: PurgeRequest) -> list[str]:
    if request.lost:
        return [Address.parse(request.route).pattern if request.route else ">"]
    return [Address.parse(request.route).text]


DURABLE_TOMBSTONE: Final = Call(
    "durable_tombstone",
    TombstoneQuery,
    TombstoneResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(OnRoutes(Action.OWN, "route"), scope="Only the sender's own rows"),
)
DURABLE_PURGE: Final = Call(
    "durable_purge",
    PurgeRequest,
    PurgeResponse,
    answered_by="leader",
    timeout_s=15.0,
    repeatable=False,
    changes_mesh=True,
    access=Access(
        Administers(
            "purge a durable route or accept a loss",
            Derived("`route`, or all routes if that is empty", _purged_patterns),
        )
    ),
)
