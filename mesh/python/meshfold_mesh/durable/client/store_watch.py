"""Keeps a node informed about the position of a stream, for all of its routes.

The leading voter announces the position in its heartbeats. The node queries the voters only if a generation
or the quotas have changed, or while it hears none of them.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.store import GenerationQuery, Quota
from meshfold_mesh.protocol.stream_position import DURABLE_GENERATION, StreamPosition
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("StoreWatch",)

#: The shortest time between two queries.
QUERY_MS_MIN: Final = 2_000


class StoreWatch:
    """The newest known position of one stream.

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
        self._trust = trust
        self._voters = voters
        self._on_quota = on_quota
        #: A response can be newer than the last announcement, so each announcement is taken only once.
        self.position = self._announced = StreamPosition("")
        #: `GroupRow.generation_version` before the last query
        self._version: int | None = None
        self._asked_ms = -QUERY_MS_MIN
        self._asking = asyncio.Lock()

    def declared(self, generation: str) -> None:
        """Record the generation in the response to a declaration."""
        if generation != self.position.generation:
            self.position = StreamPosition(generation)
            self._version = None
            self._asked_ms = self._clock.mono_ms()

    def _announced_rows(self) -> list[GroupRow]:
        """Return the rows of the voters that this node hears, the most advanced first."""
        directory = self._trust.directory
        heartbeats = (directory.last(voter.tag) for voter in self._trust.voters if directory.alive(voter.tag))
        rows = (row for heartbeat in heartbeats if heartbeat for row in heartbeat.groups)
        return sorted(rows, key=lambda row: (row.term, row.commit), reverse=True)

    async def current(self, address: str) -> StreamPosition:
        """Return the position. It raises the errors of `VoterClient.ask`.

        :param address: a route that this node may read
        """
        async with self._asking:
            rows = self._announced_rows()
            generation = self.position.generation
            own = (position for row in rows for position in row.streams if position.generation == generation)
            if (announced := next(own, self._announced)) != self._announced:
                self.position = self._announced = announced
            version = rows[0].generation_version if rows else None
            now_ms = self._clock.mono_ms()
            if (version is None or version != self._version) and now_ms - self._asked_ms >= QUERY_MS_MIN:
                response = await self._voters.ask(DURABLE_GENERATION, GenerationQuery(address))
                self.position = response.position
                self._version = version
                self._asked_ms = now_ms
                self._on_quota(address, response.quota)
            return self.position
