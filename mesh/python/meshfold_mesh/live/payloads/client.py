"""Fetches the chunks of lazy payloads from other nodes, for `graph.payloads`."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol

from meshfold_core.errors import (
    FrameRejected,
    MeshfoldError,
    PayloadGone,
    TransportClosed,
    TransportTimeout,
    WiringError,
    WouldBlock,
)
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Action
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, INDEX_BYTES_MAX, Fetch
from meshfold_core.payloads.reference import Reference
from meshfold_mesh.base.reply import is_running_loop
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

#: Fetches a chunk from one location within a timeout. It returns None if the chunk is not there.
ChunkFetcher = Callable[[Event[Any], ChunkQuery, float], Awaitable[ChunkPart | None]]


class Members(Protocol):
    """Looks up members from which this node receives no heartbeats."""

    async def find(self, *, id: str) -> Identity | None:
        """Return the online member with this id, or None."""
        ...


class ChunkStore(Protocol):
    """Provides the chunks that producers have stored."""

    async def fetch_chunk(self, event: Event[Any], query: ChunkQuery, timeout_s: float) -> ChunkPart | None:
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
        self._graph = graph
        self._trust = trust
        self._loop = asyncio.get_running_loop()
        self._requester = requester
        self._members = members
        self._voters = voters
        self._store = store
        self._lock = threading.Lock()
        self._running: dict[concurrent.futures.Future[bytes], None] = {}
        self._closed = False
        graph.payloads.use_remote(self)

    def check_thread(self) -> None:
        """Check that this thread may block while it waits for another node.

        :raises WiringError: in the node's event loop
        """
        if is_running_loop(self._loop):
            raise WiringError(
                "reading the payload of another node would block this node's event loop",
                fix="use `await graph.payloads.aopen(event)`, or read in another thread",
                item="payload",
            )

    def source(self, event: Event[Any], timeout_s: float) -> Fetch:
        """Return a function that waits for a chunk of the event's payload."""
        return partial(self._wait, event, [], timeout_s)

    def _wait(self, event: Event[Any], places: list[ChunkFetcher], timeout_s: float, number: int) -> bytes:
        closed = TransportClosed(f"node {self._node_name} was closed", address="", because="closed")
        with self._lock:
            if self._closed:
                raise closed
            work = asyncio.run_coroutine_threadsafe(self._fetch(event, places, number, timeout_s), self._loop)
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
        self, event: Event[Any], places: list[ChunkFetcher], number: int, timeout_s: float
    ) -> bytes:
        self._trust.require(Action.PAYLOAD_OPEN, event.route)
        if not places:
            # Only files are stored, and only at their own site.
            is_file = event.site is None and Reference.parse(event.payload_reference or "").root
            places += (self._ask_owner, self._store.fetch_chunk) if is_file else (self._ask_owner,)
        data = b""
        while True:
            query = ChunkQuery(event.route.address, event.payload_reference or "", number, len(data))
            part = await self._ask(event, places, query, timeout_s)
            data += part.data
            if not part.data or len(data) > (INDEX_BYTES_MAX if number == INDEX else CHUNK_BYTES):
                raise FrameRejected("size", f"a chunk of a payload of {event.route.text}")
            if not part.more:
                return data

    async def _ask_owner(self, event: Event[Any], query: ChunkQuery, timeout_s: float) -> ChunkPart:
        if event.site is None:
            return await self.ask_producer(event.producer, query, timeout_s)
        request = SiteChunk(query, event.producer, min(timeout_s, TIMEOUT_S_MAX))
        return await self._requester.ask(await self._link_runner.find(), SITE_PAYLOAD, request, timeout_s + 1)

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
        self, event: Event[Any], places: list[ChunkFetcher], query: ChunkQuery, timeout_s: float
    ) -> ChunkPart:
        """Try each location in turn. The one that responds is tried first for the next chunk."""
        loop = self._loop
        because = "it is not running"
        # The timeout doubles with each attempt, to allow for slow links.
        ask_s = PAYLOAD.timeout_s
        end = loop.time() + timeout_s
        while (left_s := end - loop.time()) > 0:
            errors: list[MeshfoldError] = []
            for place in tuple(places):
                try:
                    part = await place(event, query, min(ask_s, left_s))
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
            await asyncio.sleep(PAUSE_S)
        raise TransportTimeout(
            f"the producer of {event.route.text} sent no payload for {timeout_s} s: {because}",
            fix="retry when the producer is running; `save` resumes where it stopped",
            subject=event.route.text,
            timeout_s=timeout_s,
        )

    def close(self) -> None:
        """Fail all running fetches with `TransportClosed`. Idempotent."""
        self._graph.payloads.use_remote(None)
        with self._lock:
            self._closed = True
            for work in self._running:
                work.cancel()
