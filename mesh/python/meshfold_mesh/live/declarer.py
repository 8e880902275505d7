"""Sends the declarations of a node's live routes to the voters, in pages and in the background.

Publishing never waits for it. A declaration that the voters reject is a problem of the node, and is sent
again until they accept it or its bridge is closed.
"""

import asyncio
from itertools import islice
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.live.base import Publisher
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.protocol.declarations import DECLARE_LIVE, DeclareLive, LiveRejections, LookedUpRoute
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("LiveDeclarer",)

#: Seconds until the declarations that were not accepted are sent again. The interval doubles.
RETRY_S_MIN: Final = 1.0
RETRY_S_MAX: Final = 30.0
#: Seconds after which the accepted ones are compared again, because another node may have changed them.
COMPARE_S: Final = 600.0
#: The maximum rejections that the problem of the node spells out.
SHOWN_MAX: Final = 3
#: Seconds for which a closing node waits for the first response, so that a script learns of a rejection.
CLOSE_S: Final = 1.0


class LiveDeclarer:
    """The live routes that one node shares."""

    def __init__(self, scope: Scope, voters: VoterClient, policy_sync: PolicySync) -> None:
        self._scope = scope.child("sending")
        self._voters = voters
        self._policy_sync = policy_sync
        #: by address: all bridges, those that are to be sent, those that the voters have ever accepted, and
        #: the reasons of rejections
        self._bridges: dict[str, Publisher] = {}
        self._due: dict[str, None] = {}
        self._accepted: set[str] = set()
        self._rejected: dict[str, str] = {}
        self._added = asyncio.Event()
        self._is_running = False
        #: clear until the declarations of new bridges were sent once
        self._attempted = asyncio.Event()
        scope.defer(self._wait_for_response)

    async def _wait_for_response(self) -> None:
        if self._due and self._policy_sync.is_online:
            await wait_for_event(self._attempted, CLOSE_S)

    def add(self, bridge: Publisher) -> None:
        """Declare the route of a bridge for as long as that is open. Thread-safe."""
        # The voters already have the declaration of a route that was looked up.
        if not isinstance(bridge.route, LookedUpRoute):
            self._scope.call_soon_threadsafe(lambda: self._add(bridge))

    def discard(self, address: str) -> None:
        """Stop declaring a route as live, because this node now stores it. Thread-safe."""
        self._scope.call_soon_threadsafe(lambda: self._discard(address))

    def _add(self, bridge: Publisher) -> None:
        address = bridge.route.address
        self._bridges[address] = bridge
        self._accepted.discard(address)
        self._due[address] = None
        self._added.set()
        self._attempted.clear()
        if not self._is_running:
            self._is_running = True
            self._scope.spawn("declaring", self._run())

    def _discard(self, address: str) -> None:
        self._bridges.pop(address, None)
        self._due.pop(address, None)
        self._accepted.discard(address)
        if self._rejected.pop(address, None) is not None:
            self._report()

    async def _run(self) -> None:
        now = self._scope.loop.time
        retry_s = RETRY_S_MIN
        compare_at = now() + COMPARE_S
        while self._bridges:
            self._added.clear()
            await self._policy_sync.wait_until_online()
            await self._send_due()
            self._attempted.set()
            is_settled = not self._due and not self._rejected
            if await wait_for_event(self._added, max(0.0, compare_at - now()) if is_settled else retry_s):
                retry_s = RETRY_S_MIN
            else:
                retry_s = RETRY_S_MIN if is_settled else min(2 * retry_s, RETRY_S_MAX)
                self._due.update(dict.fromkeys(self._rejected))
            if now() >= compare_at:
                compare_at = now() + COMPARE_S
                self._due.update(dict.fromkeys(self._bridges))
        self._is_running = False

    def _next_page(self) -> DeclareLive:
        addresses = list(islice(self._due, PAGE_ROUTES_MAX))
        for address in addresses:
            if self._bridges[address].state == "closed":
                self._discard(address)
        due = (address for address in addresses if address in self._due)
        return DeclareLive.of((self._bridges[address].route, address in self._accepted) for address in due)

    async def _send_due(self) -> None:
        while self._due:
            query = self._next_page()
            sent = {route.route: self._bridges[route.route] for route in query.routes}
            try:
                response = await self._voters.ask(DECLARE_LIVE, query) if sent else LiveRejections({}, [])
            except MeshfoldError as error:
                if error.retryable:
                    # Other components report that the voters are unavailable.
                    return
                response = LiveRejections(dict.fromkeys(sent, str(error)), [])
            reasons = response.reasons
            for address, bridge in sent.items():
                if self._bridges.get(address) is not bridge or address in response.postponed:
                    continue
                del self._due[address]
                if address in reasons:
                    self._rejected[address] = reasons[address]
                else:
                    self._rejected.pop(address, None)
                    self._accepted.add(address)
            self._report()

    def _report(self) -> None:
        if not self._rejected:
            self._scope.clear("rejected")
            return
        shown = [
            f"the declaration of {self._bridges[address].route.text} is rejected: {reason}"
            for address, reason in islice(self._rejected.items(), SHOWN_MAX)
        ]
        if more := len(self._rejected) - len(shown):
            shown.append(f"so are those of {more} more live routes")
        self._scope.report("rejected", "; ".join(shown), is_rejection=True)
