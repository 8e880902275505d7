"""The `graph.payloads` API: events whose payload is fetched when a reader opens it."""

import contextlib
import shutil
import tempfile
import threading
import weakref
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from functools import partial
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Unpack, cast

from meshfold_core.durations import to_seconds
from meshfold_core.errors import PayloadDamaged, PayloadGone, TooLarge, WiringError
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import mark_unfetched
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.payloads.chunks import Fetch
from meshfold_core.payloads.declared_size import check_declared_size, declared_size, undeclared_error
from meshfold_core.payloads.lazy import (
    LazyPayloadSource,
    OpenedPayload,
    PayloadDemand,
    PayloadPlane,
    PayloadPolicy,
)
from meshfold_core.payloads.location import PayloadLocation
from meshfold_core.payloads.reader import PayloadReader
from meshfold_core.payloads.reference import Reference
from meshfold_core.payloads.sources import FileSource, chunk_of
from meshfold_native import forwarded_reference, in_turn, known_routes, route_of

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.envelope import Envelope

__all__ = ("PayloadState", "Payloads", "RemotePayloads", "fetch_input", "fetch_valid")


class RemotePayloads(Protocol):
    """Fetches the payloads of other producers."""

    def source(self, location: PayloadLocation, timeout_s: float, *, is_charged: bool) -> Fetch:
        """Return a function that waits for a chunk of a payload. The caller verifies the chunk.

        :param is_charged: whether the wait counts towards the budget of the producer
        """
        ...

    def report_invalid(self, location: PayloadLocation, reason: str) -> None:
        """Record that a producer has sent a payload that is not valid. Thread-safe."""
        ...

    def is_shreddable(self, route: Route[Any]) -> bool:
        """Return whether the rules of the mesh make a route shreddable."""
        ...

    def check_thread(self) -> None:
        """Check that the current thread may block on a chunk.

        :raises WiringError: if it may not
        """
        ...


@dataclass
class PayloadState:
    """What a graph stores about its lazy payloads."""

    planes: dict[Route[Any], PayloadPlane] = field(default_factory=dict[Route[Any], PayloadPlane])
    remote: RemotePayloads | None = None
    #: the folder of the stores
    folder: Path | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)
    #: for the graph of a pipeline or a replay: the payloads of the graph that includes it
    host: Payloads | None = None
    #: the included graphs, with their outputs
    pipelines: list[tuple[Kernel, Sequence[Route[Any]]]] = field(
        default_factory=list["tuple[Kernel, Sequence[Route[Any]]]"]
    )

    def store_folder(self) -> Path:
        """Return the folder of the stores. By default it is temporary, and deleted with the graph."""
        with self.lock:
            if self.folder is None:
                self.folder = Path(tempfile.mkdtemp(prefix="meshfold-payloads-"))
                weakref.finalize(self, shutil.rmtree, self.folder, ignore_errors=True)
            return self.folder


