"""Builds the index of a durable route while its rows are sent.

Invariants: a summary covers every entry that this node has stored of the route in the summary's range, and it
is encrypted with the same key as those entries, so that shredding erases both. A block for which that is not
certain gets no summary, and queries scan it.

The producer builds the index because it already has the keys, and a false summary can hide only its own
entries. With a subject for each key or hour, the broker would learn their activity.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import DecodeError, FrameRejected, KeyMissing, MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import EntryHeader, Sections, pack
from meshfold_mesh.durable.summary import (
    BLOCK_BYTES_MIN,
    HASH_BYTES,
    SUMMARY,
    BlockSummary,
)
from meshfold_mesh.durable.writing.block_builder import BlockBuilder
from meshfold_mesh.protocol.store import DeclareResponse, IndexPart
from meshfold_security import Header
from meshfold_security.stored import summary_address

__all__ = ("BLOCK_BYTES_MAX", "GROWTH", "Indexer", "RouteIndexer")

#: A block has this fraction of what the writer has stored since it started, up to a maximum.
GROWTH: Final = 32
BLOCK_BYTES_MAX: Final = 1024 * 1024
#: It does not grow beyond this much event time, because a query reads whole blocks, and the incomplete one.
BLOCK_SPAN_NS: Final = 600 * 10**9
#: A block ends at this many event ranges.
RANGES_MAX: Final = 256
#: More keys than this are stored in a separate message.
INLINE_KEYS_MAX: Final = 128
#: A node that stops waits this many seconds for the summaries of blocks of at least this size.
FLUSH_S: Final = 1.0
FLUSH_BYTES_MIN: Final = 8 * 1024

#: The number and digest of each entry that the broker has acknowledged.
_Stored = list[tuple[int, bytes]]

_log = get_logger("meshfold.mesh")


class _Block(BlockBuilder):
    def __init__(self, summary: BlockSummary, declared: DeclareResponse, session: tuple[int, int]) -> None:
        super().__init__(summary)
        self.declared = declared
        #: `JetStream.session` when the last entry was sent
        self.session = session
        self.size_bytes = 0
        self.is_valid = True
        #: the size at which it ends, if that is not the usual one
        self.end_bytes: int | None = None
        self.key_epochs: bytes | None = None

    def add(self, header: Header, section: bytes) -> None:
        self.is_valid &= self.key_epochs in (None, header.key_epochs)
        self.key_epochs = header.key_epochs
        super().add(header, section)

    def parts(self) -> dict[IndexPart, BlockSummary]:
        with_keys = self.with_keys()
        if with_keys.keys is not None and len(self.keys) > INLINE_KEYS_MAX:
            return {"keys": with_keys, "summaries": self.without_keys()}
        return {"summaries": with_keys}


class RouteIndexer:
    """Indexes one route. All senders of that route in a node share it, because their entries interleave."""

    def __init__(self, log: DurableLog, scope: Scope, route: Route[Any]) -> None:
        self._log = log
        self._scope = scope
        self._route = route
        self._block: _Block | None = None
        #: the session and the summary of the previous block, if the next one may start right after it
        self._previous: tuple[tuple[int, int], BlockSummary] | None = None
        self._total_bytes = 0
        self._in_flight = 0
        self._is_idle = asyncio.Event()
        self._storing: asyncio.Task[object] | None = None

    async def send(
        self, rows: list[Row], declared: DeclareResponse, store: Callable[[], Awaitable[_Stored]]
    ) -> _Stored:
        """Call `store`, which stores the rows at the broker, and index them. Its errors propagate."""
        # A block can end only while the position of each of its entries is known.
        while self._in_flight and self._is_complete():
            await self._is_idle.wait()
        block = self._open_block(declared)
        last_seq = block.summary.last_seq
        self._in_flight += 1
        self._is_idle.clear()
        stored: _Stored = []
        try:
            stored = await store()
        finally:
            self._add(block, rows, [seq for seq, _ in stored], last_seq)
            self._in_flight -= 1
            if not self._in_flight:
                self._is_idle.set()
                if self._is_complete():
                    self._end_block()
        return stored

    def _open_block(self, declared: DeclareResponse) -> _Block:
        session = self._log.jetstream.session
        if (block := self._block) is None:
            block = self._block = _Block(
                BlockSummary(declared.stream, declared.generation), declared, session
            )
            if self._previous is not None:
                previous_session, previous = self._previous
                if (previous_session, previous.generation) == (session, declared.generation):
                    block.summary.last_seq = previous.last_seq
                    block.summary.first_seq = previous.last_seq + 1
        if block.session != session:
            block.summary.generation = ""
        # After a takeover, a clone of this node may have stored entries in between.
        block.is_valid &= block.declared.generation == declared.generation and block.session[1] == session[1]
        block.session = session
        return block

    def _add(self, block: _Block, rows: list[Row], numbers: list[int], last_seq: int) -> None:
        summary = block.summary
        if numbers:
            # A broker that has lost data uses numbers again.
            block.is_valid &= numbers[0] > last_seq and block.session == self._log.jetstream.session
            summary.first_seq = min(summary.first_seq or numbers[0], numbers[0])
            summary.last_seq = max(summary.last_seq, numbers[-1])
            block.size_bytes += sum(len(row.frames) for row in rows)
        else:
            # The broker may have stored the rows although it did not acknowledge them.
            summary.generation = ""
        try:
            for row in rows:
                batches = self._log.sealer.last_metadata(row.frames)
                for header, section in batches or self._log.opener.row_metadata(self._route, row):
                    block.add(header, section)
        except FrameRejected, KeyMissing, DecodeError:
            block.is_valid = False

    def _is_complete(self) -> bool:
        if (block := self._block) is None:
            return False
        events = block.summary.events
        may_grow = not events or abs(events[-1].last_ns - events[0].first_ns) < BLOCK_SPAN_NS
        grown_bytes = self._total_bytes // GROWTH if may_grow else 0
        size_bytes = max(BLOCK_BYTES_MIN, grown_bytes, GROWTH * HASH_BYTES * len(block.keys))
        # A query for one key reads one part of a snapshot.
        size_bytes_max = BLOCK_BYTES_MIN if block.summary.snapshot_keys else BLOCK_BYTES_MAX
        is_full = block.size_bytes >= (block.end_bytes or min(size_bytes, size_bytes_max))
        return is_full or not block.is_valid or len(events) >= RANGES_MAX

    def cut(self) -> None:
        """Begin a new block, so that queries can skip the present one as a whole. A small one continues."""
        if self._block is not None and self._block.size_bytes >= FLUSH_BYTES_MIN:
            self._block.end_bytes = FLUSH_BYTES_MIN
            if not self._in_flight:
                self._end_block()

    def _end_block(self) -> None:
        block = self._block
        self._block = self._previous = None
        if block is not None and block.is_valid and block.size_bytes:
            self._total_bytes += block.size_bytes
            self._previous = block.session, block.summary
            self._storing = self._scope.spawn("storing a summary", self._store(block))

    async def _store(self, block: _Block) -> None:
        log = self._log
        route = self._route
        try:
            for part, summary in block.parts().items():
                log.require_only_copy()
                if (stamp := log.sealer.stamp(route)) is None or block.session != log.jetstream.session:
                    return
                sections = Sections(1, 1, SUMMARY.encode(summary, log.format_level), b"")
                frames = log.sealer.seal(
                    route, sections, stamp, EntryHeader(), address=summary_address(route.addr)
                )
                if Header.parse(frames[0]).key_epochs == block.key_epochs:
                    subject = log.entry_store.subjects(block.declared).index(part, route.address)
                    await log.entry_store.store(route, pack(frames), 0, block.declared, subject)
        except MeshfoldError as error:
            _log.debug("a block of %s has no summary, so queries will scan it: %s", route.text, error)

    async def flush(self) -> None:
        """Store the summary of the incomplete block."""
        if self._block is not None and self._block.size_bytes >= FLUSH_BYTES_MIN and not self._in_flight:
            self._end_block()
        if self._storing is not None:
            await asyncio.wait([self._storing])


class Indexer:
    """The indexers of a node. Close its scope after the senders have stopped."""

    def __init__(self, log: DurableLog, scope: Scope) -> None:
        self._log = log
        self._scope = scope.child("indexer")
        self._routes: dict[str, RouteIndexer] = {}
        scope.defer(self._flush)

    def of(self, route: Route[Any]) -> RouteIndexer:
        """Return the indexer of a route."""
        if route.address not in self._routes:
            self._routes[route.address] = RouteIndexer(self._log, self._scope, route)
        return self._routes[route.address]

    async def _flush(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                await all_of([indexer.flush() for indexer in self._routes.values()])
