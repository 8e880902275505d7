"""Gives the consumers of a node access to the rows of that node's own outboxes.

`LocalRows` covers one outbox, and `LocalOutboxes` covers all of them. Besides the rows, the disk holds what
is needed to read them without a voter: their keys and their schema descriptions. Both are written no later
than the first row that needs them, and removed after the last such row.
"""

import asyncio
import contextlib
import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from typing import Any, Final, Protocol

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.problems import Problems
from meshfold_core.model.route import Route
from meshfold_core.ports.invariants import register_invariants
from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.client.backlogs import Backlogs
from meshfold_mesh.durable.disk.delayed_rows import DelayedRows
from meshfold_mesh.durable.disk.local_store import LocalStore, OutboxTotals
from meshfold_mesh.durable.disk.resealer import ROW_EPOCHS, is_plain
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import is_progress
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.purge import Tombstone, TombstoneResponse
from meshfold_mesh.protocol.store import Retention, RouteState
from meshfold_security.frame import HEADER_BYTES
from meshfold_security.outbox_keys import OutboxKeys

__all__ = ("LOCAL_GENERATION", "LocalOutboxes", "LocalRows", "RowListener", "is_report", "outbox_name")

#: The broker is assumed to store a row within this many milliseconds after it was sent.
TRANSFER_MS: Final = 60_000
#: Stands for the generation of the stream in the counts of a local route.
LOCAL_GENERATION: Final = "local"
_LOCAL: Final = "local "


def outbox_name(route: Route[Any], consumer: str = "") -> str:
    """Return the name of the outbox of a shared route, or of a consumer's output.

    A local route has outboxes of its own, so that its rows are not sent if it is later declared otherwise.
    """
    return f"{_LOCAL * route.local}{route.address}{consumer and f' of {consumer}'}"


def is_report(row: Row) -> bool:
    """Return whether a row has a progress report."""
    return not row.events and is_progress(row.frames[4 : 4 + HEADER_BYTES])


class RowListener(Protocol):
    """A reader of one outbox."""

    def added(self, row: Row) -> None:
        """Receive a row that is not on disk yet."""
        ...

    def written(self) -> None:
        """Record that more rows are on disk."""
        ...

    def reopened(self) -> None:
        """Discard the added rows, because the numbers of unwritten rows will be reused."""
        ...


#: The restores that an outbox remembers.
IMAGES_MAX: Final = 64


class _RowsMetadata(msgspec.Struct):
    #: the last row that was evicted, and when it was written
    evicted: int = 0
    evicted_ms: int = 0
    delayed: DelayedRows = msgspec.field(default_factory=DelayedRows)
    #: as `OutboxKeys.export` returns them
    keys: bytes = b""
    #: by schema id
    descriptions: dict[bytes, bytes] = {}
    #: by key epochs and by schema id: the last row that needs them; 0 while further rows may
    needed_until: dict[bytes, int] = {}
    #: when a restore was last found. The broker has earlier events that the rows lack
    restored_ms: int = 0
    #: for each restore, the time of the last row of its image
    images_ms: tuple[int, ...] = ()


_METADATA: Final = Codec("outbox.metadata", _RowsMetadata)


