"""The `graph.payloads` API: events whose payload is fetched when a reader opens it."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from functools import partial
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, Unpack, cast

from meshfold_core.durations import to_seconds
from meshfold_core.errors import PayloadGone, WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.payloads.chunks import Fetch
from meshfold_core.payloads.lazy import (
    LazyPayloadSource,
    OpenedPayload,
    PayloadDemand,
    PayloadPlane,
    PayloadPolicy,
)
from meshfold_core.payloads.reader import PayloadReader
from meshfold_core.payloads.reference import Reference
from meshfold_core.payloads.sources import FileSource, chunk_of
from meshfold_native import forwarded_from

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.envelope import Envelope

__all__ = ("PayloadState", "Payloads", "RemotePayloads")

T = TypeVar("T")


class RemotePayloads(Protocol):
    """Fetches the payloads of other producers."""

    def source(self, event: Event[Any], timeout_s: float) -> Fetch:
        """Return a function that waits for a chunk of the event's payload. The caller verifies the chunk."""
        ...

    def check_thread(self) -> None:
        """Check that the current thread may block on a chunk.

        :raises WiringError: if it may not
        """
        ...


@dataclass(slots=True)
class PayloadState:
    """What a graph stores about its lazy payloads."""

    planes: dict[Route[Any], PayloadPlane] = field(default_factory=dict[Route[Any], PayloadPlane])
    remote: RemotePayloads | None = None
    #: the graphs of the node's pipelines, with their outputs
    pipelines: list[tuple[Kernel, Sequence[Route[Any]]]] = field(
        default_factory=list["tuple[Kernel, Sequence[Route[Any]]]"]
    )


