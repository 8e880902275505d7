"""Reports a problem if a node reads a durable route as a live one, or a live route as a durable one.

The node looks up the declaration of each route that it starts to read. It repeats the query only while the
route has no declaration or has this problem, so a mesh without a mismatch has no ongoing cost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.declarations import DECLARATION_FIND, FindDeclaration
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("DurabilityCheck",)

#: Seconds between two rounds of queries. The interval doubles, and a new route resets it.
PAUSE_S_MIN: Final = 2.0
PAUSE_S_MAX: Final = 30.0
#: Maximum number of routes that are queried in one round.
ROUND_MAX: Final = 16


@dataclass(slots=True)
class _Pending:
    route: Route[Any]
    is_closed: Callable[[], bool]


class DurabilityCheck:
    """Checks the routes of one node, as the module docstring describes."""

    def __init__(self, scope: Scope, voters: VoterClient) -> None:
        self._scope = scope
        self._voters = voters
        #: Keyed by address and whether the route is declared as durable, in round-robin order.
        self._pending: dict[tuple[str, bool], _Pending] = {}
        self._added = asyncio.Event()
        self._is_running = False

    def add(self, route: Route[Any], is_closed: Callable[[], bool]) -> None:
        """Check a route until the result is final or its user is closed. Thread-safe."""
        address = route.addr
        is_declared = address.layer not in ("internal", "ephemeral", "site") and not route.local
        if address.plane == "read" and is_declared:
            self._scope.call_soon_threadsafe(partial(self._add, route, is_closed))

    def _add(self, route: Route[Any], is_closed: Callable[[], bool]) -> None:
        key = route.address, route.is_durable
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
                    is_final = await self._check(pending)
                except MeshfoldError:
                    # Other components report missing voters and grants.
                    is_final = False
                del self._pending[key]
                if not is_final:
                    self._pending[key] = pending
        self._is_running = False

    async def _check(self, pending: _Pending) -> bool:
        """Report or clear the problem of a route. Return whether the result is final."""
        route = pending.route
        subject = f"{route.text} {'durable' if route.is_durable else 'live'}"
        if pending.is_closed():
            self._scope.clear(subject)
            return True
        declared = (await self._voters.ask_once(DECLARATION_FIND, FindDeclaration(route.address))).declared
        if declared is None or (declared.storage != "live") == route.is_durable:
            self._scope.clear(subject)
            return declared is not None
        if route.is_durable:
            what = f"{route.text} is read as a durable route, but {declared.declared_by} declares it as live"
            self._scope.report(subject, f"{what}: declare it with retention= in both programs")
        else:
            option = "latest=True" if declared.storage == "latest" else "retention="
            what = f"{route.text} is durable, but this node reads it as a live route, which loses events"
            self._scope.report(subject, f"{what}: declare it with {option}")
        return False
