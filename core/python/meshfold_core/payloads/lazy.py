"""Lazy payloads: the data stays at its source until a reader opens it.

An event with a lazy payload has an envelope and a reference. `graph.payloads.open` reads the source. Readers
that open the same payload at the same time share one fetch. Each fetch is checked against the digest, and the
number of parallel fetches is limited. How long a payload can be opened is independent of how long its event
is retained. A payload that can no longer be opened raises `PayloadGone`.
"""

import hashlib
import os
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, get_args

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.durations import Duration, fields_to_seconds, to_seconds
from meshfold_core.errors import DecodeError, PayloadDamaged, PayloadGone, WiringError, WouldBlock
from meshfold_core.model.arguments import check_choice, check_size
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import mark_unfetched
from meshfold_core.model.route import Route
from meshfold_core.payloads.cache import SharedFetch
from meshfold_core.payloads.chunk_cache import ChunkCache
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, INDEX_BYTES_MAX, ChunkIndex, Fetch
from meshfold_core.payloads.declared_size import check_declared_size
from meshfold_core.payloads.reference import Reference
from meshfold_core.payloads.sources import chunk_of, chunks_of
from meshfold_core.payloads.store import PayloadStore
from meshfold_native import publish_reference, wall_ns

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.envelope import Envelope

__all__ = ("LazyPayloadSource", "OpenedPayload", "PayloadDemand", "PayloadPlane", "PayloadPolicy")

PayloadRetention = Literal["inline", "separate_store", "external_store", "non_replayable"]
#: Maximum number of sources of one route. A further source replaces the oldest.
SOURCES_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class LazyPayloadSource:
    """A function that produces a payload on demand.

    A route holds its newest 4,096 sources, with all that their functions refer to. So publish data that is
    already in memory with `Payloads.publish_value`.

    :param open: returns the payload, encoded by the schema of the route.
        Called once for each fetch, on the thread that opens the payload, without locks
    :param logical_length_bytes: the size of the payload, if known. It is reserved before the fetch
    :param digest: the SHA-256 hash of the payload, if known. It is checked on every fetch
    """

    open: Callable[[], bytes]
    logical_length_bytes: int | None = None
    digest: bytes | None = None

    def __post_init__(self) -> None:
        require_plain("a lazy payload", self.open)


@dataclass(frozen=True, slots=True)
class PayloadPolicy:
    """How the lazy payloads of a route are stored and fetched.

    :param retention: `inline` keeps fetched payloads in memory. `separate_store` copies all payloads to
        `store` when they are published or fetched. `external_store` reads the source each time.
        `non_replayable` allows each payload to be opened once
    :param max_bytes: bytes of whole payloads in memory, and as many of chunks. The oldest are evicted first
    :param opens: the number of parallel fetches
    :param open_bytes: bytes that may be fetched at the same time. A larger payload can be read only by range
    :param store: the folder for `separate_store` and `Payloads.publish_value`, which one process may use at a
        time. By default it is in the node's state directory, or temporary for a graph without a node
    :param store_bytes: bytes of the route's payloads in that folder. The oldest are evicted first
    :param timeout: seconds that a fetch from another node may make no progress. `open` also waits no longer
        than the producer's budget `payload_wait_ms` allows
    :raises WiringError: for an unknown retention, or a limit out of range
    """

    retention: PayloadRetention = "inline"
    max_bytes: int = 64 * 1024 * 1024
    opens: int = 4
    open_bytes: int = 256 * 1024 * 1024
    store: os.PathLike[str] | str | None = None
    store_bytes: int = 1024**3
    timeout: Duration = 30.0

    def __post_init__(self) -> None:
        fields_to_seconds(self, "timeout")
        check_choice("retention", self.retention, get_args(PayloadRetention))
        if (
            self.opens < 1
            or self.open_bytes < 1
            or self.store_bytes < 1
            or self.max_bytes < 0
            or not to_seconds(self.timeout, "timeout") > 0
        ):
            raise WiringError(
                "a limit of the payload policy is too small",
                fix="use at least 1 for opens, open_bytes and store_bytes, at least 0 for max_bytes,"
                " and a timeout above 0",
                item="opens",
            )


