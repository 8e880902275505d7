"""Reports a problem if one node declares a route as live and another declares it as durable.

The node queries the voters for each route that it starts to read, or to share as a live route. It repeats the
query only while the route has no producer or has this problem. Whichever side starts later therefore detects
the mismatch, and a mesh without a mismatch has no ongoing cost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, Literal

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.discovery import FIND_ROUTE, FindRoute
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("DurabilityCheck",)

#: Seconds between two rounds of queries. The interval doubles, and a new route resets it.
PAUSE_S_MIN: Final = 2.0
PAUSE_S_MAX: Final = 30.0
#: Maximum number of routes that are queried in one round.
ROUND_MAX: Final = 16

_Use = Literal["reads", "publishes"]


@dataclass(slots=True)
class _Pending:
    route: Route[Any]
    is_closed: Callable[[], bool]
    #: Whether the last round found a producer but no stored events. A new durable producer briefly looks the
    #: same.
    seemed_live: bool = False


class DurabilityCheck:
    """Checks the routes of one node, as the module docstring describes."""

    def __init__(self, scope: Scope, voters: VoterClient) -> None:
        self._scope = scope
        self._voters = voters
        #: Keyed by use, address and whether the route is declared as durable, in round-robin order.
        self._pending: dict[tuple[_Use, str, bool], _Pending] = {}
        self._added = asyncio.Event()
        self._is_running = False

    def add(self, use: _Use, route: Route[Any], is_closed: Callable[[], bool]) -> None:
        """Check a route until the result is final or its user is closed. Thread-safe."""
        address = route.addr
        if address.plane == "read" and address.layer not in ("internal", "ephemeral", "site"):
            self._scope.call_soon_threadsafe(partial(self._add, use, route, is_closed))

    def _add(self, use: _Use, route: Route[Any], is_closed: Callable[[], bool]) -> None:
        key = use, route.address, route.is_durable
        self._pending.setdefault(key, _Pending(route, is_closed)).is_closed = is_closed
        self._added.set()
        if not self._is_running:
            self._is_running = True
            self._scope.spawn("querying the voters", self._run())

    async def _run(self) -> None:
        pause_s = PAUSE_S_MIN
        while self._pending:
            is_new = await wait_for_event(self._added, pause_s - PAUSE_S_MIN)
            await asyncio.sleep(PAUSE_S_MIN)
            self._added.clear()
            pause_s = PAUSE_S_MIN if is_new else min(2 * pause_s, PAUSE_S_MAX)
            for key, pending in list(islice(self._pending.items(), ROUND_MAX)):
                try:
                    is_final = await self._check(key[0], pending)
                except MeshfoldError:
                    # Other components report missing voters and grants.
                    is_final = False
                del self._pending[key]
                if not is_final:
                    self._pending[key] = pending
        self._is_running = False

    async def _check(self, use: _Use, pending: _Pending) -> bool:
        """Report or clear the problem of a route. Return whether the result is final."""
        route = pending.route
        subject = f"{use} {route.text} {'durable' if route.is_durable else 'live'}"
        if pending.is_closed():
            self._scope.clear(subject)
            return True
        state = (await self._voters.ask_once(DURABLE_STATE, RouteStateQuery(route.address))).state
        seemed_live = pending.seemed_live
        pending.seemed_live = state is None and (
            use == "publishes"
            or (await self._voters.ask_once(FIND_ROUTE, FindRoute(route.address))).is_shared
        )
        is_live = pending.seemed_live and (seemed_live or use == "publishes")
        if state is not None and not route.is_durable:
            option = "latest=True" if state.delivery == "latest" else "retention="
            purge = ", or run `meshfold route purge` if it should be live" if use == "publishes" else ""
            what = f"{route.text} is durable, but this node {use} it as a live route, which loses events"
            self._scope.report(subject, f"{what}: declare it with {option}{purge}")
            return False
        if is_live and route.is_durable:
            what = f"{route.text} is read as a durable route, but its producer does not store it"
            self._scope.report(subject, f"{what}: declare it with retention= in both programs")
            return False
        self._scope.clear(subject)
        return state is not None or is_live
