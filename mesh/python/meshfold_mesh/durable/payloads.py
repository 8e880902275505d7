"""Stores lazy payloads at the broker, so that they can be opened while their owner is offline.

Each chunk is one encrypted frame on a separate subject, which readers of the route's events do not receive.
To fetch a chunk, a reader sends a request to a voter, which checks the grant and has the broker deliver the
chunk to the reader. JetStream's object store would need permissions for its API, and cannot read by range.
With a second route for the chunks, every grant would have to name it, and shredding would miss it.
"""

import asyncio
from typing import Any, Final

import msgspec

from meshfold_core.errors import (
    FrameRejected,
    MeshfoldError,
    PayloadGone,
    StoreUnavailable,
    TooLarge,
    TransportTimeout,
    WiringError,
)
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, ChunkIndex, Fetch
from meshfold_core.payloads.location import PayloadLocation
from meshfold_core.payloads.reference import Reference
from meshfold_mesh.durable.client.jetstream import NO_MESSAGE
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import EntryHeader, Sections, unpack
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.protocol.live import ChunkPart, ChunkQuery
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.protocol.stored_chunks import DURABLE_CHUNK, FetchChunk, chunk_id
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Identity, Opened
from meshfold_security.stored import chunk_address

__all__ = ("StoredPayloads",)

#: Foreign messages on the subject of a chunk that a reader skips. The voters remove them within seconds.
FOREIGN_MAX: Final = 16


class _Message(msgspec.Struct):
    seq: int
    data: bytes = b""


class _Delivery(msgspec.Struct):
    """The broker's response to a request for a message."""

    message: _Message


class StoredPayloads:
    """Stores and fetches chunks for one node. Call it in the node's event loop."""

    def __init__(self, graph: Graph, refusals: Refusals, voters: VoterClient, log: DurableLog) -> None:
        self._graph = graph
        self._refusals = refusals
        self._voters = voters
        self._log = log

    async def store(self, event: Event[Any], options: ShareOptions, timeout_s: float) -> None:
        """Store a payload of this node. See `node.bridge.store_payload`."""
        route = event.route
        reference = PayloadLocation.of(event).reference
        fetch = self._source(event)
        index = ChunkIndex.parse(await asyncio.to_thread(fetch, INDEX), route.text)
        if index.size > (limit := options.retention.size_bytes // 2):
            raise TooLarge(
                f"a payload of {index.size} bytes needs more than half of the space of {route.text}",
                fix=f"share the route with retention_bytes={2 * index.size} or more",
                item=route.text,
                size_bytes=index.size,
                limit_bytes=limit,
            )
        declared = await self._log.declare(route, options.delivery, options.retention, must_match=True)
        # The index comes last, so that no reader begins with an incomplete payload.
        for number in (*range(index.count), INDEX):
            data = await asyncio.to_thread(fetch, number)
            for offset in reversed(range(0, len(data), CHUNK_BYTES)):
                part = ChunkPart(data[offset : offset + CHUNK_BYTES], offset + CHUNK_BYTES < len(data))
                name = chunk_id(event.producer, ChunkQuery(route.address, reference, number, offset))
                await self._store(route, name, part, declared, timeout_s)

    def _source(self, event: Event[Any]) -> Fetch:
        graph = self._graph
        reference = PayloadLocation.of(event).reference
        # The hash in the event proves the chunks, even after their owner was revoked.
        if event.producer != graph.producer or not reference or not Reference.parse(reference).root:
            raise WiringError(
                f"{event.id} is not a file that this node has published",
                fix="pass an event of graph.payloads.publish_file or publish_value, or one that forwards it",
                item=event.route.text,
            )
        return graph.payloads.chunks(event.route, reference)

    async def _store(
        self, route: Route[Any], name: bytes, part: ChunkPart, declared: DeclareResponse, timeout_s: float
    ) -> None:
        log = self._log
        subject = log.entry_store.subjects(declared).chunk(name, route.addr)
        batch = Sections(1, 1, name + bytes([part.more]), part.data)
        why = "its key is missing"
        try:
            async with asyncio.timeout(timeout_s):
                stamp = await log.sealer.wait_for_stamp(route)
                frames = log.sealer.seal(
                    route, batch, stamp, EntryHeader(), address=chunk_address(route.addr)
                )
                why = "the broker does not respond"
                await log.entry_store.store_with_retries(route, frames, declared, subject)
        except TimeoutError:
            raise TransportTimeout(
                f"no chunk of a payload of {route.text} was stored for {timeout_s} s: {why}",
                fix="call store_payload again",
                subject=route.text,
                timeout_s=timeout_s,
            ) from None

    async def fetch(self, location: PayloadLocation, query: ChunkQuery, timeout_s: float) -> ChunkPart | None:
        """Return a chunk as its producer stored it, or None if the store does not have it.

        :raises GrantDenied: if this node may not open it, or received its permission after the payload was
            stored
        :raises PayloadGone: if its key was shredded
        :raises MeshfoldError: the same as for `VoterClient.ask` and `JetStream.request`
        """
        name = chunk_id(location.producer, query)
        after = 0
        for _ in range(FOREIGN_MAX):
            if (stored := await self._message(location.producer, query, after, timeout_s)) is None:
                return None
            writer, message = stored
            try:
                opened = await self._open(location.route, unpack(message.data)[0], writer)
                meta = EntryHeader.unwrap(opened.meta)[1]
                if meta[:-1] != name:
                    raise FrameRejected("route", "another chunk")
                return ChunkPart(opened.payload or b"", bool(meta[-1]))
            except FrameRejected as error:
                self._refusals.reject(error.reason, location.route.text)
                after = message.seq
        raise StoreUnavailable("foreign messages hide a stored chunk", path="jetstream", because="unsure")

    async def _message(
        self, producer: bytes, query: ChunkQuery, after: int, timeout_s: float
    ) -> tuple[Identity, _Message] | None:
        identity = b""

        async def ask(reply: str) -> None:
            nonlocal identity
            request = FetchChunk(query, producer, after, reply.split(".", 2)[2])
            identity = (await self._voters.ask(DURABLE_CHUNK, request)).identity

        try:
            delivery = await self._log.jetstream.receive(ask, query.route, _Delivery, timeout_s)
        except MeshfoldError as error:
            if isinstance(error, PayloadGone) or error.fields.get("err_code") in NO_MESSAGE:
                return None
            raise
        return Identity.parse(identity), delivery.message

    async def _open(self, route: Route[Any], frame: bytes, writer: Identity) -> Opened:
        if (
            opened := await self._log.opener.open_bound(route, chunk_address(route.addr), frame, writer)
        ) is None:
            raise PayloadGone(
                f"the key of a payload of {route.text} was shredded", event="", route=route.text
            )
        return opened
