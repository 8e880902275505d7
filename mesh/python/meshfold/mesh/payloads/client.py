"""Fetches the chunks of lazy payloads from other nodes, for `graph.payloads`."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from meshfold.core import Event
from meshfold.core.errors import FrameRejected, MeshfoldError, TransportClosed, TransportTimeout, WiringError
from meshfold.core.model.registry import Action
from meshfold.core.payloads.chunks import CHUNK_BYTES, INDEX, INDEX_BYTES_MAX, Fetch
from meshfold.mesh.payloads.messages import ChunkPart, ChunkQuery
from meshfold.mesh.records import convert
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.runtime.runtime import Runtime
from meshfold.security import Identity
from msgspec import structs

__all__ = ("PayloadClient",)

#: Timeout of the first query for a chunk, in seconds. It doubles with each further one, for slow links.
ASK_S: Final = 5.0
#: Seconds between two attempts.
PAUSE_S: Final = 0.25


class PayloadClient:
    """Asks the producer of an event. Implements `RemotePayloads`. Create it in the node's event loop.

    :param find: returns the living member with a tag
    """

    def __init__(
        self, runtime: Runtime, requester: Requester, find: Callable[[bytes], Awaitable[Identity | None]]
    ) -> None:
        self._runtime = runtime
        self._requester = requester
        self._find = find
        self._loop_thread = threading.get_ident()
        self._lock = threading.Lock()
        self._running: set[concurrent.futures.Future[bytes]] = set()
        self._closed = False
        runtime.graph.payloads.use_remote(self)

    def check_thread(self) -> None:
        """Return if this thread may wait for another node.

        :raises WiringError: in the node's event loop
        """
        if threading.get_ident() == self._loop_thread:
            raise WiringError(
                "reading the payload of another node would block this node's event loop",
                fix="use `await graph.payloads.aopen(event)`, or read in another thread",
                item="payload",
            )

    def source(self, event: Event[Any], timeout_s: float) -> Fetch:
        """Return a function that waits for a chunk of the event's payload."""
        return partial(self._wait, event, timeout_s)

    def _wait(self, event: Event[Any], timeout_s: float, number: int) -> bytes:
        closed = TransportClosed(f"node {self._runtime.name} was closed", address="", because="closed")
        with self._lock:
            if self._closed:
                raise closed
            work = asyncio.run_coroutine_threadsafe(self._fetch(event, number, timeout_s), self._runtime.loop)
            self._running.add(work)
        try:
            return work.result()
        except concurrent.futures.CancelledError:
            raise closed from None
        finally:
            work.cancel()
            with self._lock:
                self._running.discard(work)

    async def _fetch(self, event: Event[Any], number: int, timeout_s: float) -> bytes:
        self._runtime.require(Action.PAYLOAD_OPEN, event.route)
        data = b""
        while True:
            query = ChunkQuery(event.route.address, event.payload_reference or "", number, len(data))
            part = await self._ask(event, query, timeout_s)
            data += part.data
            if not part.data or len(data) > (INDEX_BYTES_MAX if number == INDEX else CHUNK_BYTES):
                raise FrameRejected("size", f"a chunk of a payload of {event.route.text}")
            if not part.more:
                return data

    async def _ask(self, event: Event[Any], query: ChunkQuery, timeout_s: float) -> ChunkPart:
        loop, because, ask_s = self._runtime.loop, "it is not running", ASK_S
        end = loop.time() + timeout_s
        while (left_s := end - loop.time()) > 0:
            try:
                owner = self._runtime.directory.lookup(event.producer) or await self._find(event.producer)
                if owner is not None:
                    args = structs.asdict(query)
                    answer = await self._requester.ask(owner, "payload", args, min(ask_s, left_s))
                    return convert(answer, ChunkPart)
            except MeshfoldError as error:
                if not error.retryable:
                    raise
                because, ask_s = error.what, min(2 * ask_s, timeout_s)
            await asyncio.sleep(PAUSE_S)
        raise TransportTimeout(
            f"the producer of {event.route.text} sent no payload for {timeout_s} s: {because}",
            fix="try again when it runs; `save` continues where it stopped",
            subject=event.route.text,
            timeout_s=timeout_s,
        )

    def close(self) -> None:
        """End all fetches with `TransportClosed`. Idempotent."""
        self._runtime.graph.payloads.use_remote(None)
        with self._lock:
            self._closed = True
            for work in self._running:
                work.cancel()