@dataclass(frozen=True, slots=True)
class PayloadDemand:
    """The counters of a route's lazy payloads. For a payload that is read in chunks, each chunk counts.

    :param opens: calls of `open`
    :param fetches: reads of a source
    :param hits: payloads returned from memory or the store
    :param shared: calls that shared the fetch of another call
    :param kept_bytes: bytes in memory now
    :param on_the_way: fetches that are running
    :param available: further fetches that could start now
    :param waits: calls that had to wait for other fetches
    :param gone: calls that raised PayloadGone
    :param damaged: fetches that raised PayloadDamaged
    :param stored_bytes: bytes in the store. 0 until this process has used it
    """

    route: str
    opens: int
    fetches: int
    hits: int
    shared: int
    fetched_bytes: int
    kept_bytes: int
    on_the_way: int
    available: int
    waits: int
    gone: int
    damaged: int
    stored_bytes: int


class OpenedPayload[T]:
    """An opened payload. Its value is decoded once, on first use.

    :param on_invalid: called with the reason if the value cannot be decoded
    """

    def __init__(self, event: Event[T], data: bytes, on_invalid: Callable[[str], None] | None = None) -> None:
        self._on_invalid = on_invalid
        self.event = event
        #: the encoded bytes
        self.data = data
        self._value: list[T] = []

    @property
    def value(self) -> T:
        """The decoded value.

        :raises DecodeError: if the bytes are not a valid value of the route's schema
        """
        if not self._value:
            try:
                self._value.append(self.event.route.decode_value(self.data))
            except DecodeError as error:
                if self._on_invalid is not None:
                    self._on_invalid(error.what)
                    mark_unfetched(error)
                raise
        return self._value[0]


@dataclass(slots=True)
class _Entry:
    source: LazyPayloadSource
    digest: bytes | None
    #: as the publisher has declared it
    route: Route[Any]
    used: bool = False
    fetching: SharedFetch | None = None


