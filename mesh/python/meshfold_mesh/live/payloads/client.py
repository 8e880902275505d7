"""Fetches the chunks of lazy payloads from other nodes, for `graph.payloads`."""

import asyncio
import concurrent.futures
import contextlib
import math
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.errors import (
    FrameRejected,
    MeshfoldError,
    PayloadGone,
    TooLarge,
    TransportClosed,
    TransportTimeout,
    WouldBlock,
)
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.failure_policy import mark_unfetched
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, Fetch, index_bytes
from meshfold_core.payloads.declared_size import check_declared_size, declared_size
from meshfold_core.payloads.location import PayloadLocation
from meshfold_core.payloads.reference import Reference
from meshfold_mesh.live.payloads.waits import PayloadWaits
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.consumers import CONSUMER_PRODUCER, FindProducer
from meshfold_mesh.protocol.invocations import TIMEOUT_S_MAX
from meshfold_mesh.protocol.limits import PAYLOAD_WAIT_MS
from meshfold_mesh.protocol.links import SITE_PAYLOAD, SiteChunk
from meshfold_mesh.protocol.live import PAYLOAD, ChunkPart, ChunkQuery
from meshfold_mesh.rpc.link_runner import LinkRunner
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Identity

__all__ = ("PayloadClient",)

#: Seconds between two attempts.
PAUSE_S: Final = 0.25
#: After a producer has let a fetch time out, later fetches ask it only once, and wait this many seconds.
PROBE_S: Final = 2.0
#: Seconds for which it is then not asked for the payloads that it had already published.
SKIP_S: Final = 10.0
#: Maximum number of routes that are remembered as unreachable. A further one replaces the oldest.
UNREACHABLE_MAX: Final = 4096

#: Fetches a chunk from one location within a timeout. It returns None if the chunk is not there.
ChunkFetcher = Callable[[PayloadLocation, ChunkQuery, float], Awaitable[ChunkPart | None]]


class _Outage(NamedTuple):
    """The last time that a producer did not respond, by the event loop's clock and by the wall clock."""

    at_s: float
    at_ms: int


class _Transfer(msgspec.Struct):
    """The fetches of one reader for one payload."""

    location: PayloadLocation
    timeout_s: float
    is_charged: bool
    #: whether the store has sent the last part, and so is tried first
    prefers_store: bool = False


class Members(Protocol):
    """Looks up members from which this node receives no heartbeats."""

    async def find(self, *, id: str) -> Identity | None:
        """Return the online member with this id, or None."""
        ...


class ChunkStore(Protocol):
    """Provides the chunks that producers have stored."""

    async def fetch_chunk(
        self, location: PayloadLocation, query: ChunkQuery, timeout_s: float
    ) -> ChunkPart | None:
        """Return a chunk within the timeout, or None if it is not stored."""
        ...


