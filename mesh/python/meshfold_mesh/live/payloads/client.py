"""Fetches the chunks of lazy payloads from other nodes, for `graph.payloads`."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.errors import (
    FrameRejected,
    MeshfoldError,
    PayloadGone,
    TransportClosed,
    TransportTimeout,
    WouldBlock,
)
from meshfold_core.graph import Graph
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.registry import Action
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, INDEX_BYTES_MAX, Fetch
from meshfold_core.payloads.location import PayloadLocation
from meshfold_core.payloads.reference import Reference
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.consumers import CONSUMER_PRODUCER, FindProducer
from meshfold_mesh.protocol.invocations import TIMEOUT_S_MAX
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
        node_name: str,
        graph: Graph,
        trust: MeshTrust,
        requester: Requester,
        members: Members,
        voters: VoterClient,
        store: ChunkStore,
        link_runner: LinkRunner,
    ) -> None:
        self._link_runner = link_runner
        self._node_name = node_name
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
        graph.payloads.use_remote(self)

    def check_thread(self) -> None:
        """Check that this thread may block while it waits for another node.

        :raises WiringError: in the node's event loop
        """
        fix = "use `await graph.payloads.aopen(event)`, or read in another thread"
        reject_in_loop("reading the payload of another node", fix, self._loop)

    def source(self, location: PayloadLocation, timeout_s: float) -> Fetch:
        """Return a function that waits for a chunk of a payload."""
        return partial(self._wait, location, [], timeout_s)

    def _wait(
        self, location: PayloadLocation, places: list[ChunkFetcher], timeout_s: float, number: int
    ) -> bytes:
        closed = TransportClosed(f"node {self._node_name} was closed", address="", because="closed")
        with self._lock:
            if self._closed:
                raise closed
            work = asyncio.run_coroutine_threadsafe(
                self._fetch(location, places, number, timeout_s), self._loop
            )
            self._running[work] = None
        try:
            return work.result()
        except concurrent.futures.CancelledError:
            raise closed from None
        finally:
            work.cancel()
            with self._lock:
                self._running.pop(work, None)

    async def _fetch(
        self, location: PayloadLocation, places: list[ChunkFetcher], number: int, timeout_s: float
    ) -> bytes:
        self._trust.require(Action.PAYLOAD_OPEN, location.route)
        if not places:
            # Only payloads with a hash are stored, and only at their own site.
            is_file = location.route.addr.site is None and Reference.parse(location.reference).root
            places += (self._ask_owner, self._store.fetch_chunk) if is_file else (self._ask_owner,)
        data = b""
        while True:
            query = ChunkQuery(location.route.address, location.reference, number, len(data))
            part = await self._ask(location, places, query, timeout_s)
            data += part.data
            if not part.data or len(data) > (INDEX_BYTES_MAX if number == INDEX else CHUNK_BYTES):
                raise FrameRejected("size", f"a chunk of a payload of {location.route.text}")
            if not part.more:
                return data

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

    async def _ask(
        self, location: PayloadLocation, places: list[ChunkFetcher], query: ChunkQuery, timeout_s: float
    ) -> ChunkPart:
        """Try each location in turn. The one that responds is tried first for the next chunk."""
        loop = self._loop
        because = "it is not running"
        # The timeout doubles with each attempt, to allow for slow links.
        ask_s = PAYLOAD.timeout_s
        end = loop.time() + timeout_s
        was_offline = (location.producer, location.route.address) in self._outages
        while (left_s := end - loop.time()) > 0:
            errors: list[MeshfoldError] = []
            for place in tuple(places):
                try:
                    part = await place(location, query, min(ask_s, left_s))
                except MeshfoldError as error:
                    if place == self._ask_owner and not (error.retryable or isinstance(error, PayloadGone)):
                        raise
                    errors.append(error)
                    continue
                if part is not None:
                    places.insert(0, places.pop(places.index(place)))
                    return part
            # An owner that is merely busy may still send a chunk that the store denies.
            refusals = [
                failure for failure in errors if not (failure.retryable or isinstance(failure, PayloadGone))
            ]
            if refusals and not any(isinstance(failure, WouldBlock) for failure in errors):
                raise refusals[0]
            if not any(failure.retryable for failure in errors):
                raise errors[0]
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
        waited = "since an earlier timeout" if was_offline else f"for {timeout_s} s"
        raise TransportTimeout(
            f"the producer of {location.route.text} sent no payload {waited}: {because}",
            fix="retry or redrive when the producer is running; `save` resumes where it stopped",
            subject=location.route.text,
            timeout_s=timeout_s,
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
