"""Validates the responses to queries. Any member can respond with anything, so none is used unchecked.

Decoding has already validated the structure of a response. A response must also describe its own sender, and
may contain only routes that the sender's grants allow. `Requester.ask` checks every response.
"""

from collections.abc import Collection
from functools import lru_cache
from typing import Final, cast

from msgspec import structs

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.event_search import FoundEvent, FoundEvents
from meshfold_mesh.protocol.lineage import Cause, check_depth
from meshfold_mesh.protocol.local_routes import LocalRoute
from meshfold_mesh.protocol.node_queries import AuditTail, LatestEvent, Previews
from meshfold_mesh.protocol.report import Report
from meshfold_mesh.protocol.route_rows import RouteRow, Rows
from meshfold_mesh.protocol.traces import Trace
from meshfold_security import GrantStore, Identity
from meshfold_security.capacity import MESH_ROUTES_MAX

__all__ = ("check_response",)

#: The size of the cache of parsed routes. A live view receives the same routes in every response.
ADDRESSES_MAX: Final = MESH_ROUTES_MAX
_address = lru_cache(ADDRESSES_MAX)(Address.parse)

_OWNING: Final = (Action.OWN,)
_READING: Final = (Action.META_READ, Action.PAYLOAD_OPEN)
_ANY: Final = (*_OWNING, *_READING, Action.WRITE_REQUEST, Action.DEBUG_READ)
#: The actions that a node needs on a route to report it with each direction.
_NEEDED: Final = {"share": _OWNING, "out": _OWNING, "read": _READING, "in": _READING, "local": _ANY}


def check_response[ResponseT](answer: ResponseT, sender: Identity, book: GrantStore) -> ResponseT:
    """Return a response without the rows of routes for which its sender has no grant.

    :raises FrameRejected: with reason `format` if it is nested too deeply, `member` if it names another node
        as its sender, or `grant` if it is about a route for which its sender has no grant
    """
    return cast("ResponseT", _Checks(sender, book).checked(answer))


class _Checks:
    def __init__(self, sender: Identity, book: GrantStore) -> None:
        self._sender = sender
        self._book = book

    def checked(self, answer: object) -> object:
        sender = self._sender
        match answer:
            case Report():
                self._require_own((answer.name, answer.id) == (sender.name, sender.tag.hex()))
                return structs.replace(answer, rows=Rows())
            case AuditTail():
                self._require_own(answer.node == sender.name)
            case Rows():
                return self._granted_rows(answer)
            case Trace():
                return structs.replace(
                    answer, spans=[span for span in answer.spans if self._has(span.route, _ANY)]
                )
            case FoundEvents():
                return structs.replace(answer, events=list(filter(self._may_show, answer.events)))
            case Cause():
                # Ports and private routes need no grant. `attribute` marks their events as reported.
                check_depth(answer, sender.name)
            case LatestEvent():
                self._require_grant(answer.event.route if answer.event is not None else None)
            case LocalRoute() if answer.address and not self._has(answer.address, _OWNING):
                return LocalRoute()
            case Previews():
                return Previews(
                    {route: row for route, row in answer.routes.items() if self._has(route, _ANY)}
                )
            case _:
                pass
        return answer

    def _granted_rows(self, rows: Rows) -> Rows:
        # The reader is the node that responded, regardless of what a row claims.
        reader = self._sender.name
        return Rows(
            routes=[row for row in rows.routes if row.schema_id in rows.schemas and self._may_describe(row)],
            flow=[
                structs.replace(row, reader=reader)
                for row in rows.flow
                if self._has(row.route, _READING if row.task is None else (*_READING, *_OWNING))
            ],
            queues=[structs.replace(row, reader=reader) for row in rows.queues if self._has(row.route, _ANY)],
            bridges=[row for row in rows.bridges if self._has(row.route, _NEEDED[row.direction])],
            outboxes=[row for row in rows.outboxes if self._has(row.route, _OWNING)],
            next=rows.next,
            schemas=rows.schemas,
        )

    def _may_show(self, row: FoundEvent) -> bool:
        if not self._has(row.route, _ANY):
            return False
        address = _address(row.route)
        return parse_event_id(row.event)[2] in (address.tag, address.home_tag)

    def _may_describe(self, row: RouteRow) -> bool:
        return self._has(row.address, _NEEDED[row.direction]) and _address(row.address).short == row.route

    def _has(self, route: str, needed: Collection[Action]) -> bool:
        """Whether the sender has a grant with one of the actions."""
        try:
            address = _address(route)
        except WiringError:
            return False
        return any(self._book.probe(self._sender.tag, action, address).allowed for action in needed)

    def _require_grant(self, route: str | None) -> None:
        if route is not None and not self._has(route, _ANY):
            raise FrameRejected("grant", f"{self._sender.name} holds no grant for {route[:200]}")

    def _require_own(self, is_own: bool) -> None:
        if not is_own:
            raise FrameRejected("member", f"{self._sender.name} answers as another node")
