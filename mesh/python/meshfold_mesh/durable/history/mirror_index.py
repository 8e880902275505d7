"""`MirrorIndex`: summarises the entries of mirrors, which have no stored index.

A link cannot decrypt what it stores, and nobody has to trust it. So each node builds the summaries that it
needs from the frames that it has verified itself, and keeps them in its memory.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

from msgspec import structs

from meshfold_core.errors import DecodeError
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.known_summaries import INDEX_BYTES_MAX, Block
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.ranges import END
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.summary import BLOCK_BYTES_MIN, BlockEvents, BlockSummary
from meshfold_mesh.durable.writing.block_builder import BlockBuilder
from meshfold_mesh.durable.writing.indexer import BLOCK_BYTES_MAX, GROWTH
from meshfold_mesh.protocol.store import RouteState, StreamOffset

__all__ = ("ANY_LINK", "MirrorIndex")

#: The writer of a mirror's blocks, which cover the entries of all its links.
ANY_LINK: Final = b""
#: The size that is counted for a summary, and for each of its event ranges.
SUMMARY_BYTES: Final = 128
RANGE_BYTES: Final = 64


class _Content(Enum):
    PLAIN = auto()
    #: Its summary lacks duplicates, or frames that could not be opened. Each query reads the block.
    INCOMPLETE = auto()
    #: A link has lost events. The gap depends on all earlier ones, so each query reads the whole mirror.
    LOSS = auto()


class _VerifiedEvents(BlockEvents):
    """Its `seed` is the producer itself."""

    def producer(self, writer: bytes) -> bytes:
        return self.seed or writer


@dataclass(slots=True, eq=False)
class _MirrorBlock(Block):
    content: _Content = _Content.PLAIN


class MirrorIndex:
    """Extends the node's index of some mirrors, for one query.

    :param states: of the mirrors among the matches of the route, by address
    """

    def __init__(
        self, log: DurableLog, route: Route[Any], states: Mapping[str, RouteState], generation: str
    ) -> None:
        self._log = log
        self._route = route
        self._states = states
        self._generation = generation
        self._blocks: list[_MirrorBlock] = []
        #: by address: the end of the last block, the next block, and what is unusual about that
        self._ends: dict[str, int] = {}
        self._open: dict[str, BlockBuilder] = {}
        self._contents: dict[str, _Content] = {}
        #: the last entry that was in the index, and whether the broker still has it
        self._start = StreamOffset()
        self._is_intact = True
        self._read_seq = self._open_bytes = 0

    async def load(self, on_progress: Callable[[], object]) -> list[Block]:
        """Return the blocks that a query may skip. It raises the errors of `EntryReaders.ranges`."""
        log = self._log
        name = f"mirrors of {self._route.address}", self._generation, log.opener.revision
        known = [
            block
            for block in log.summaries.get(*name)
            if isinstance(block, _MirrorBlock)
            and (state := self._states.get(block.route.address))
            and block.seq > state.expired_seq
        ]
        end = await self._extend(known, on_progress)
        if not self._is_intact:
            # A broker that has lost that entry may have others under the numbers of any block.
            end = await self._extend([], on_progress)
        log.summaries.put(*name, [*self._blocks])
        self._end_blocks(end)
        # The gaps of a rewind depend on all results.
        scanned = {*log.supersessions.of(self._route)}
        scanned |= {block.route.address for block in self._blocks if block.content is _Content.LOSS}
        return [
            block
            for block in self._blocks
            if block.content is _Content.PLAIN and block.route.address not in scanned
        ]

    async def _extend(self, known: list[_MirrorBlock], on_progress: Callable[[], object]) -> StreamOffset:
        """Read the entries after some blocks. Return the last one."""
        self._blocks = known
        self._ends = {block.route.address: block.seq for block in known}
        self._start = StreamOffset(known[-1].seq, known[-1].stored_ns) if known else StreamOffset()
        self._is_intact = not known
        self._read_seq = 0
        room_bytes = INDEX_BYTES_MAX // 2 - sum(block.size_bytes for block in known)
        stored_bytes = sum(state.size_bytes for state in self._states.values())
        block_bytes = min(max(BLOCK_BYTES_MIN, stored_bytes // GROWTH), BLOCK_BYTES_MAX)
        offset = ReaderOffset()
        settings = ReaderSettings(
            gaps=True,
            counts_rejections=False,
            on_unreadable=lambda route, *_: self._mark(route.address, _Content.INCOMPLETE),
            on_rejected=lambda route, *_: self._mark(route.address, _Content.INCOMPLETE),
            on_link_loss=lambda route: self._mark(route.address, _Content.LOSS),
        )
        ranges = [(max(1, self._start.seq), END)]
        entries = self._log.readers.ranges(self._route, ranges, self._generation, accepts=self._accepts)
        batches = self._log.batches(entries, [self._route], offset, settings)
        try:
            while not batches.caught_up and (self._is_intact or not self._read_seq):
                taken = entries.taken
                duplicates = batches.deduplicator.duplicates
                if (batch := await batches.poll(join=False)) is not None:
                    self._add(batch)
                if entries.taken != taken:
                    on_progress()
                for address in self._open if batches.deduplicator.duplicates != duplicates else ():
                    self._mark(address, _Content.INCOMPLETE)
                is_between_batches = offset.stream_offset.seq == self._read_seq
                if is_between_batches and self._open_bytes >= block_bytes:
                    room_bytes -= self._end_blocks(offset.stream_offset)
                if is_between_batches and room_bytes <= 0:
                    break
        finally:
            await batches.close()
        if offset.stream_offset.seq != self._read_seq:
            for address in self._open:
                self._mark(address, _Content.INCOMPLETE)
        return offset.stream_offset

    def _accepts(self, entry: StreamMessage) -> bool:
        """It is called for each entry in order, and may be called again for the last one."""
        if entry.seq == self._start.seq or not self._is_intact:
            self._is_intact = entry.stream_offset == self._start
            self._read_seq = 0 if self._is_intact else entry.seq
            return False
        if (address := entry.subject.split(".", 4)[-1]) not in self._states:
            return False
        if entry.seq > self._read_seq:
            self._read_seq = entry.seq
            self._open_bytes += len(entry.data)
            self._builder(address)
        return True

    def _builder(self, address: str) -> BlockBuilder:
        if address not in self._open:
            first_seq = self._ends.get(address, self._states[address].expired_seq) + 1
            self._open[address] = BlockBuilder(BlockSummary("", self._generation, first_seq))
        return self._open[address]

    def _mark(self, address: str, content: _Content) -> None:
        if self._contents.get(address) is not _Content.LOSS:
            self._contents[address] = content

    def _add(self, batch: Batch) -> None:
        builder = self._builder(batch.route.address)
        try:
            if batch.is_progress:
                builder.add_gaps(batch.meta)
            else:
                source = batch.producer, batch.incarnation, b""
                builder.add_events(batch.meta, source, batch.first_seq, batch.last_seq, batch.hlc)
        except DecodeError:
            self._mark(batch.route.address, _Content.INCOMPLETE)

    def _end_blocks(self, end: StreamOffset) -> int:
        """End the open blocks with an entry, and return their size."""
        total_bytes = 0
        for address, builder in self._open.items():
            summary = builder.with_keys()
            summary.last_seq = self._ends[address] = end.seq
            summary.events = [_VerifiedEvents(*structs.astuple(events)) for events in summary.events]
            size_bytes = SUMMARY_BYTES + RANGE_BYTES * len(summary.events)
            size_bytes += len(summary.keys or b"") + len(summary.parts)
            route = self._route.at(Address.parse(address))
            content = self._contents.pop(address, _Content.PLAIN)
            self._blocks.append(
                _MirrorBlock(route, ANY_LINK, summary, end.seq, end.time_ns, size_bytes, content)
            )
            total_bytes += size_bytes
        self._open.clear()
        self._open_bytes = 0
        return total_bytes
