"""Detects whether the broker has lost entries that a writer without an outbox stored before an outage.

The voters detect only the loss of entries that the control log has counted. If they fail together with the
server, they lose track of the rest.
"""

from collections import deque
from typing import Any, Final, NamedTuple

from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.protocol.stream_position import DURABLE_ENTRY, EntryQuery
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("LastEntries",)

#: Maximum number of unchecked outages per route. Beyond that, the oldest is evicted.
OUTAGES_MAX: Final = 16


class _Entry(NamedTuple):
    #: `JetStream.outages` when the broker acknowledged it
    outages: int
    seq: int
    digest: bytes


class LastEntries:
    """For each route, the last entry that this node has stored between any two outages."""

    def __init__(self, jetstream: JetStream, voters: VoterClient) -> None:
        self._jetstream = jetstream
        self._voters = voters
        self._entries: dict[str, deque[_Entry]] = {}

    def add(self, route: Route[Any], seq: int, digest: bytes) -> None:
        """Record that the broker has just acknowledged an entry."""
        entries = self._entries.setdefault(route.address, deque(maxlen=OUTAGES_MAX))
        if entries and entries[-1].outages == self._jetstream.outages:
            entries.pop()
        entries.append(_Entry(self._jetstream.outages, seq, digest))

    async def were_lost(self, route: Route[Any]) -> bool:
        """Return True, once, if entries of a route were lost in an outage.

        If there was no outage, no request is sent. It raises the errors of `VoterClient.ask`.
        """
        entries = self._entries.get(route.address)
        while entries and (entry := entries[0]).outages != self._jetstream.outages:
            state = await self._voters.ask(DURABLE_ENTRY, EntryQuery(route.address, entry.seq, entry.digest))
            if entries[0] is entry:
                entries.popleft()
            if not state.is_stored:
                return True
        return False