class PayloadPlane:
    """The lazy payloads of one route.

    :param folder: returns the folder of the stores, for a policy that names none
    """

    def __init__(self, r: Route[Any], policy: PayloadPolicy, folder: Callable[[], Path]) -> None:
        self.route = r
        self.policy = policy
        self._changed = threading.Condition()
        self._entries: OrderedDict[str, _Entry | Fetch] = OrderedDict()
        self._store = PayloadStore(
            r.text, lambda: Path(policy.store or folder()) / r.tag.hex(), policy.store_bytes
        )
        #: whether all payloads are copied to the store
        self.stores_all = policy.retention == "separate_store"
        self.cache = ChunkCache(
            r.text, policy.max_bytes, policy.opens, self._store if self.stores_all else None
        )
        self._kept: OrderedDict[str, bytes] = OrderedDict()
        self._kept_bytes = 0
        self._open = 0
        self._open_bytes = 0
        self._number = 0
        self._count: Counter[str] = Counter()

    def publish(
        self, graph: Kernel, r: Route[Any], source: LazyPayloadSource, envelope: Envelope
    ) -> Event[Any]:
        """Publish an event with a lazy payload; see `Payloads.publish`."""
        check_declared_size(r, source.logical_length_bytes or 0)
        self.check_size(source.logical_length_bytes or 0)
        entry = _Entry(source, source.digest, r)
        if self.stores_all:
            return self.publish_bytes(graph, self._read("from a function", entry), envelope)
        return self._publish(graph, self._reference(graph, ""), entry, envelope)

    def check_size(self, size: int) -> None:
        """Check that a payload of this size may be held in memory as a whole.

        :raises TooLarge: if it exceeds `open_bytes`
        """
        fix = "raise open_bytes in the payload policy, or use publish_file and reader"
        check_size(f"a payload on {self.route.text}", size, self.policy.open_bytes, fix, self.route.text)

    def publish_bytes(self, graph: Kernel, data: bytes, envelope: Envelope) -> Event[Any]:
        """Write a payload to the store, and publish its event; see `Payloads.publish_value`."""
        self.check_size(len(data))
        index = ChunkIndex.of(chunks_of(data), os.urandom(16))
        reference = self._chunked_reference(graph, index.root.hex())
        return self._publish_stored(graph, reference, index, (data,), envelope)

    def publish_chunks(
        self, graph: Kernel, source: Fetch, root: str, envelope: Envelope, *, copy: bool = False
    ) -> Event[Any]:
        """Publish an event whose payload is fetched in chunks.

        :param copy: copy the chunks to the store first
        :raises WiringError: if the retention is `non_replayable`
        """
        reference = self._chunked_reference(graph, root)
        if not copy:
            return self._publish(
                graph, reference, self.cache.verified(graph.producer, reference, source), envelope
            )
        # The route's own cache would write the chunks to the store one by one.
        cache = ChunkCache(self.route.text, INDEX_BYTES_MAX + CHUNK_BYTES, 1, None)
        fetch = cache.verified(graph.producer, reference, source)
        index = ChunkIndex.parse(fetch(INDEX), self.route.text)
        return self._publish_stored(graph, reference, index, map(fetch, range(index.count)), envelope)

    def _publish_stored(
        self, graph: Kernel, reference: str, index: ChunkIndex, chunks: Iterable[bytes], envelope: Envelope
    ) -> Event[Any]:
        self._store.add(graph.producer, reference, index.raw, chunks)
        try:
            return publish_reference(graph, self.route, reference, **envelope)
        except BaseException:
            self._store.evict(graph.producer, reference)
            raise

    def _chunked_reference(self, graph: Kernel, root: str) -> str:
        if self.policy.retention == "non_replayable":
            raise WiringError(
                f"payloads of {self.route.text} are opened only once, so they cannot be read by range",
                fix="use another retention",
                item=self.route.text,
            )
        return self._reference(graph, root)

    def _reference(self, graph: Kernel, root: str) -> str:
        now_ms = max(0, wall_ns(graph) // 1_000_000)
        with self._changed:
            self._number += 1
            return str(Reference(graph.incarnation.hex(), self.route.tag.hex(), self._number, now_ms, root))

    def _publish(
        self, graph: Kernel, reference: str, entry: _Entry | Fetch, envelope: Envelope
    ) -> Event[Any]:
        with self._changed:
            self._entries[reference] = entry
            while len(self._entries) > SOURCES_MAX:
                self._drop(next(iter(self._entries)))
        try:
            return publish_reference(graph, self.route, reference, **envelope)
        except BaseException:
            with self._changed:
                self._drop(reference)
            raise

    def _drop(self, reference: str) -> None:
        self._entries.pop(reference, None)
        self._forget(reference)

    def _forget(self, reference: str) -> None:
        self.cache.memory.evict(reference)
        self._kept_bytes -= len(self._kept.pop(reference, b""))

    def evict(self, producer: bytes, reference: str) -> None:
        """Remove a payload; see `Payloads.evict`."""
        with self._changed:
            self._drop(reference)
        self.cache.memory.evict((producer, reference, INDEX))
        self._store.evict(producer, reference)

    def is_whole(self, reference: str) -> bool:
        """Return whether a payload has a source here that returns all of it at once."""
        return isinstance(self._entries.get(reference), _Entry)

    def chunks(self, producer: bytes, reference: str) -> Fetch:
        """Return the chunks of a payload that has a source here, or is in the store.

        :raises PayloadGone: otherwise
        """
        entry = self._entries.get(reference)
        if isinstance(entry, _Entry):
            return partial(self._chunk_of_whole, reference)
        if entry is not None:
            return entry
        if not self._store.has(producer, reference):
            raise self._gone(reference)
        return self.cache.verified(producer, reference, partial(self._stored_chunk, producer, reference))

    def _stored_chunk(self, producer: bytes, reference: str, number: int) -> bytes:
        if (chunk := self._store.get(producer, reference, number)) is None:
            raise self._gone(reference)
        return chunk

    def _chunk_of_whole(self, reference: str, number: int) -> bytes:
        if number == INDEX and self.policy.retention == "non_replayable":
            # Each reader begins with the index, and only the first one gets it.
            self.cache.memory.evict(reference)
        return chunk_of(
            self.cache.memory.get(reference, partial(self.open, reference, reference, True)), number
        )

    def open(self, reference: str, event: str, wait: bool) -> bytes:
        """Open a whole payload; see `Payloads.open`.

        :param event: names the payload in errors
        """
        with self._changed:
            self._count["opens"] += 1
            entry = self._entries.get(reference)
            if not isinstance(entry, _Entry) or (entry.used and self.policy.retention == "non_replayable"):
                raise self._gone(event)
            kept = self._kept.get(reference)
            if kept is not None:
                self._count["hits"] += 1
                return kept
            fetch = entry.fetching
            if fetch is not None:
                self._count["shared"] += 1
                mine = None
            else:
                self._spend(entry, wait)
                fetch = mine = entry.fetching = SharedFetch()
        if mine is None:
            if not wait and not fetch.done.is_set():
                raise self._busy()
        else:
            self._fetch(reference, entry, mine)
        return fetch.result()

    def _gone(self, event: str) -> PayloadGone:
        self._count["gone"] += 1
        return PayloadGone(
            f"the payload of {event} on {self.route.text} is no longer available",
            fix="open payloads earlier, or publish them with publish_value and enough store_bytes",
            event=event,
            route=self.route.text,
        )

    def _busy(self) -> WouldBlock:
        return WouldBlock(
            f"{self.policy.opens} payloads of {self.route.text} are being opened",
            fix="try again later, or open with wait=True",
            route=self.route.text,
        )

    def _spend(self, entry: _Entry, wait: bool) -> None:
        size = entry.source.logical_length_bytes or 0
        waited = False
        while self._open >= self.policy.opens or self._open_bytes + size > self.policy.open_bytes:
            if not wait:
                raise self._busy()
            self._count["waits"] += not waited
            waited = True
            self._changed.wait()
        self._open += 1
        self._open_bytes += size

    def _fetch(self, reference: str, entry: _Entry, fetch: SharedFetch) -> None:
        try:
            fetch.data = self._read(reference, entry)
        except BaseException as error:  # noqa: BLE001 - raised by whoever waits for this fetch
            fetch.error = error
        with self._changed:
            self._open -= 1
            self._open_bytes -= entry.source.logical_length_bytes or 0
            entry.fetching = None
            if fetch.data is not None:
                entry.used = True
                self._keep(reference, fetch.data)
            self._changed.notify_all()
        fetch.done.set()

    def _read(self, reference: str, entry: _Entry) -> bytes:
        data = entry.source.open()
        check_declared_size(entry.route, len(data))
        digest = hashlib.sha256(data).digest()
        with self._changed:
            self._count["fetches"] += 1
            self._count["bytes"] += len(data)
            if entry.digest is not None and entry.digest != digest:
                self._count["damaged"] += 1
                raise PayloadDamaged(
                    f"the payload {reference} of {self.route.text} does not match the digest of the"
                    " published one",
                    fix="the source has changed: publish the payload again",
                    route=self.route.text,
                    digest=digest,
                )
            # Later fetches must return the same bytes.
            entry.digest = digest
        return data

    def _keep(self, reference: str, data: bytes) -> None:
        if self.policy.retention != "inline" or reference not in self._entries:
            return
        if len(data) > self.policy.max_bytes and self.cache.memory.fetching(reference):
            return  # It is being read in chunks, which needs its source.
        self._kept[reference] = data
        self._kept_bytes += len(data)
        while self._kept_bytes > self.policy.max_bytes:
            # An inline payload can be opened only while its bytes are in memory.
            self._drop(next(iter(self._kept)))

    def demand(self) -> PayloadDemand:
        """Return the counters of this route."""
        with self._changed:
            c = self._count
            chunks = self.cache
            return PayloadDemand(
                self.route.text,
                c["opens"],
                c["fetches"] + chunks.fetches,
                c["hits"] + chunks.memory.hits,
                c["shared"] + chunks.memory.shared,
                c["bytes"] + chunks.fetched_bytes,
                self._kept_bytes + chunks.memory.size_bytes,
                self._open,
                self.policy.opens - self._open,
                c["waits"],
                c["gone"],
                c["damaged"] + chunks.damaged,
                self._store.size_bytes,
            )
