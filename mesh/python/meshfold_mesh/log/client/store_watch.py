"""Keeps a node informed about the stream, with one query for all of its routes.

The heartbeats of the voters carry a version of the store. The node repeats its query only when that has
changed, or if it hears no voter. New attestations count as a change only while it waits for one. At the low
reporting rate, nothing does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.store import DURABLE_GENERATION, Generation, GenerationQuery, Quota
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("StoreWatch",)

#: The range of the time between two queries.
QUERY_MS_MIN: Final = 2_000
QUERY_MS_MAX: Final = 600_000


class StoreWatch:
    """The last response of the voters to `durable_generation`.

    :param on_quota: called with the address of a route, and the quota that applies to it
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        voters: VoterClient,
        on_quota: Callable[[str, Quota], None],
    ) -> None:
        self._clock = me.clock
        self._reporting = me.reporting
        self._trust = trust
        self._voters = voters
        self._on_quota = on_quota
        self._known = Generation("")
        self._announced: list[GroupRow] = []
        self._asked_ms = -QUERY_MS_MAX
        self._asking = asyncio.Lock()

    def declared(self, generation: str) -> None:
        """Record the generation in the response to a declaration."""
        if generation != self._known.generation:
            self._known = Generation(generation)
            self._announced = []
            self._asked_ms = self._clock.mono_ms()

    def _announced_rows(self) -> list[GroupRow]:
        directory = self._trust.directory
        heartbeats = (directory.last(voter.tag) for voter in self._trust.voters if directory.alive(voter.tag))
        return [row for heartbeat in heartbeats if heartbeat for row in heartbeat.groups]

    async def current(self, address: str, *, awaits_attestation: bool = False) -> Generation:
        """Return the state of the stream. It raises the errors of `VoterClient.ask`.

        :param address: a route that this node may read
        :param awaits_attestation: whether `attested_seq` has to be current, too
        """
        async with self._asking:
            now_ms = self._clock.mono_ms()
            rows = self._announced_rows()
            version = attrgetter("store_version" if awaits_attestation else "generation_version")
            is_same = list(map(version, rows)) == list(map(version, self._announced))
            is_current = self._announced and rows and (is_same or self._reporting.is_low)
            if now_ms - self._asked_ms >= (QUERY_MS_MAX if is_current else QUERY_MS_MIN):
                self._known = await self._voters.ask(DURABLE_GENERATION, GenerationQuery(address))
                self._announced = rows
                self._asked_ms = now_ms
                if self._known.quota is not None:
                    self._on_quota(address, self._known.quota)
            return self._known
