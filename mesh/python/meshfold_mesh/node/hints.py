"""Logs warnings about mistakes that would otherwise go unnoticed, such as a typo in a route.

A check runs a few seconds after startup and after each new reader. It queries the voters about routes that
have delivered no events. A producer that has simply not started yet is not a mistake, so a warning requires
evidence: a similar route name, or a producer whose route is not read. Each warning is logged once.
"""

import asyncio
import contextlib
import difflib
from itertools import islice
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.live import Bridge
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.discovery import FIND_ROUTE, FindRoute, FoundRoute
from meshfold_mesh.protocol.store import DURABLE_ROUTES, DURABLE_STATE, ListRoutes, RouteStateQuery
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("Hints",)

_log = get_logger("meshfold.mesh")

#: Seconds until a check. The check finishes before the default timeout of `Bridge.ready`.
LOOK_S: Final = 3.0
#: Maximum number of routes of each kind that one check queries.
ASKED_MAX: Final = 8
#: Maximum number of warnings in one run.
WARNINGS_MAX: Final = 256
#: The minimum similarity of two names, from 0 to 1.
LIKENESS_MIN: Final = 0.85


class Hints:
    """Checks the routes of one node, as the module docstring describes."""

    def __init__(
        self, me: ThisNode, trust: MeshTrust, scope: Scope, voters: VoterClient, bridges: Bridges
    ) -> None:
        self._me = me
        self._trust = trust
        self._scope = scope
        self._voters = voters
        self._bridges = bridges
        self._is_due = False
        self._asked: set[str] = set()
        self._warnings: set[str] = set()
        #: The inputs of consumers that the next check queries.
        self._consumed: list[Route[Any]] = []
        scope.defer(self._check_published)

    def look_soon(self) -> None:
        """Schedule a check. Thread-safe."""
        if not self._is_due and not self._me.quiet:
            self._is_due = True
            self._scope.spawn_threadsafe("look", self._look)

    def consuming(self, route: Route[Any]) -> None:
        """Schedule a check of a new consumer's input. Thread-safe."""
        if len(self._consumed) < ASKED_MAX and not self._me.quiet:
            self._consumed.append(route)
        self.look_soon()

    def sharing_durably(self, route: Route[Any]) -> None:
        """Warn if a route gets its first bridge after events were published on it."""
        count = self._me.graph.flow.published(route)
        if count and route.address not in self._bridges.outgoing and not route.local:
            self._warn(
                f"{route.text} is shared after {count} events were published on it, so those are not stored; "
                "share it first, or use node.publish"
            )

    def _warn(self, text: str) -> None:
        if text not in self._warnings and len(self._warnings) < WARNINGS_MAX:
            self._warnings.add(text)
            _log.warning("%s: %s", self._me.name, text)

    def _readers(self) -> list[Bridge]:
        return [reader for reader in self._bridges.readers() if isinstance(reader, Bridge)]

    def _is_only_local(self, route: Route[Any]) -> bool:
        return route.address not in self._bridges.outgoing

    def _is_new(self, route: Route[Any]) -> bool:
        is_plain = route.addr.layer not in ("internal", "ephemeral", "site") and not route.placeholders
        return (
            is_plain and not route.local and route.address not in self._asked and self._is_only_local(route)
        )

    def _check_published(self) -> None:
        # The graph may be closed.
        with contextlib.suppress(MeshfoldError):
            for route in (reader.route for reader in self._readers()):
                if self._is_only_local(route) and not route.local and self._me.graph.flow.published(route):
                    self._warn(
                        f"{route.text} is only read here, so what this node publishes on it reaches"
                        " no other node"
                    )

    async def _look(self) -> None:
        await asyncio.sleep(LOOK_S)
        self._is_due = False
        self._check_published()
        idle = (
            reader
            for reader in self._readers()
            if self._is_new(reader.route)
            and reader.state in ("starting", "ready")
            and not reader.counters["frames"]
        )
        # No hint is possible without the voters, and other components report that they are unavailable.
        with contextlib.suppress(MeshfoldError):
            for reader in list(islice(idle, ASKED_MAX)):
                is_live = reader is self._bridges.incoming.get(reader.route.address)
                reader.hint = await self._explain(reader.route, is_live=is_live) or reader.hint
            while self._consumed:
                if self._is_new(route := self._consumed.pop()):
                    await self._explain(route, is_live=False)
            for route in self._unread()[:ASKED_MAX]:
                if (await self._find(route)).is_shared and not self._bridges.is_read(route.address):
                    self._warn(
                        f"another node shares {route.text}, and an observer or operator on this node is"
                        " waiting for it, but this node does not read it; use node.on,"
                        " node.stream or node.pipe, or call node.bridge.read"
                    )

    def _unread(self) -> list[Route[Any]]:
        """Return the routes that something in the graph waits for, and on which nothing has arrived."""
        read = [reader.route for reader in self._readers()]
        if any(route.placeholders for route in read):
            return []
        addresses = {route.address for route in read}
        waiting = {edge.route: None for edge in self._me.graph.flow.edges() if not edge.counters.offered}
        return [
            route
            for route in waiting
            if route.address not in addresses and self._is_new(route) and route.addr.plane == "read"
            if self._trust.book.probe(self._me.identity.tag, Action.META_READ, route.addr).allowed
        ]

    async def _find(self, route: Route[Any]) -> FoundRoute:
        self._asked.add(route.address)
        return await self._voters.ask_once(FIND_ROUTE, FindRoute(route.address))

    async def _explain(self, route: Route[Any], *, is_live: bool) -> str:
        """Return why a route delivers no events, or an empty string if it has a producer."""
        answer = await self._find(route)
        similar = answer.similar
        if not is_live:
            if (
                await self._voters.ask_once(DURABLE_STATE, RouteStateQuery(route.address, None))
            ).state is not None:
                return ""
            stored = await self._voters.ask_once(DURABLE_ROUTES, ListRoutes())
            similar = [*similar, *(listed.address for listed in stored.routes)]
        if answer.is_shared:
            return ""
        names = [_name(Address.parse(address)) for address in similar]
        nearest = difflib.get_close_matches(_name(route.addr), names, n=1, cutoff=LIKENESS_MIN)
        guess = (
            f"did you mean {nearest[0]}?" if nearest else "start its producer, which must call node.publish"
        )
        hint = f"no node shares {route.text}; {guess}"
        if nearest:
            self._warn(hint)
        return hint


def _name(address: Address) -> str:
    return f"{address.owner}/{address.family}/{address.stream}"
