"""Asks the voters whether a source on another node already publishes the keys of some readings.

A source never depends on the voters. Without a response it publishes a key, and asks again later.
"""

import asyncio
import math
from collections.abc import Iterable
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.connectors import Reading
from meshfold_mesh.connectors.options import SourceOptions
from meshfold_mesh.connectors.source_origins import is_valid_key
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.source_keys import CLAIMED_KEYS_MAX, SOURCE_CLAIM, ClaimKeys, key_digest
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("ClaimedKeys",)

#: Seconds that readings wait for the voters.
WAIT_S: Final = 2.0
#: Seconds until it asks again after a failure, and for a key that another node has.
RETRY_S: Final = 30.0


class ClaimedKeys:
    """The keys of one source."""

    def __init__(
        self, me: ThisNode, voters: VoterClient, policy_sync: PolicySync, options: SourceOptions
    ) -> None:
        self._me = me
        self._voters = voters
        self._policy_sync = policy_sync
        self._options = options
        self._own: set[str] = set()
        #: by key: the node that has it
        self.taken: dict[str, str] = {}
        #: when it may ask for any key, and for one that is taken, by the clock of the event loop
        self._ask_s = -math.inf
        self._retry_s = -math.inf

    async def claim(self, readings: Iterable[Reading]) -> None:
        """Update `taken` for the keys of readings."""
        now_s = asyncio.get_running_loop().time()
        room = CLAIMED_KEYS_MAX - len(self._own) - len(self.taken)
        if (
            self._options.route.local
            or self._me.format_level < SOURCE_CLAIM.request_since
            or now_s < self._ask_s
            or not ((room or self.taken) and self._policy_sync.hears_voters)
        ):
            return
        own = self._own
        keys = dict.fromkeys(
            key
            for reading in readings
            if isinstance(key := reading.key, str) and key not in own and reading.quality != "refused"
        )
        asked = [key for key in keys if key not in self.taken and is_valid_key(key)][:room]
        if now_s >= self._retry_s and not self.taken.keys().isdisjoint(keys):
            self._retry_s = now_s + RETRY_S
            asked += self.taken.keys() & keys
        if asked:
            try:
                async with asyncio.timeout(WAIT_S):
                    await self._ask({key_digest(key): key for key in asked})
            except MeshfoldError, TimeoutError:
                self._ask_s = now_s + RETRY_S

    async def _ask(self, keys: dict[bytes, str]) -> None:
        options = self._options
        query = ClaimKeys(
            options.route.address, options.name, options.failover, self._me.graph.incarnation, sorted(keys)
        )
        response = await self._voters.ask(SOURCE_CLAIM, query)
        nodes = {digest: node for node, digests in response.by_node.items() for digest in digests}
        for digest, key in keys.items():
            if digest in nodes:
                self.taken[key] = nodes[digest]
            else:
                self.taken.pop(key, None)
                self._own.add(key)
