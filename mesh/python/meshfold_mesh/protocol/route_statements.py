"""Route statements: what only the voters know about a route, for its readers at other sites.

The leader stores a statement as an entry of the route, so it crosses each link in order. Each statement is
complete, so a site needs only the newest one.
"""

import hashlib
from typing import Annotated, Final

import msgspec

from meshfold_core.model.registry import Action
from meshfold_core.record_codec import Codec, EarlierShape
from meshfold_mesh.protocol.access import Access, OnRoutes, RunsLinks
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Record
from meshfold_mesh.protocol.store import EXPIRED_WRITERS_MAX
from meshfold_mesh.protocol.supersessions import STATE_ID_BYTES, Supersession

__all__ = (
    "PRODUCERS_MAX",
    "ROUTE_STATEMENT",
    "SITE_STATEMENT",
    "WRITERS_MAX",
    "LastEvents",
    "RecordStatement",
    "RouteStatement",
    "StatementResponse",
    "statement_group",
)

#: The items of `RouteStatement.writers`, and the producers of each.
WRITERS_MAX: Final = 2 * EXPIRED_WRITERS_MAX
PRODUCERS_MAX: Final = 16

_Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
_State = Annotated[bytes, msgspec.Meta(min_length=8 + STATE_ID_BYTES, max_length=8 + STATE_ID_BYTES)]


class LastEvents(Record, frozen=True, array_like=True):
    """Events of a writer that no later frame accounts for: it is silent, or the store has lost them."""

    writer: _Tag
    producers: Annotated[list[_Tag], msgspec.Meta(max_length=PRODUCERS_MAX)]
    #: when the last of them was stored
    until_ns: Count
    #: if the store has lost them: when they begin
    lost_since_ns: Count | None = None
    #: whether the writer has used `node.bridge.append`, whose events may have no origin
    is_appender: bool = False
    #: whether the writer may still store lost events again
    is_refillable: bool = False
    #: see `ExpiredWriter`
    offline_max_ns: Count | None = None


class _RouteStatementV3(Record, frozen=True, array_like=True):
    """The fields that `RouteStatement` has had since level 3."""

    #: by producer + state id
    supersessions: dict[_State, Supersession] = {}
    writers: Annotated[list[LastEvents], msgspec.Meta(max_length=WRITERS_MAX)] = []


class RouteStatement(_RouteStatementV3, frozen=True):
    """The content of the entry."""

    #: unused
    is_recomputing: bool = False


ROUTE_STATEMENT: Final = Codec(
    "log.route_statement", RouteStatement, since=4, earlier=[EarlierShape(3, _RouteStatementV3)]
)


def statement_group(frame: bytes) -> bytes:
    """Return the group by which a voucher names the one statement that it is for.

    Otherwise a removed voter could sign new statements under a voucher from before its removal.
    """
    return hashlib.sha256(frame).digest()


class RecordStatement(ChangeRequest, frozen=True):
    """The query `site_statement`, with which a link hands a statement of another site to its own voters."""

    mirror: str
    voucher: bytes
    frame: bytes
    #: unused
    is_ahead: bool = False


class StatementResponse(Record, frozen=True):
    """The reason why a statement is invalid, or an empty string if it is recorded."""

    refused: str = ""


SITE_STATEMENT: Final = Call(
    "site_statement",
    RecordStatement,
    StatementResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(
        RunsLinks(),
        OnRoutes(Action.OWN, "mirror"),
        scope="A voter of that site must have signed the statement",
    ),
)
