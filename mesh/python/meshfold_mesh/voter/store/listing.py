"""Lists a voter's records of durable routes, and aggregates the matches of a route with placeholders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from msgspec import structs

from meshfold_core.model.address import Address
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold_mesh.protocol.store import ListedRoute, ListRoutes, RoutePage, RouteState
from meshfold_mesh.rpc.request_work import RequestWork
from meshfold_mesh.voter.store.catalog import RouteRecord, StoreCatalog
from meshfold_mesh.voter.store.usage import RouteUsage
from meshfold_security import Identity

__all__ = ("StoredRoutes",)

#: The routes of a page with their states. Each has a schema of up to 4 KiB.
STATES_MAX: Final = 64
#: The work units for each route that matches a route with placeholders.
MATCH_WORK: Final = 10


def _state(record: RouteRecord, usage: RouteUsage) -> RouteState:
    declared = record.delivery, record.retention, record.listed_schema(), record.secrecy, record.token
    return RouteState(
        *declared,
        usage.events,
        usage.size_bytes,
        usage.expired_seq,
        usage.mark,
        expired_events=usage.expired_events,
        newest=usage.newest,
        generation=usage.generation,
    )


class StoredRoutes:
    """Reads this voter's records, which may be stale unless the voter leads.

    :param usage: returns what the route with an address has in the stream
    """

    def __init__(
        self, catalog: StoreCatalog, usage: Callable[[str], RouteUsage], request_work: RequestWork
    ) -> None:
        self._request_work = request_work
        self._catalog = catalog
        self._usage = usage

    async def charge(self, sender: Identity, address: Address) -> None:
        """Charge a member for a following call of `state`, and wait until its budget covers that."""
        if address.placeholders:
            matches = len(self._catalog.index.matching(address.pattern))
            await self._request_work.throttle(sender, MATCH_WORK * matches)
            # It can match thousands of routes, and a request can name many of them.
            await asyncio.sleep(0)

    def state(self, address: str) -> RouteState | None:
        """Return the state of a route; None if it is not durable.

        With placeholders, it has the sums of all matches.
        """
        parsed = Address.parse(address)
        if not parsed.placeholders:
            return self._state_of_single(address)
        matches = sorted(self._catalog.index.matching(parsed.pattern))
        routes = [(record, self._usage(text)) for text in matches if (record := self._catalog.route(text))]
        if not routes:
            return None
        usages = [usage for _, usage in routes]
        return structs.replace(
            _state(*max(routes, key=lambda match: (match[0].delivery != "latest", match[1].newest.seq))),
            events=sum(usage.events for usage in usages),
            size_bytes=sum(usage.size_bytes for usage in usages),
            expired_seq=max(usage.expired_seq for usage in usages),
            expired_events=sum(usage.expired_events for usage in usages),
        )

    def _state_of_single(self, address: str) -> RouteState | None:
        record = self._catalog.route(address)
        return None if record is None else _state(record, self._usage(address))

    def page(self, query: ListRoutes, readable: Collection[str]) -> RoutePage:
        """Return the next routes that a query asks for.

        :param readable: the patterns of the routes that may be listed
        """
        listed: list[ListedRoute] = []
        index = self._catalog.index
        matches = index.matching(query.pattern) & set[str]().union(*map(index.matching, readable))
        for address in sorted(address for address in matches if address > query.after):
            if len(listed) == (STATES_MAX if query.states else PAGE_ROUTES_MAX):
                return RoutePage(listed, more=True)
            if (record := self._catalog.route(address)) is not None:
                state = self._state_of_single(address) if query.states else None
                listed.append(ListedRoute(address, record.delivery, record.secrecy, state))
        return RoutePage(listed, more=False)
