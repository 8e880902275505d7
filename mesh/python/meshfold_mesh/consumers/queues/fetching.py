"""Implements `WorkQueue.fetch`, `ack` and `nack`, for workers that keep no connection to a node.

Each fetch joins the queue as a batch member, which belongs to no node and expires with its lease. A receipt
names that member and one of its tickets, like a receipt handle of Amazon SQS.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Any, Final, Generic, TypeVar

import msgspec
from msgspec import structs

from meshfold_core.errors import DecodeError, FrameRejected, SchemaMismatch, WiringError
from meshfold_core.model.event import Event
from meshfold_core.record_codec import Codec
from meshfold_core.schema import Schema
from meshfold_mesh.consumers.queues.conversion import conversion_error, converted
from meshfold_mesh.consumers.queues.host_client import HostClient
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.queues import (
    BATCH_MEMBER,
    JOBS_MAX,
    QUEUE_LEASE,
    QUEUE_SETTLE,
    REASON_CHARS_MAX,
    LeaseQuery,
    LeaseResponse,
    Outcome,
    SettleQuery,
)
from meshfold_native import unpack_events

__all__ = ("FetchedJob", "Fetcher", "group_receipts")

T = TypeVar("T")

LEASE_S_MAX: Final = 12 * 3600
#: The seconds to wait for a host, which cover a takeover.
TIMEOUT_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class FetchedJob(Generic[T]):
    """A job from `WorkQueue.fetch`."""

    event: Event[T]
    #: the number of this attempt, starting at 1
    attempt: int
    #: identifies this delivery to `WorkQueue.ack` and `WorkQueue.nack`, on any node
    receipt: str


class _Receipt(msgspec.Struct, array_like=True):
    group: Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
    member: Annotated[str, msgspec.Meta(pattern=BATCH_MEMBER.pattern)]
    incarnation: Annotated[bytes, msgspec.Meta(max_length=8)]
    ticket: Count

    def encode(self) -> str:
        return base64.urlsafe_b64encode(_RECEIPT.encode(self)).decode()

    @classmethod
    def decode(cls, text: str) -> _Receipt:
        try:
            return _RECEIPT.decode_untrusted(base64.urlsafe_b64decode(text))
        except (ValueError, FrameRejected):
            fix = "pass the receipt of a fetched job, unchanged"
            raise WiringError(f"{text!r:.40} is not a receipt", fix=fix, item="receipts") from None


_RECEIPT: Final = Codec("queue.receipt", _Receipt)


def group_receipts(receipts: Iterable[str]) -> dict[tuple[str, str, bytes], dict[int, str]]:
    """Return receipts by batch and ticket. Settling them takes one query and one commit for each batch.

    :raises WiringError: if a receipt is malformed
    """
    batches: dict[tuple[str, str, bytes], dict[int, str]] = {}
    for text in receipts:
        receipt = _Receipt.decode(text)
        batches.setdefault((receipt.group, receipt.member, receipt.incarnation), {})[receipt.ticket] = text
    return batches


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
            receipt = _Receipt(query.group, query.member, leased.incarnation, lease.ticket).encode()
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
