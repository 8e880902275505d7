"""Implements `WorkQueue.fetch`, `ack` and `nack`, for workers that keep no connection to a node.

Each fetch joins the queue as a batch member, which belongs to no node and expires with its lease.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from msgspec import structs

from meshfold_core.errors import DecodeError, SchemaMismatch, WiringError
from meshfold_core.model.event import Event
from meshfold_core.schema import Schema
from meshfold_mesh.consumers.queues.conversion import conversion_error, converted
from meshfold_mesh.consumers.queues.host_client import HostClient
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.protocol.queues import (
    JOBS_MAX,
    QUEUE_LEASE,
    QUEUE_SETTLE,
    REASON_CHARS_MAX,
    LeaseQuery,
    LeaseResponse,
    Outcome,
    SettleQuery,
)
from meshfold_mesh.protocol.receipts import Receipt, group_receipts
from meshfold_native import unpack_events

__all__ = ("FetchedJob", "Fetcher")


LEASE_S_MAX: Final = 12 * 3600
#: The seconds to wait for a host, which cover a takeover.
TIMEOUT_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class FetchedJob[T]:
    """A job from `WorkQueue.fetch`."""

    event: Event[T]
    #: the number of this attempt, starting at 1
    attempt: int
    #: identifies this delivery to `WorkQueue.ack` and `WorkQueue.nack`, on any node
    receipt: str


class Fetcher:
    """Fetches and settles the jobs of one queue."""

    def __init__(self, host: HostClient, settings: QueueSettings) -> None:
        self._host = host
        self._settings = settings

    async def fetch(
        self, group: str | None, count: int, wait_s: float, lease_s: float
    ) -> list[FetchedJob[Any]]:
        """See `WorkQueue.fetch`."""
        if not (1 <= count <= JOBS_MAX and 1 <= lease_s <= LEASE_S_MAX):
            fix = f"fetch 1 to {JOBS_MAX} jobs, with a lease of 1 s to 12 h"
            raise WiringError(f"cannot fetch {count} jobs for {lease_s:g} s", fix=fix, item="limit")
        settings = self._settings
        route = settings.jobs
        schema = route.schema
        member = f"batch:{round(1000 * lease_s)}:{secrets.token_hex(16)}"
        group = group or next(iter(settings.groups), member)
        now = asyncio.get_running_loop().time
        end_s = now() + wait_s
        while True:
            query = LeaseQuery(settings.name, group, member, count, schema.id, route=route.address)
            leased = await self._host.ask(QUEUE_LEASE, query, TIMEOUT_S)
            if leased.schema:
                schema = self._readable(leased.schema)
            elif leased.leases or now() >= end_s:
                return await self._jobs(query, leased, schema.description)

    def _readable(self, description: bytes) -> Schema[Any]:
        route = self._settings.jobs
        if why := conversion_error(description, route):
            fix = "declare the same schema on all nodes of the queue"
            raise SchemaMismatch(
                f"{self._settings.name} has jobs of another schema: {why}", fix=fix, route=route.text
            )
        return Schema.from_description(description)

    async def _jobs(
        self, query: LeaseQuery, leased: LeaseResponse, description: bytes
    ) -> list[FetchedJob[Any]]:
        route = self._settings.jobs
        jobs: list[FetchedJob[Any]] = []
        for event, lease in zip(unpack_events(route, leased.jobs), leased.leases, strict=False):
            receipt = Receipt(query.group, query.member, leased.incarnation, lease.ticket).encode()
            try:
                jobs.append(FetchedJob(converted(event, description, route), lease.attempt, receipt))
            except DecodeError as error:
                await self.settle([receipt], Outcome(0, "dead_letter", reason=error.what[:REASON_CHARS_MAX]))
        return jobs

    async def settle(self, receipts: Iterable[str], outcome: Outcome) -> list[str]:
        """Give all jobs the same outcome, and return the receipts whose leases had already ended."""
        expired: list[str] = []
        for batch, tickets in group_receipts(receipts).items():
            outcomes = [structs.replace(outcome, ticket=ticket) for ticket in tickets]
            # A retry has the same number on every node, and so gets the same response.
            number = int.from_bytes(hashlib.sha256(repr(outcomes).encode()).digest()[:7])
            query = SettleQuery(self._settings.name, *batch, number, outcomes)
            settled = await self._host.ask(QUEUE_SETTLE, query, TIMEOUT_S)
            ended = set(settled.expired)
            expired += (text for ticket, text in tickets.items() if ticket in ended)
        return expired
