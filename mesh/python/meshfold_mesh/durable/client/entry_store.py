"""Stores entries at the broker, within the quotas of this node."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.entry_reader import RETRY_S
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.durable.client.quota_tracker import QuotaTracker
from meshfold_mesh.durable.entry import (
    EntryRows,
    events_in,
    pack,
)
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.site_names import account_of
from meshfold_mesh.protocol.store import (
    DeclareResponse,
)
from meshfold_mesh.protocol.streams import alias_of
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("EntryStore",)

#: The maximum overhead of an entry in the stream, beyond its route's address and its data.
ENTRY_OVERHEAD_BYTES: Final = 384


class EntryStore:
    """Serves all writers of one node."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        connection: BrokerConnection,
        voters: VoterClient,
        jetstream: JetStream,
    ) -> None:
        self._me = me
        self._trust = trust
        self._connection = connection
        self._voters = voters
        self._jetstream = jetstream
        #: by the address of a `latest` route: what all writers of this node have stored in this run
        self.stored_bytes = Counter[str]()
        #: The tracker of this node and, on a link node, one for each site.
        self._quota_trackers: dict[str, QuotaTracker] = {}

    def quota_tracker(self, address: str) -> QuotaTracker:
        """Return the tracker of the quota that a route counts towards."""
        account = account_of(address, self._me.name)
        if account not in self._quota_trackers:
            self._quota_trackers[account] = QuotaTracker(account, self._voters)
        return self._quota_trackers[account]

    def subjects(self, declared: DeclareResponse) -> Subjects:
        """Return the subjects of the stream in which a route was declared."""
        return self._connection.subjects.in_stream(alias_of(declared.generation))

    async def require_room(self, route: Route[Any], sizes: Sequence[int]) -> None:
        """Check that entries of these sizes fit into this node's quota together.

        It raises the errors of `QuotaTracker.require`.
        """
        await self.quota_tracker(route.address).require(
            route.address, sum(_stored_bytes(route, size) for size in sizes)
        )

    async def store(
        self,
        route: Route[Any],
        data: bytes,
        events: int,
        declared: DeclareResponse,
        subject: str = "",
        *,
        rows: EntryRows | None = None,
        is_refill: bool = False,
    ) -> tuple[int, bytes]:
        """Try once to store an entry with the given number of events. Return its number and digest.

        :param rows: the rows of the outbox that this entry contains
        :param is_refill: see `Batch.is_refilled`
        :raises GrantDenied: if this node no longer owns the route
        :raises MeshfoldError: the same as for `JetStream.request` and `QuotaTracker.require`
        """
        self._trust.require(Action.OWN, route)
        size_bytes = _stored_bytes(route, len(data))
        quota_tracker = self.quota_tracker(route.address)
        await quota_tracker.require(route.address, size_bytes)
        subject = subject or self.subjects(declared).entries(route.address)
        seq = 0
        quota_tracker.begin(size_bytes)
        try:
            seq, digest = await self._jetstream.uplink.send(
                len(data),
                partial(
                    self._jetstream.store, subject, data, events, declared, rows=rows, is_refill=is_refill
                ),
            )
        finally:
            quota_tracker.end(route.address, size_bytes, declared.generation, seq)
        if route.latest:
            self.stored_bytes[route.address] += len(data)
        return seq, digest

    async def store_with_retries(
        self, route: Route[Any], frames: Sequence[bytes], declared: DeclareResponse, subject: str = ""
    ) -> tuple[int, bytes]:
        """Retry until the broker accepts or rejects the frames as one entry.

        See `store` for the result and errors.
        """
        while True:
            try:
                return await self.store(route, pack(frames), events_in(frames), declared, subject)
            except MeshfoldError as error:
                if not error.retryable or error.fields.get("because") in ("full", "closed"):
                    raise
                await asyncio.sleep(RETRY_S)


def _stored_bytes(route: Route[Any], size_bytes: int) -> int:
    return ENTRY_OVERHEAD_BYTES + len(route.address) + size_bytes