class LocalRows:
    """One outbox.

    It outlives the writers that use it one after the other. Its methods raise the errors of `LocalStore`.
    """

    def __init__(
        self, store: LocalStore, name: str, address: Address, keys: OutboxKeys, now_ms: Callable[[], int]
    ) -> None:
        self.store = store
        #: its key in the node's file
        self.name = name
        self.address = address
        #: whether it belongs to a local route
        self.is_local = name.startswith(_LOCAL)
        #: Whether it belongs to a shared route. Its frames then have no producer id.
        self.is_shared = name.removeprefix(_LOCAL) == address.text
        #: see `EntryRows.outbox`
        self.id = 0 if self.is_shared else int.from_bytes(hashlib.sha256(name.encode()).digest()[:8])
        self.keys = keys
        self.now_ms = now_ms
        #: the last row that is on disk, and the last ones that are known to be acknowledged and confirmed
        self.written = 0
        self.sent = 0
        self.confirmed = 0
        #: `Outbox.unsent` of its last writer
        self.unsent = 0
        #: the events of its rows, once a writer has opened it, and those of all rows that were evicted
        self.events = 0
        self.evicted_events = 0
        #: how long the broker keeps the route; None is indefinitely
        self.age_s: float | None = None
        #: The newest progress report while none can be sent. It has the number of the last row, and follows
        #: that. It is never written, so an outage costs no disk space.
        self.report: Row | None = None
        #: the last row of the earlier runs, and what a purge has removed of those rows
        self.last_at_start = 0
        self.tombstone: Tombstone | None = None
        self.listeners: dict[RowListener, None] = {}
        self._metadata = _RowsMetadata()
        #: the key epochs and the schema id of the last row
        self._in_use = (b"", b"")
        self._is_unsaved = False
        self._is_loaded = False
        self._loading = asyncio.Lock()
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that keys and descriptions are kept while rows need them, and can be erased afterwards."""
        needed_until = self._metadata.needed_until
        assert self.confirmed <= self.sent, "a row is confirmed before it was sent"
        assert self._metadata.descriptions.keys() <= needed_until.keys(), "a description is never erased"
        for name in filter(None, self._in_use):
            assert needed_until.get(name) == 0, "the key or schema of the next row can be erased"
        assert list(needed_until.values()).count(0) <= len(self._in_use), (
            "an old key or schema is never erased"
        )

    @property
    def _metadata_key(self) -> str:
        return f"outbox rows/{self.name}"

    @property
    def evicted(self) -> tuple[int, int]:
        """The number of the last row that was evicted, and a time in ms at which it had been written."""
        return self._metadata.evicted, self._metadata.evicted_ms

    async def load(self) -> None:
        """Read what earlier runs have left. Idempotent."""
        async with self._loading:
            if self._is_loaded:
                return
            await self.store.recover_open_row(self.name)
            saved = await self.store.get(self._metadata_key)
            metadata = _METADATA.decode(saved) if saved else _RowsMetadata()
            first = await self.store.rows(self.name, 0, 1)
            if first and first[0].number - 1 != metadata.evicted:
                metadata.evicted = first[0].number - 1
                metadata.evicted_ms = first[0].at_ms
            self.written = max(metadata.evicted, await self.store.last_number(self.name))
            self.last_at_start = self.written
            self.evicted_events = await self.store.evicted_events(self.name)
            self.keys.restore(metadata.keys)
            self._metadata = metadata
            self._is_loaded = True

    def reopen(self, written: int, *, is_empty: bool) -> None:
        """Record that a writer has opened the outbox."""
        self.report = None
        if is_empty and written != self._metadata.evicted:
            self._metadata.evicted = written
            self._metadata.evicted_ms = self.now_ms()
        for listener in self.listeners:
            listener.reopened()
        self.set_written(written)

    def add(self, row: Row, route: Route[Any]) -> None:
        """Record a new row."""
        self.report = None
        self.keep_readable(row, route)
        for listener in self.listeners:
            listener.added(row)

    def set_report(self, report: Row) -> None:
        """Replace `report`."""
        self.report = report
        self.set_written(self.written)

    def keep_readable(self, row: Row, route: Route[Any]) -> None:
        """Add the key and the schema of a new row to the next write."""
        in_use = (b"" if is_plain(row) else row.frames[ROW_EPOCHS], route.schema.id)
        if in_use != self._in_use:
            metadata = self._metadata
            self._in_use = in_use
            metadata.needed_until = {name: last or row.number for name, last in metadata.needed_until.items()}
            metadata.needed_until |= dict.fromkeys(filter(None, in_use), 0)
            metadata.descriptions[route.schema.id] = route.schema.description
            if in_use[0]:
                self.keys.keep(in_use[0])
            self._save_late()

    async def replace(self, rows: list[Row]) -> None:
        """Write re-encrypted rows, after their keys."""
        needed_until = self._metadata.needed_until
        for row in rows:
            epochs = row.frames[ROW_EPOCHS]
            self.keys.keep(epochs)
            if needed_until.get(epochs) != 0 and needed_until.get(epochs, 0) < row.number:
                needed_until[epochs] = max(row.number, self.written)
                self._is_unsaved = True
        await self._save_if_changed()
        await self.store.replace(rows)

    def set_written(self, number: int) -> None:
        """Record that the rows up to a number are on disk."""
        self.written = number
        for listener in self.listeners:
            listener.written()

    def mark_sent(self, row: Row) -> None:
        """Record that the broker gets a row now."""
        now_ms = self.now_ms()
        delayed = self._metadata.delayed
        if delayed.record(row.at_ms, now_ms):
            if self.age_s is not None:
                delayed.forget_before(now_ms - int(self.age_s * 1000) - TRANSFER_MS)
            self._save_late()

    def written_since_ms(self, sent_ms: int) -> int:
        """See `DelayedRows.written_since_ms`."""
        return self._metadata.delayed.written_since_ms(sent_ms)

    @property
    def restored_ms(self) -> int:
        """See `record_restore`. It is 0 if there was none."""
        return self._metadata.restored_ms

    def record_restore(self, image_ms: int, found_ms: int) -> None:
        """Record that the broker has events of this node from between two times, which the rows lack."""
        self._metadata.restored_ms = found_ms
        self._metadata.images_ms = (*self._metadata.images_ms[1 - IMAGES_MAX :], image_ms)
        self._save_late()

    def until_restore(self, rows: list[Row]) -> list[Row]:
        """Return the first rows, up to the end of an image.

        The voters would assume that an entry with rows of both sides has the lost rows between them.
        """
        later = (image_ms for image_ms in self._metadata.images_ms if rows and image_ms >= rows[0].at_ms)
        end_ms = min(later, default=None)
        return rows if end_ms is None else list(takewhile(lambda row: row.at_ms <= end_ms, rows))

    def record_evicted(self, gone: OutboxTotals) -> None:
        """Record that the oldest rows were deleted."""
        if gone.last:
            self._metadata.evicted = gone.last
            self._metadata.evicted_ms = gone.at_ms
            self.evicted_events += gone.events
            self._save_late()

    def is_purged(self, row: Row) -> bool:
        """Return whether a row of an earlier run is known to be purged."""
        tombstone = self.tombstone
        return (
            tombstone is not None
            and row.number <= min(tombstone.last_row, self.last_at_start)
            and row.at_ms <= tombstone.last_row_ms
        )

    def has_expired(self, written_ms: int) -> bool:
        """Return whether the retention has ended for the confirmed rows that were written up to a time."""
        stored_ms = self._metadata.delayed.sent_ms(written_ms) + TRANSFER_MS
        return self.age_s is not None and stored_ms + self.age_s * 1000 < self.now_ms()

    def description(self, schema_id: bytes) -> bytes:
        """Return the description of a schema of the rows, or nothing."""
        return self._metadata.descriptions.get(schema_id, b"")

    async def clean_up(self, *, is_owner: bool) -> None:
        """Erase the keys and descriptions that no row needs,
        and all keys if this node no longer owns the route.
        """
        metadata = self._metadata
        metadata.needed_until = {
            name: last for name, last in metadata.needed_until.items() if not 0 < last <= metadata.evicted
        }
        metadata.descriptions = {
            name: text for name, text in metadata.descriptions.items() if name in metadata.needed_until
        }
        self.keys.retain(set(metadata.needed_until) if is_owner else set())
        if not is_owner:
            self._in_use = (b"", b"")
        await self._save_if_changed()

    def release(self, last: int) -> None:
        """Record that the outbox is empty, and that no row up to a number needs a key any more."""
        self._in_use = (b"", b"")
        self._metadata.needed_until = dict.fromkeys(self._metadata.needed_until, last)

    def _encode(self) -> bytes:
        if self.keys.needs_export:
            self._metadata.keys = self.keys.export()
        return _METADATA.encode(self._metadata)

    def _save_late(self) -> None:
        self._is_unsaved |= self.keys.needs_export
        self.store.put_lazily(self._metadata_key, self._encode())

    async def _save_if_changed(self) -> None:
        """Save the metadata if its keys have changed. Erasing a key must not wait for the next write."""
        if self._is_unsaved or self.keys.needs_export:
            self._is_unsaved = False
            try:
                await self.store.write((), {self._metadata_key: self._encode()})
            except BaseException:
                self._is_unsaved = True
                raise


class LocalOutboxes:
    """The outboxes of one node."""

    def __init__(
        self,
        me: ThisNode,
        sealing: Sealing,
        last_purge: Callable[[Address], Awaitable[TombstoneResponse]],
        problems: Problems,
    ) -> None:
        self.problems = problems
        self._last_purge = last_purge
        #: the outboxes about which it has responded
        self._checked: set[LocalRows] = set()
        self._me = me
        self._sealing = sealing
        self._by_name: dict[str, LocalRows] = {}
        #: those that consumers may read, in the order in which they were loaded
        self.readable: list[LocalRows] = []
        #: whether outboxes of earlier runs may still be missing there
        self.is_loading = False
        self.backlogs = Backlogs(lambda: self.is_loading)
        #: increases when the voters report that a route of this node has got another writer
        self.writers_version = 0
        #: Callbacks that run when one of those attributes changes.
        self.watchers: dict[Callable[[], None], None] = {}
        #: for each running consumer of a local route: what returns its offsets, and that route
        self.consumers: dict[Callable[[], Sequence[ReaderOffset]], Route[Any]] = {}

    def get(self, store: LocalStore, name: str, address: Address) -> LocalRows:
        """Return the outbox with a name. Thread-safe."""
        sealing = self._sealing
        keys = OutboxKeys(address, self._me.keys, sealing.keyring, sealing.draft_keyring)
        return self._by_name.setdefault(name, LocalRows(store, name, address, keys, self._me.clock.now_ms))

    async def fetch_tombstone(self, rows: LocalRows) -> None:
        """Ask the voters whether rows of earlier runs were purged. If that fails, they stay readable."""
        if rows not in self._checked:
            with contextlib.suppress(MeshfoldError):
                rows.tombstone = (await self._last_purge(rows.address)).tombstone
                self._checked.add(rows)

    def is_sent(self, name: str) -> bool:
        """Return whether the broker has acknowledged all rows of an outbox that is loaded."""
        rows = self._by_name[name]
        return rows.sent >= rows.written

    def unsent(self) -> Counter[Address]:
        """Return the batches that the broker lacks, by route."""
        batches = Counter[Address]()
        for rows in list(self._by_name.values()):
            if rows.unsent and not rows.is_local:
                batches[rows.address] += rows.unsent
        return batches

    def local(self, address: Address) -> list[LocalRows]:
        """Return the outboxes of a local route that consumers may read."""
        return [rows for rows in self.readable if rows.is_local and rows.address == address]

    def state(self, route: Route[Any]) -> RouteState:
        """Return what the voters would know about the expiry of a local route."""
        outboxes = self.local(route.addr)
        return RouteState(
            delivery="at_least_once",
            retention=Retention(),
            schema={},
            secrecy=route.secrecy,
            token=0,
            events=0,
            size_bytes=0,
            expired_seq=sum(rows.evicted[0] for rows in outboxes),
            expired_events=sum(rows.evicted_events for rows in outboxes),
            generation=LOCAL_GENERATION,
            expired_ns=self.expired_ns([route]),
        )

    def backlog(self, offset: ReaderOffset, routes: Sequence[Route[Any]]) -> int:
        """Return the events after an offset, including expired ones, of the local ones among some routes."""
        backlog = 0
        for route in (route for route in routes if route.local):
            total = sum(rows.evicted_events + rows.events for rows in self.local(route.addr))
            passed = offset.finished(route)
            backlog += max(0, total - (0 if passed is None else passed.events))
        return backlog

    def unprocessed(self, route: Route[Any]) -> int:
        """Return how many of the last events of a local route a running consumer has not processed."""
        offsets = (
            offset
            for offsets_of, own in self.consumers.items()
            if own.address == route.address
            for offset in offsets_of() or [ReaderOffset()]
        )
        return max((self.backlog(offset, [route]) for offset in offsets), default=0)

    def expired_ns(self, routes: Sequence[Route[Any]]) -> int:
        """Return when the newest row was written that the local ones among some routes have lost, or 0."""
        outboxes = (rows for route in routes if route.local for rows in self.local(route.addr))
        return max((rows.evicted[1] * 10**6 for rows in outboxes if rows.evicted_events), default=0)

    def kept_since_ns(self, address: Address) -> int:
        """Return the time since which the outboxes of a route have evicted no row."""
        evicted = (rows.evicted for rows in self.readable if rows.address == address)
        return max((at_ms + 1 for number, at_ms in evicted if number), default=0) * 10**6

    def offer(self, rows: LocalRows) -> None:
        """Let consumers read an outbox that is loaded. Idempotent."""
        if rows not in self.readable:
            self.readable.append(rows)
            self._notify()

    def record_other_writer(self) -> None:
        """Increase `writers_version`."""
        self.writers_version += 1
        self._notify()

    def finish_loading(self) -> None:
        """Record that all outboxes of earlier runs were offered."""
        self.is_loading = False
        self._notify()

    def _notify(self) -> None:
        for watcher in self.watchers:
            watcher()