class PayloadClient:
    """Fetches chunks from the producer of an event, or from the store.

    Implements `RemotePayloads`. Create it in the node's event loop.
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        refusals: Refusals,
        trust: MeshTrust,
        requester: Requester,
        members: Members,
        voters: VoterClient,
        store: ChunkStore,
        link_runner: LinkRunner,
    ) -> None:
        self._link_runner = link_runner
        self._node_name = me.name
        self._refusals = refusals
        self._trust = trust
        self._loop = asyncio.get_running_loop()
        self._requester = requester
        self._members = members
        self._voters = voters
        self._store = store
        self._lock = threading.Lock()
        self._running: dict[concurrent.futures.Future[bytes], None] = {}
        self._closed = False
        #: by producer and address. With this circuit breaker, a backlog does not wait for each payload
        self._outages: BoundedDict[tuple[bytes, str], _Outage] = BoundedDict(UNREACHABLE_MAX)
        self._waits = PayloadWaits(me.budgets.shared(PAYLOAD_WAIT_MS), trust.directory, self._loop.time)
        me.graph.payloads.use_remote(self)

    def check_thread(self) -> None:
        """Check that this thread may block while it waits for another node.

        :raises WiringError: in the node's event loop
        """
        fix = "use `await graph.payloads.aopen(event)`, or read in another thread"
        reject_in_loop("reading the payload of another node", fix, self._loop)

    def source(self, location: PayloadLocation, timeout_s: float, *, is_charged: bool) -> Fetch:
        """Return a function that waits for a chunk of a payload."""
        return partial(self._wait, _Transfer(location, timeout_s, is_charged))

    def is_shreddable(self, route: Route[Any]) -> bool:
        """See `MeshTrust.is_shreddable`."""
        return self._trust.is_shreddable(route)

    def report_invalid(self, location: PayloadLocation, reason: str) -> None:
        """Have `status` name the producer of a payload that is not valid. Thread-safe."""
        with self._lock:
            if not self._closed:
                report = self._refusals.reject_values
                self._loop.call_soon_threadsafe(report, location.producer, location.route.text, reason)

    def _wait(self, transfer: _Transfer, number: int) -> bytes:
        closed = TransportClosed(f"node {self._node_name} was closed", address="", because="closed")
        with self._lock:
            if self._closed:
                raise closed
            work = asyncio.run_coroutine_threadsafe(self._fetch(transfer, number), self._loop)
            self._running[work] = None
        try:
            return work.result()
        except concurrent.futures.CancelledError:
            raise closed from None
        finally:
            work.cancel()
            with self._lock:
                self._running.pop(work, None)

    async def _fetch(self, transfer: _Transfer, number: int) -> bytes:
        location = transfer.location
        self._trust.require(Action.PAYLOAD_OPEN, location.route)
        if not transfer.is_charged:
            return await self._fetch_parts(transfer, number, math.inf)
        party = self._waits.party_of(location)
        since_s = self._loop.time()
        size_bytes = 0
        try:
            data = await self._fetch_parts(transfer, number, since_s + self._waits.allowed_s(party))
            size_bytes = len(data)
            return data
        finally:
            self._waits.charge(party, since_s, size_bytes)

    async def _fetch_parts(self, transfer: _Transfer, number: int, budget_ends_s: float) -> bytes:
        location = transfer.location
        route = location.route
        size_max = index_bytes(declared_size(route)) if number == INDEX else CHUNK_BYTES
        data = bytearray()
        while True:
            query = ChunkQuery(route.address, location.reference, number, len(data))
            part = await self._ask(transfer, query, budget_ends_s)
            data += part.data
            try:
                if number == INDEX and len(data) >= 8:
                    check_declared_size(route, int.from_bytes(data[:8]))
                if not part.data or len(data) > size_max:
                    raise FrameRejected("size", f"a chunk of a payload of {route.text}")
            except (TooLarge, FrameRejected) as error:
                self.report_invalid(location, error.what)
                mark_unfetched(error)
                raise
            if not part.more:
                return bytes(data)

    async def _ask_owner(self, location: PayloadLocation, query: ChunkQuery, timeout_s: float) -> ChunkPart:
        key = location.producer, location.route.address
        if self._is_skipped(location):
            raise TransportTimeout("it was offline a moment ago", subject=query.route, timeout_s=0)
        if key in self._outages:
            timeout_s = min(timeout_s, PROBE_S)
        try:
            part = await self._request(location, query, timeout_s)
        except PayloadGone:
            self._outages.pop(key, None)
            raise
        self._outages.pop(key, None)
        return part

    async def _request(self, location: PayloadLocation, query: ChunkQuery, timeout_s: float) -> ChunkPart:
        if (site := location.route.addr.site) is None:
            return await self.ask_producer(location.producer, query, timeout_s)
        request = SiteChunk(query, location.producer, min(timeout_s, TIMEOUT_S_MAX))
        runner = await self._link_runner.find(site)
        return await self._requester.ask(runner, SITE_PAYLOAD, request, timeout_s + 1)

    async def ask_producer(self, producer: bytes, query: ChunkQuery, timeout_s: float) -> ChunkPart:
        """Send one request to a node of this mesh. It raises the errors of `Requester.ask`."""
        owner = self._trust.directory.lookup(producer) or await self._find(producer, query)
        if owner is None:
            raise TransportTimeout("it is not running", subject=query.route, timeout_s=timeout_s)
        return await self._requester.ask(owner, PAYLOAD, query, timeout_s)

    async def _find(self, producer: bytes, query: ChunkQuery) -> Identity | None:
        """Return the member with this id, or the node that runs the pipeline with it."""
        if Reference.parse(query.reference).is_forwarded:
            with contextlib.suppress(MeshfoldError):
                task = await self._voters.ask(CONSUMER_PRODUCER, FindProducer(producer))
                producer = bytes.fromhex(task.node_id) or producer
        return self._trust.directory.lookup(producer) or await self._members.find(id=producer.hex())

    def _places(self, transfer: _Transfer, *, asks_owner: bool) -> list[ChunkFetcher]:
        """Return where to look for a chunk, in order."""
        location = transfer.location
        places: list[ChunkFetcher] = [self._ask_owner] if asks_owner else []
        # Only payloads with a hash are stored, and only at their own site.
        if Reference.parse(location.reference).root and location.route.addr.site is None:
            places.insert(0 if transfer.prefers_store else len(places), self._store.fetch_chunk)
        return places

    async def _ask(self, transfer: _Transfer, query: ChunkQuery, budget_ends_s: float) -> ChunkPart:
        """Try the producer and the store in turn. The one that responds is tried first for the next part.

        :param budget_ends_s: from this time on, the producer is treated as offline
        """
        loop = self._loop
        location = transfer.location
        timeout_s = transfer.timeout_s
        because = "it is not running"
        # The timeout doubles with each attempt, to allow for slow links.
        ask_s = PAYLOAD.timeout_s
        end = loop.time() + timeout_s
        was_offline = (location.producer, location.route.address) in self._outages
        while loop.time() < end:
            asks_owner = loop.time() < budget_ends_s
            places = self._places(transfer, asks_owner=asks_owner)
            errors: list[MeshfoldError] = []
            for place in places:
                is_owner = place == self._ask_owner
                left_s = (min(end, budget_ends_s) if is_owner else end) - loop.time()
                try:
                    part = await place(location, query, min(ask_s, max(left_s, PAUSE_S)))
                except MeshfoldError as error:
                    if is_owner and not (error.retryable or isinstance(error, PayloadGone)):
                        # The producer chooses this error.
                        mark_unfetched(error)
                        raise
                    errors.append(error)
                    continue
                if part is not None:
                    transfer.prefers_store = not is_owner
                    return part
            if not asks_owner:
                raise self._timeout(
                    transfer, "in time", self._waits.excess_text(self._waits.party_of(location))
                )
            _raise_if_final(errors)
            because = "; ".join(failure.what for failure in errors)
            ask_s = min(2 * ask_s, timeout_s)
            if len(errors) < len(places):
                because += (
                    "; the store does not have it, because it was never stored, has expired or was lost"
                )
            if was_offline:
                break
            await asyncio.sleep(PAUSE_S)
        self._record_outage(location)
        raise self._timeout(
            transfer, "since an earlier timeout" if was_offline else f"for {timeout_s} s", because
        )

    def _timeout(self, transfer: _Transfer, waited: str, because: str) -> TransportTimeout:
        route = transfer.location.route.text
        return TransportTimeout(
            f"the producer of {route} sent no payload {waited}: {because}",
            fix="retry or redrive when the producer is running; `save` resumes where it stopped",
            subject=route,
            timeout_s=transfer.timeout_s,
            because="payload",
        )

    def _is_skipped(self, location: PayloadLocation) -> bool:
        """Return whether not to ask the producer. A payload from after the outage shows that it is back."""
        outage = self._outages.get((location.producer, location.route.address))
        return (
            outage is not None
            and self._loop.time() < outage.at_s + SKIP_S
            and Reference.parse(location.reference).published_ms <= outage.at_ms
        )

    def _record_outage(self, location: PayloadLocation) -> None:
        if self._is_skipped(location):
            return
        outage = _Outage(self._loop.time(), SystemClock.wall_ns() // 1_000_000)
        self._outages[location.producer, location.route.address] = outage

    def close(self) -> None:
        """Fail all running fetches with `TransportClosed`. Idempotent."""
        with self._lock:
            self._closed = True
            for work in self._running:
                work.cancel()


def _raise_if_final(errors: list[MeshfoldError]) -> None:
    """Raise the error of a place, unless another attempt may succeed."""
    refusals = [error for error in errors if not (error.retryable or isinstance(error, PayloadGone))]
    # An owner that is merely busy may still send a chunk that the store denies.
    if refusals and not any(isinstance(error, WouldBlock) for error in errors):
        raise mark_unfetched(refusals[0])
    if not any(error.retryable for error in errors):
        raise errors[0]
