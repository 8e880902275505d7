"""`WorkOutputs`: lets a plain read of a work's output get its events, also if the route was declared without a contract.

Work only stores its outputs. So while a live bridge has heard no producer, the voters are asked whether a work writes its route. If one
does, a reader of the store takes the place of the bridge.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import MeshfoldError
from meshfold.mesh.live import Bridge
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.live.factory import BridgeFactory
from meshfold.mesh.live.incoming import IncomingBridge
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.rpc.voter_client import VoterClient

__all__ = ("WorkOutputs",)

#: Seconds before a round of questions. The pause doubles from the first to the second.
ASK_S_MIN: Final = 0.5
ASK_S_MAX: Final = 5.0
#: Routes that one round asks about, and the seconds for each answer.
ROUND_MAX: Final = 16
ANSWER_S: Final = 1.0


class _Unheard(NamedTuple):
    bridge: IncomingBridge
    read_stored: Callable[[], Bridge]


class WorkOutputs:
    """The plain reads of one node that have no producer so far."""

    def __init__(
        self,
        me: ThisNode,
        bridges: Bridges,
        bridge_factory: BridgeFactory,
        policy_sync: PolicySync,
        voters: VoterClient,
        scope: Scope,
    ) -> None:
        self._me = me
        self._bridges = bridges
        self._bridge_factory = bridge_factory
        self._policy_sync = policy_sync
        self._voters = voters
        self._scope = scope
        #: by address, in the order of their turns
        self._unheard: dict[str, _Unheard] = {}
        self._replaced: dict[str, IncomingBridge] = {}
        self._is_asking = False

    def read(self, route: Route[Any], read_stored: Callable[[], Bridge]) -> Bridge:
        """Read a route live, and call the function if it turns out to be an output. The first function for a bridge counts."""
        replaced = self._replaced.get(route.address)
        if replaced is not None and replaced.state != "closed":
            return replaced
        bridge = self._bridge_factory.read(route)
        if isinstance(bridge, IncomingBridge) and not route.placeholders and not self._me.quiet:
            self._scope.call_soon_threadsafe(partial(self._add, _Unheard(bridge, read_stored)))
        return bridge

    def _add(self, unheard: _Unheard) -> None:
        address = unheard.bridge.route.address
        known = self._unheard.get(address)
        if known is None or known.bridge is not unheard.bridge:
            self._unheard[address] = unheard
        if not self._is_asking:
            self._is_asking = True
            self._scope.spawn("looking for outputs of work", self._ask_in_turn())

    async def _ask_in_turn(self) -> None:
        pause_s = ASK_S_MIN
        while self._unheard:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, ASK_S_MAX)
            self._unheard = {
                address: unheard
                for address, unheard in self._unheard.items()
                if unheard.bridge.state == "starting"
            }
            for address in list(self._unheard)[:ROUND_MAX] if self._policy_sync.hears_voters else ():
                is_output = await _is_output(self._voters, address)
                unheard = self._unheard.pop(address)
                if is_output and unheard.bridge.state == "starting":
                    del self._bridges.incoming[address]
                    self._replaced[address] = unheard.bridge
                    unheard.bridge.give_way(unheard.read_stored)
                else:
                    self._unheard[address] = unheard
        self._is_asking = False


async def _is_output(voters: VoterClient, address: str) -> bool:
    from meshfold.mesh.protocol.store import DURABLE_STATE, AskState

    with contextlib.suppress(MeshfoldError):
        state = (await voters.ask_once(DURABLE_STATE, AskState(address), ANSWER_S)).state
        return state is not None and state.by_work
    return False