class Payloads:
    """Lazy payloads: the data stays at its source until a reader opens it. Available as `graph.payloads`."""

    def __init__(self, graph: Kernel, state: PayloadState) -> None:
        self._graph = graph
        self._state = state
        self._planes = state.planes

    def configure(self, r: Route[Any], policy: PayloadPolicy) -> None:
        """Set how the lazy payloads of a route are stored.

        By default they stay in memory after the first fetch, up to 64 MiB. The policy of a route with
        placeholders applies to each route that matches it. The policies of a node's graph also apply in its
        pipelines and replays.

        :raises WiringError: if the route has already been configured, or a lazy payload has already been
            published or opened on it
        """
        if r in self._planes:
            raise WiringError(
                f"{r.text} has payloads already", fix="configure it before the first publish", item=r.text
            )
        self._planes[r] = PayloadPlane(r, policy, self._root._state.store_folder)

    def publish[T](self, r: Route[T], source: LazyPayloadSource, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish an event whose payload is fetched only when a reader opens it.

        The event's `value` raises PayloadGone, because the payload is not in the event. Use `open` to get it.

        With the retention `separate_store`, the source is read at once, and the call works like
        `publish_value`.

        :raises WiringError: if the route is declared without `lazy_bytes`
        :raises TooLarge: if the size of the source is above that, or above the limit of the policy
        """
        return cast("Event[T]", self._plane(r).publish(self._graph, r, source, envelope))

    def publish_value[T](self, r: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Write a value to the route's payload store, and publish an event with a lazy payload for it.

        The value is on disk, unencrypted, before the event is published, and a node serves it after a
        restart, too. The call blocks for that write. The store holds `store_bytes` of the policy, 1 GiB by
        default, and evicts the oldest payloads first.

        :raises EncodeError: if the value does not match the schema
        :raises TooLarge: if it is larger than `lazy_bytes` of the route, or `open_bytes` or `store_bytes`
            of the policy
        :raises StoreUnavailable: if it cannot be written; nothing was published
        :raises WiringError: if the route is declared without `lazy_bytes`, if the retention is
            `non_replayable`, or if the route is shreddable and the retention is not `separate_store`
        """
        data = r.encode_value(value)
        check_declared_size(r, len(data))
        plane = self._plane(r)
        remote = self._root._state.remote
        if remote is not None and remote.is_shreddable(r) and not plane.stores_all:
            raise WiringError(
                f"{r.text} is shreddable, but the payload store is not encrypted",
                fix="publish the value itself, or accept that with the retention separate_store",
                item=r.text,
            )
        return plane.publish_bytes(self._graph, data, envelope)

    def publish_file[T](
        self, r: Route[T], path: PathLike[str] | str, **envelope: Unpack[Envelope]
    ) -> Event[T]:
        """Publish an event whose payload is a file. Readers fetch the ranges that they read.

        The call reads the file once, to hash it. The file must remain in place and unmodified, although it
        may grow. With the retention `separate_store` it is copied to the store instead, and can be opened
        after a restart, too.

        :raises PayloadGone: if the file cannot be read
        :raises TooLarge: if it exceeds `lazy_bytes` of the route, or `store_bytes` if it is to be copied
        :raises StoreUnavailable: if it cannot be copied; nothing was published
        :raises WiringError: if the route is declared without `lazy_bytes`, or the retention is
            `non_replayable`
        """
        plane = self._plane(r)
        source = FileSource(Path(path), r)
        root = source.index.root.hex()
        return plane.publish_chunks(self._graph, source, root, envelope, copy=plane.stores_all)

    def forward[T](self, event: Event[T], sink: Route[T]) -> Event[T]:
        """Publish the payload of an event on another route, without fetching it.

        The new event has the first as its parent.

        When a reader of `sink` opens the payload, this graph fetches it and passes it on.

        :raises SchemaMismatch: if the schemas differ
        :raises PayloadGone: if the payload is not available
        :raises WiringError: if `sink` is declared without `lazy_bytes`, or its retention is `non_replayable`
        """
        require_same_schema(event.route, sink, "forward it to a route with the same schema")
        envelope: Envelope = {
            "parents": [event],
            "time": event.time,
            "clock": event.clock,
            "device": event.device,
            "key": event.key,
        }
        if event.payload is not None:
            return self._graph.publish(sink, event.value, **envelope)
        declared_size(sink)
        source = self._source(event, is_charged=False)
        root = Reference.parse(PayloadLocation.of(event).reference).root
        return self._plane(sink).publish_chunks(self._graph, source, root, envelope)

    def open[T](self, event: Event[T] | Route[T], *, wait: bool = True) -> OpenedPayload[T]:
        """Fetch the payload of an event, or of the newest event of a route.

        Concurrent calls for the same payload share one fetch. A file, or the payload of another node, is
        fetched as by `reader`: this always waits, and can raise the errors of `reader`. The wait for another
        node counts towards the budget `payload_wait_ms` of the producer, which is treated as offline
        beyond it.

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
        location = self._locate(carrier)
        plane = self._plane(location.route)
        if self._own_graph(location.producer) is not None and plane.is_whole(location.reference):
            return OpenedPayload(carrier, plane.open(location.reference, carrier.id, wait))
        source = self._source(carrier, is_charged=True)
        with PayloadReader(source, carrier.route.text, plane.policy.opens) as reader:
            try:
                plane.check_size(reader.size)
            except TooLarge as error:
                mark_unfetched(error)
                raise
            return OpenedPayload(carrier, reader.readall(), partial(self._report_invalid, location))

    def reader[T](self, event: Event[T] | Route[T]) -> PayloadReader:
        """Open the payload of an event, or of the newest event of a route, as a seekable binary file.

        It is fetched in chunks of 512 KiB as it is read.
        Each chunk is verified, and cached for all readers of this graph.

        :raises PayloadGone: if the payload is no longer available
        :raises PayloadDamaged: if a chunk does not match its hash
        :raises GrantDenied: if another node has the payload, and this one holds no grant with PAYLOAD_OPEN
        :raises TransportTimeout: if that node does not respond
        :raises TooLarge: if its payload exceeds `lazy_bytes` of the route
        :raises WiringError: if the route is declared without that option, or waiting for that node would
            block the event loop of this one
        """
        carrier = self._event(event)
        opens = self._plane(self._locate(carrier).route).policy.opens
        return PayloadReader(self._source(carrier, is_charged=False), carrier.route.text, opens)

    def chunks(self, r: Route[Any], reference: str) -> Fetch:
        """Return the chunks of a payload that this graph published. A node uses this to serve other nodes.

        :raises PayloadGone: if the payload is not available on this route
        """
        # The origin that a caller names proves nothing.
        reference = reference.partition("@")[0]
        if Reference.parse(reference).route_tag != r.tag.hex():
            raise PayloadGone(f"{reference} is not a payload of {r.text}", event="", route=r.text)
        pipelines = (graph for graph, outputs in tuple(self._state.pipelines) if r in outputs)
        graphs = (graph for graph in pipelines if forwarded_reference(graph, r, reference))
        producer = next(graphs, self._graph).producer
        return self._chunks_at(self._follow(PayloadLocation(r, producer, reference)), is_charged=False)

    @contextlib.contextmanager
    def including(self, other: Payloads, outputs: Sequence[Route[Any]] = ()) -> Generator[None]:
        """Let another graph open all payloads that this one can, and serve those that it forwards to its
        outputs. A node does this for its pipelines and replays.
        """
        root = self._root
        other._state.host = root
        root._state.pipelines.append(entry := (other._graph, outputs))
        try:
            yield
        finally:
            root._state.pipelines.remove(entry)

    def included_route(self, address: str) -> Route[Any] | None:
        """Return the output with this address among those that were passed to `including`, or None."""
        return next(
            (r for _, outputs in self._state.pipelines for r in outputs if r.address == address), None
        )

    def use_remote(self, remote: RemotePayloads) -> None:
        """Set how the payloads of other producers are fetched. A node does this for its graph."""
        self._state.remote = remote

    def use_folder(self, folder: Path) -> None:
        """Set the folder of the stores whose policies name none. A node does this for its graph."""
        self._state.folder = folder

    @property
    def _root(self) -> Payloads:
        return self._state.host or self

    def _own_graph(self, producer: bytes) -> Kernel | None:
        """Return the graph with this producer among this one, its host, and those that the host includes."""
        root = self._root
        graphs = (self._graph, root._graph, *(graph for graph, _ in tuple(root._state.pipelines)))
        return next((graph for graph in graphs if graph.producer == producer), None)

    def _is_remote(self, event: Event[Any]) -> bool:
        """Return whether this is the graph of a node, and another node has the payload."""
        return self._state.remote is not None and self._own_graph(self._locate(event).producer) is None

    def _locate(self, event: Event[Any]) -> PayloadLocation:
        return self._follow(PayloadLocation.of(event))

    def _follow(self, location: PayloadLocation) -> PayloadLocation:
        """Return where a payload entered the operators of this node that have forwarded it."""
        while (graph := self._own_graph(location.producer)) is not None:
            whole = "" if location.origin else forwarded_reference(graph, location.route, location.reference)
            if whole is None:
                break
            location = location._replace(origin=location.origin or whole.partition("@")[2]).at_origin()
            location = location._replace(route=_as_declared(graph, location.route))
        return location

    def _plane(self, r: Route[Any]) -> PayloadPlane:
        if (plane := self._planes.get(r)) is not None:
            return plane
        patterns = (known for known in tuple(self._planes.values()) if known.route.placeholders)
        policy = next((known.policy for known in patterns if known.route.addr.covers(r.addr)), None)
        if policy is None and self._state.host is not None:
            return self._state.host._plane(r)
        plane = PayloadPlane(r, policy or PayloadPolicy(), self._root._state.store_folder)
        return self._planes.setdefault(r, plane)

    def _event[T](self, event: Event[T] | Route[T]) -> Event[T]:
        if not isinstance(event, Route):
            return event
        newest = self._graph.latest(event)
        if newest is None:
            raise PayloadGone(f"{event.text} has no event", fix="publish first", event="", route=event.text)
        return newest

    def _source(self, event: Event[Any], *, is_charged: bool) -> Fetch:
        if event.payload is not None:
            return partial(chunk_of, event.payload)
        location = self._locate(event)
        try:
            return self._chunks_at(location, is_charged=is_charged)
        except PayloadGone as error:
            what = error.what.replace(location.reference or event.id, event.id)
            raise PayloadGone(what, fix=error.fix, event=event.id, route=event.route.text) from None

    def _report_invalid(self, location: PayloadLocation, reason: str) -> None:
        if (remote := self._root._state.remote) is not None:
            remote.report_invalid(location, reason)

    def _chunks_at(self, location: PayloadLocation, *, is_charged: bool) -> Fetch:
        r, producer, reference, _ = location
        plane = self._plane(r)
        if reference and self._own_graph(producer) is not None:
            return plane.chunks(producer, reference)
        remote = self._root._state.remote
        if not reference or remote is None:
            raise PayloadGone(
                f"the payload of {reference or 'an event'} on {r.text} is not in this graph",
                fix="open it in the graph that published it, or on a running node that may read the route;"
                " a saved history has no lazy payloads",
                event="",
                route=r.text,
            )
        if r.lazy_bytes is None:
            raise mark_unfetched(undeclared_error(r))
        timeout_s = to_seconds(plane.policy.timeout, "timeout")
        cached = plane.cache.verified(
            producer, reference, remote.source(location, timeout_s, is_charged=is_charged)
        )

        def fetch(number: int) -> bytes:
            # Before the cache, in which this thread might wait for the fetch of another one.
            remote.check_thread()
            try:
                return cached(number)
            except PayloadDamaged as error:
                remote.report_invalid(location, error.what)
                raise

        return fetch

    async def aopen[T](self, event: Event[T] | Route[T]) -> OpenedPayload[T]:
        """Open a payload like `open`, on another thread.

        If the call is cancelled, the fetch continues for other readers.
        """
        import asyncio

        return await asyncio.to_thread(self.open, event)

    def evict(self, event: Event[Any]) -> None:
        """Remove a lazy payload. Its event stays. Idempotent."""
        if event.payload_reference is not None:
            self._plane(event.route).evict(event.producer, PayloadLocation.of(event).reference)

    def demand(self) -> list[PayloadDemand]:
        """Return the counters of lazy payloads, one entry for each route."""
        return [plane.demand() for plane in self._planes.values()]


def _as_declared(graph: Kernel, r: Route[Any]) -> Route[Any]:
    """Return the route with this address as a graph declares it, possibly with placeholders."""
    if (known := route_of(graph, r.tag)) is not None:
        return known
    patterns = (known for known in known_routes(graph) if known.placeholders and known.addr.covers(r.addr))
    return next((pattern.at(r.addr) for pattern in patterns), r)


def fetch_valid(payloads: Payloads, event: Event[Any]) -> bytes:
    """Return a payload that is a value of its route. It raises the errors of `Payloads.open`.

    :raises DecodeError: if it is not
    """
    opened = payloads.open(event)
    if event.route.schema.kind != "bytes":
        _ = opened.value
    return opened.data


def fetch_input(payloads: Payloads, event: Event[Any]) -> bytes:
    """Return the payload that a function or a tick in a graph needs. It raises the errors of `Payloads.open`.

    :raises PayloadPending: in a step of a pipeline, until the payload has been fetched
    :raises WiringError: in a turn of a node's own graph, if another node has the payload
    """
    graph = payloads._graph  # pyright: ignore[reportPrivateUsage] # this function is not part of the interface
    if in_turn(graph):
        if (hooks := hooks_of(graph)) is not None and (fetch := hooks.fetch) is not None:
            return fetch(event)
        if payloads._is_remote(event):  # pyright: ignore[reportPrivateUsage] # as above
            # The node's event loop may wait for this turn, and then could not receive the payload.
            raise WiringError(
                f"fetching the payload of {event.id} from another node would block this node's graph",
                fix="use an actor that runs in a thread, or a pipeline on a route with a retention",
                item="payload",
            )
    return fetch_valid(payloads, event)
