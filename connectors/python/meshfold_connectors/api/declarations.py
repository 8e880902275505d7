"""Caches the declarations that the voters keep, so that most requests need no query."""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from http import HTTPStatus
from typing import Any, Final

from meshfold_actors.files.document import schema_from
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, MeshfoldError, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_core.schema.changes import compare
from meshfold_core.schema.codec import one_line
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.declarations import FoundDeclaration
from meshfold_mesh.route_lookup.declarations import look_up, no_declaration

__all__ = ("ALL_NODES_WORK", "VOTER_WORK", "DeclarationCache")

ROUTES_MAX: Final = 4096
#: The seconds after which a declaration is looked up again. That of a live route expires sooner, because
#: nothing else notices that the route has become durable.
MAX_AGE_S: Final = 10.0
LIVE_MAX_AGE_S: Final = 1.0
#: The seconds that a request waits for the new result.
REFRESH_S: Final = 1.0
#: The work units of a query to the voters, and of one to all nodes.
VOTER_WORK: Final = 100
ALL_NODES_WORK: Final = 4000

Charge = Callable[[int], None]


@dataclass
class _Entry:
    lookup: FoundDeclaration
    #: by the clock of the event loop
    at_s: float
    #: whether the last lookup has succeeded. Otherwise no request waits for the next one
    is_confirmed: bool = True
    refresh: asyncio.Task[None] | None = None

    @cached_property
    def route(self) -> Route[Any] | None:
        declared = self.lookup.declared
        return None if declared is None else declared.route(schema_from)


class DeclarationCache:
    """The routes that requests have named. A declaration stays in use while the voters are unreachable.

    :param own: routes that this node declares itself, and that need no lookup
    """

    def __init__(self, node: Node, scope: Scope, own: Iterable[Route[Any]]) -> None:
        self._node = node
        self._scope = scope
        self._problems = node.bridge.graph.problems.part("the HTTP API")
        scope.defer(self._problems.close)
        self.own = {route.address: route for route in own if not route.placeholders}
        self._entries: dict[str, _Entry] = {}

    async def get(self, address: Address, charge: Charge) -> Route[Any]:
        """Return a route with a schema that validates values, and `charge` the work of a lookup.

        :raises ConfigError: if it has no declaration
        :raises WiringError: if this node already uses it with another secrecy, or an incompatible schema
        :raises MeshfoldError: in the same cases as `look_up` and `DeclaredRoute.route`
        """
        if address.text in self.own:
            return self.own[address.text]
        entry = await self._entry(address, charge)
        if (route := entry.route) is None:
            self.forget(address)
            error = no_declaration(address)
            fix = error.fix + (", or create it with PUT" if address.plane == "read" else "")
            raise ConfigError(error.what, fix=fix, item=address.short, http_status=HTTPStatus.NOT_FOUND)
        return route

    async def require_live(self, route: Route[Any], charge: Charge) -> None:
        """Check that no durable consumer would miss an event that is published on a live route.

        :raises WiringError: if one would, or if the route conflicts with its declaration
        """
        if route.address in self.own and route.address not in self._entries:
            # This node serves its own routes even if it has never reached a voter.
            self._put(route.addr, _Entry(FoundDeclaration(None), -MAX_AGE_S))
        lookup = (await self._entry(route.addr, charge)).lookup
        lookup.require_no_waiting_consumer(route.text)
        declared = lookup.declared
        if declared is not None and (declared.storage, declared.secrecy) != ("live", route.secrecy):
            kind = "live" if declared.storage == "live" else "durable"
            raise WiringError(
                f"{declared.declared_by} has declared {route.text} as {kind} with the secrecy"
                f" {declared.secrecy}, but this node has it as live with the secrecy {route.secrecy}",
                fix="declare it in the same way",
                item=route.text,
                because="conflict",
            )

    async def require_unchanged(self, route: Route[Any]) -> None:
        """Check that a stream of a route without a history still gets its events.

        :raises MeshfoldError: if it does not, and in the same cases as `get`
        """
        current = await self.get(route.addr, lambda work: None)
        if (current.has_history, current.latest) != (route.has_history, route.latest):
            raise WiringError(
                f"the storage of {route.text} has changed",
                fix="reconnect",
                item=route.text,
                because="conflict",
            )

    def forget(self, address: Address) -> None:
        """Make the next request look a route up again."""
        self._entries.pop(address.text, None)

    async def _entry(self, address: Address, charge: Charge) -> _Entry:
        if (entry := self._entries.get(address.text)) is None:
            return await self._look_up(address, charge)
        declared = entry.lookup.declared
        is_live = address.plane == "read" and (declared is None or declared.storage == "live")
        age_s = self._scope.loop.time() - entry.at_s
        if entry.refresh is None and age_s >= (LIVE_MAX_AGE_S if is_live else MAX_AGE_S):
            charge(VOTER_WORK)
            entry.refresh = self._scope.isolate("lookup", self._refresh(address, entry))
        if entry.refresh is not None and entry.is_confirmed:
            _, pending = await asyncio.wait([entry.refresh], timeout=REFRESH_S)
            entry.is_confirmed &= not pending
        return self._entries.get(address.text) or await self._look_up(address, charge)

    def _put(self, address: Address, entry: _Entry) -> None:
        self.forget(address)
        self._entries[address.text] = entry
        if len(self._entries) > ROUTES_MAX:
            del self._entries[next(iter(self._entries))]

    async def _refresh(self, address: Address, entry: _Entry) -> None:
        try:
            await self._look_up(address, lambda work: None)
        except MeshfoldError as error:
            entry.at_s = self._scope.loop.time()
            entry.is_confirmed = False
            if not error.retryable:
                self.forget(address)
        finally:
            entry.refresh = None

    async def _look_up(self, address: Address, charge: Charge) -> _Entry:
        charge(VOTER_WORK)
        entry = _Entry(await look_up(self._node, address), self._scope.loop.time())
        known = self._entries.get(address.text)
        if known is not None and known.lookup.declared == entry.lookup.declared:
            entry.route = known.route
        elif address.text not in self.own and entry.route is not None:
            declared = entry.route
            try:
                entry.route = self._as_in_graph(declared)
            except WiringError as error:
                self._problems.report(address.text, error.what, fix=error.fix)
                raise
            if entry.route is declared:
                self._problems.clear(address.text)
        self._put(address, entry)
        return entry

    def _as_in_graph(self, route: Route[Any]) -> Route[Any]:
        """A route without a history passes through the node's graph, which cannot change its schema."""
        if route.addr.plane != "read" or route.has_history:
            return route
        known = next((known for known in self._node.bridge.graph.routes() if known.addr == route.addr), route)
        if known.secrecy != route.secrecy:
            raise WiringError(
                f"{route.text} is declared with the secrecy {route.secrecy}, but this node already uses it"
                f" with {known.secrecy}",
                fix="restart this node",
                item=route.text,
                because="conflict",
            )
        if known.latest != route.latest or known.schema == route.schema:
            return route
        old = known.schema.descriptor()
        new = route.schema.descriptor()
        # This node both writes and reads with the old schema.
        if obstacles := compare(new, old).obstacles or compare(old, new).obstacles:
            raise WiringError(
                f"the schema of {route.text} has changed since this node first used it:"
                f" {one_line(obstacles[0])}",
                fix="restart this node",
                item=route.text,
                because="conflict",
            )
        text = f"it uses an earlier schema of {route.text}, so its clients cannot use new fields"
        self._problems.report(route.address, text, fix="restart this node", severity="warning")
        return known