class Payloads:
    """Lazy payloads: the data stays at its source until a reader opens it. Available as `graph.payloads`."""

    def __init__(self, graph: Kernel, state: PayloadState) -> None:
        self._graph = graph
        self._state = state
        self._planes = state.planes

    def configure(self, r: Route[Any], policy: PayloadPolicy) -> None:
        """Set how the lazy payloads of a route are stored.

        By default they stay in memory after the first fetch, up to 64 MiB.

        :raises WiringError: if the route has already been configured, or a lazy payload has already been
            published or opened on it
        """
        if r in self._planes:
            raise WiringError(
                f"{r.text} has payloads already", fix="configure it before the first publish", item=r.text
            )
        self._planes[r] = PayloadPlane(r, policy)

    def publish(self, r: Route[T], source: LazyPayloadSource, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish an event whose payload is fetched only when a reader opens it.

        The event's `value` raises PayloadGone, because the payload is not in the event. Use `open` to get it.

        :raises TooLarge: if the size of the source is above the limit of the policy
        """
        return cast("Event[T]", self._plane(r).publish(self._graph, source, **envelope))

    def publish_file(self, r: Route[T], path: PathLike[str] | str, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish an event whose payload is a file. Readers fetch the ranges that they read.

        The call reads the file once, to hash it. The file must remain in place and unmodified, although it
        may grow. With the retention `separate_store` it is copied to the store instead, and can be opened
        after a restart, too.

        :raises PayloadGone: if the file cannot be read
        :raises TooLarge: if it has more than 256 GiB
        :raises StoreUnavailable: if it cannot be copied; nothing was published
        :raises WiringError: if the retention is `non_replayable`
        """
        plane = self._plane(r)
        source = FileSource(Path(path), r.text)
        copy = plane.policy.store is not None
        return plane.publish_chunks(self._graph, source, source.index.root.hex(), envelope, copy=copy)

    def forward(self, event: Event[T], sink: Route[T]) -> Event[T]:
        """Publish the payload of an event on another route, without fetching it.

        The new event has the first as its parent.

        When a reader of `sink` opens the payload, this graph fetches it and passes it on.

        :raises SchemaMismatch: if the schemas differ
        :raises PayloadGone: if the payload is not available
        :raises WiringError: if the retention of `sink` is `non_replayable`
        """
        require_same_schema(event.route, sink, "forward it to a route with the same schema")
        envelope: Envelope = {
            "parents": [event],
            "time": event.time,
            "clock": event.clock,
            "device": event.device,
            "key": event.key,
            "correlation": event.correlation,
        }
        if event.payload is not None:
            return self._graph.publish(sink, event.value, **envelope)
        source = self._source(event)
        root = Reference.parse(event.payload_reference or "").root
        return self._plane(sink).publish_chunks(self._graph, source, root, envelope)

    def open(self, event: Event[T] | Route[T], *, wait: bool = True) -> OpenedPayload[T]:
        """Fetch the payload of an event, or of the newest event of a route.

        Concurrent calls for the same payload share one fetch. A file, or the payload of another node, is
        fetched as by `reader`: this always waits, and can raise the errors of `reader`.

        :param wait: whether to wait while too many payloads are being fetched.
            False raises WouldBlock instead
        :raises PayloadGone: if the payload was evicted, or may be opened only once
        :raises TooLarge: if it is larger than `open_bytes` of the policy; use `reader` then
        :raises PayloadDamaged: if the payload does not match its digest
        :raises WouldBlock: if too many payloads are being fetched and `wait` is False
        """
        carrier = self._event(event)
        if carrier.payload is not None:
            return OpenedPayload(carrier, carrier.payload)
        if (
            source := self._forwarded_from(carrier.route, carrier.payload_reference, carrier.producer)
        ) is not None:
            return OpenedPayload(carrier, self.open(source, wait=wait).data)
        plane = self._plane(carrier.route)
        reference = carrier.payload_reference or ""
        if carrier.producer == self._graph.producer and plane.is_whole(reference):
            return OpenedPayload(carrier, plane.open(reference, carrier.id, wait))
        with self.reader(carrier) as reader:
            plane.check_size(reader.size)
            return OpenedPayload(carrier, reader.readall())

    def reader(self, event: Event[T] | Route[T]) -> PayloadReader:
        """Open the payload of an event, or of the newest event of a route, as a seekable binary file.

        It is fetched in chunks of 512 KiB as it is read.
        Each chunk is verified, and cached for all readers of this graph.

        :raises PayloadGone: if the payload is no longer available
        :raises PayloadDamaged: if a chunk does not match its hash
        :raises GrantDenied: if another node has the payload, and this one holds no grant with PAYLOAD_OPEN
        :raises TransportTimeout: if that node does not respond
        :raises WiringError: if waiting for that node would block the event loop of this one
        """
        carrier = self._event(event)
        return PayloadReader(
            self._source(carrier), carrier.route.text, self._plane(carrier.route).policy.opens
        )

    def chunks(self, r: Route[Any], reference: str) -> Fetch:
        """Return the chunks of a payload that this graph published. A node uses this to serve other nodes.

        :raises PayloadGone: if the payload is not available on this route
        """
        if Reference.parse(reference).route_tag != r.tag.hex():
            raise PayloadGone(f"{reference} is not a payload of {r.text}", event="", route=r.text)
        if (source := self._forwarded_from(r, reference)) is not None:
            return self._source(source)
        return self._plane(r).chunks(self._graph.producer, reference)

    @contextlib.contextmanager
    def including(self, graph: Kernel, outputs: Sequence[Route[Any]]) -> Generator[None]:
        """Also serve the payloads that another graph forwards. A node does this for its pipelines."""
        self._state.pipelines.append(entry := (graph, outputs))
        try:
            yield
        finally:
            self._state.pipelines.remove(entry)

    def included_route(self, address: str) -> Route[Any] | None:
        """Return the output with this address among those that were passed to `including`, or None."""
        return next(
            (r for _, outputs in self._state.pipelines for r in outputs if r.address == address), None
        )

    def _forwarded_from(
        self, r: Route[Any], reference: str | None, producer: bytes | None = None
    ) -> Event[Any] | None:
        """Return the event with which a payload entered the operators that have forwarded it."""
        for graph in (
            self._graph,
            *(graph for graph, outputs in tuple(self._state.pipelines) if r in outputs),
        ):
            source = forwarded_from(graph, r, reference or "") if producer in (None, graph.producer) else None
            while source is not None:
                is_own = source.producer == graph.producer
                earlier = (
                    forwarded_from(graph, source.route, source.payload_reference or "") if is_own else None
                )
                if earlier is None:
                    return source
                source = earlier
        return None

    def use_remote(self, remote: RemotePayloads | None) -> None:
        """Set how the payloads of other producers are fetched. A node does this for its graph."""
        self._state.remote = remote

    def _plane(self, r: Route[Any]) -> PayloadPlane:
        return self._planes.get(r) or self._planes.setdefault(r, PayloadPlane(r, PayloadPolicy()))

    def _event(self, event: Event[T] | Route[T]) -> Event[T]:
        if not isinstance(event, Route):
            return event
        newest = self._graph.latest(event)
        if newest is None:
            raise PayloadGone(f"{event.text} has no event", fix="publish first", event="", route=event.text)
        return newest

    def _source(self, event: Event[Any]) -> Fetch:
        reference = event.payload_reference
        remote = self._state.remote
        if event.payload is not None:
            return partial(chunk_of, event.payload)
        if (source := self._forwarded_from(event.route, reference, event.producer)) is not None:
            return self._source(source)
        if reference is not None and event.producer == self._graph.producer:
            try:
                return self.chunks(event.route, reference)
            except PayloadGone as error:
                what = error.what.replace(reference, event.id)
                raise PayloadGone(what, fix=error.fix, event=event.id, route=event.route.text) from None
        if reference is None or remote is None:
            raise PayloadGone(
                f"the payload of {event.id} on {event.route.text} is not in this graph",
                fix="open it in the graph that published it, or on a node with a grant for PAYLOAD_OPEN",
                event=event.id,
                route=event.route.text,
            )
        plane = self._plane(event.route)
        cached = plane.cache.verified(
            event.producer, reference, remote.source(event, to_seconds(plane.policy.timeout, "timeout"))
        )

        def fetch(number: int) -> bytes:
            # Before the cache, in which this thread might wait for the fetch of another one.
            remote.check_thread()
            return cached(number)

        return fetch

    async def aopen(self, event: Event[T] | Route[T]) -> OpenedPayload[T]:
        """Open a payload like `open`, on another thread.

        If the call is cancelled, the fetch continues for other readers.
        """
        import asyncio

        return await asyncio.to_thread(self.open, event)

    def evict(self, event: Event[Any]) -> None:
        """Remove a lazy payload. Its event stays. Idempotent."""
        plane = self._planes.get(event.route)
        if plane is not None:
            plane.evict(event)

    def demand(self) -> list[PayloadDemand]:
        """Return the counters of lazy payloads, one entry for each route."""
        return [plane.demand() for plane in self._planes.values()]
