"""`RouteIndex`: determines which ranges of the stream a query has to read.

The voters report where each writer's entries are. A query skips a part of these extents only if a summary
that the same writer has signed rules it out. So a missing summary causes a scan, and a false one cannot hide
the events of another writer.
"""

import asyncio
import contextlib
from bisect import insort
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from msgspec import structs

from meshfold_core.errors import FrameRejected, GrantDenied
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.durable.client.range_reader import KeptTail
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import EntryHeader, unpack
from meshfold_mesh.durable.history.mirror_index import ANY_LINK, MirrorIndex
from meshfold_mesh.durable.known_summaries import INDEX_BYTES_MAX, Block
from meshfold_mesh.durable.ranges import END, SeqRange, coalesce, difference, overlaps, union
from meshfold_mesh.durable.summary import BLOCK_BYTES_MIN, SUMMARY
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import IndexPart, RouteLayout, RouteState
from meshfold_security import Header
from meshfold_security.stored import summary_address

__all__ = ("RANGES_MAX", "RouteIndex", "ScanPlan")

#: The ranges of one query. Each needs a JetStream consumer, and leaves a gap in the reader's offset.
RANGES_MAX: Final = 128

#: The address of a route, and the tag of a writer.
_Writer = tuple[str, bytes]


@dataclass(frozen=True, slots=True)
class ScanPlan:
    """The ranges to read, and the parts of them in which a writer's entries need not be opened."""

    ranges: list[SeqRange]
    skipped: Mapping[_Writer, list[SeqRange]]
    #: shared with another plan of the query, which reads the same newest entries
    tail: KeptTail | None = None

    def up_to(self, seq: int) -> ScanPlan:
        """Return the plan without the entries after a number."""
        return ScanPlan(difference(self.ranges, [(seq + 1, END)]), self.skipped)

    def after(self, seq: int) -> ScanPlan:
        """Return the plan with only the entries after a number."""
        return ScanPlan(difference(self.ranges, [(0, seq)]), self.skipped)

    def accepts(self, entry: StreamMessage) -> bool:
        """Return whether an entry has to be opened."""
        try:
            writer = _writer(_address_of(entry), Header.parse(unpack(entry.data)[0]).sender_tag)
        except FrameRejected:
            return True
        return not overlaps(self.skipped.get(writer, ()), entry.seq, entry.seq)


class RouteIndex:
    """The index of a route, or of all its matches, for one query.

    :param states: the result of `DurableLog.layouts`, which must not be empty
    """

    def __init__(self, log: DurableLog, route: Route[Any], states: Mapping[str, RouteState]) -> None:
        self._log = log
        self.route = route
        self._routes = RouteFinder([route])
        self.states = states
        self.generation = next(iter(states.values())).generation
        layouts = {address: state.layout or RouteLayout("", 0, []) for address, state in states.items()}
        self._stream = next(iter(layouts.values())).stream
        self.newest_seq = max(state.newest.seq for state in states.values())
        #: after this message, any writer may have entries
        self._counted_seq = min(self.newest_seq, *(layout.counted_seq for layout in layouts.values()))
        self._extents = defaultdict[_Writer, list[SeqRange]](list)
        for address, layout in layouts.items():
            for writer, first, last in layout.extents:
                self._extents[_writer(address, writer)].append((first, last))
        self._loaded_bytes = Counter[_Writer]()
        self._is_loaded = False
        self._unindexed_mirrors = {
            address: state
            for address, state in states.items()
            if is_mirror(address) and state.delivery != "latest"
        }
        self.blocks: list[Block] = []

    async def load(self, on_progress: Callable[[], object], after_seq: int = 0) -> None:
        """Fetch the summaries after a message, once. It raises the errors of `EntryReaders.ranges`."""
        if self._is_loaded or sum(state.size_bytes for state in self.states.values()) < BLOCK_BYTES_MIN:
            return
        self._is_loaded = True
        covered = defaultdict[_Writer, list[SeqRange]](list)
        if after_seq:
            blocks = await self._fetch("summaries", (after_seq + 1, END), on_progress)
        else:
            blocks = await self._all_blocks(on_progress)
        for block in blocks:
            writer = block.route.address, block.writer
            # The first summary wins, so that a writer cannot retract events later.
            if not overlaps(covered[writer], *block.range):
                insort(covered[writer], block.range)
                # The keys that this query loads would make the node's copy larger than it is counted.
                is_whole = block.summary.keys is not None
                self.blocks.append(
                    block if is_whole else replace(block, summary=structs.replace(block.summary))
                )

    async def load_with_mirrors(self, on_progress: Callable[[], object]) -> None:
        """Like `load`, and index the mirrors. The node's first such call reads all their entries."""
        await self.load(on_progress)
        mirrors, self._unindexed_mirrors = self._unindexed_mirrors, {}
        if mirrors and sum(state.size_bytes for state in mirrors.values()) >= BLOCK_BYTES_MIN:
            self.blocks += await MirrorIndex(self._log, self.route, mirrors, self.generation).load(
                on_progress
            )

    async def _all_blocks(self, on_progress: Callable[[], object]) -> list[Block]:
        """Return the summaries that the node has kept, and fetch the newer ones."""
        name = self.route.address, self.generation, self._log.opener.revision
        blocks = [block for block in self._log.summaries.get(*name) if self._admit(block)]
        if blocks:
            # A broker that has lost the last one may have other entries under the numbers of any of them.
            last = blocks.pop()
            self._loaded_bytes[last.route.address, last.writer] -= last.size_bytes
            newer = await self._fetch("summaries", (last.seq, END), on_progress)
            is_intact = newer and (newer[0].seq, newer[0].stored_ns) == (last.seq, last.stored_ns)
            blocks = blocks + newer if is_intact else []
        if not blocks:
            self._loaded_bytes.clear()
            blocks = await self._fetch("summaries", (1, END), on_progress)
        # The voters have yet to name the writers of later summaries, so some of those may have been left out.
        self._log.summaries.put(*name, [block for block in blocks if block.seq <= self._counted_seq])
        return blocks

    def _admit(self, block: Block) -> bool:
        """Return whether a block is still stored, and fits into its writer's share of the memory."""
        writer = block.route.address, block.writer
        if writer not in self._extents or block.summary.last_seq <= self.states[writer[0]].expired_seq:
            return False
        self._loaded_bytes[writer] += block.size_bytes
        return self._loaded_bytes[writer] <= INDEX_BYTES_MAX // len(self._extents)

    async def load_keys(self, blocks: Iterable[Block], on_progress: Callable[[], object]) -> None:
        """Fetch the key lists that these blocks do not include. It raises the errors of `load`."""
        wanted = {(block.writer, block.range): block for block in blocks if block.summary.keys is None}
        if not wanted or self.route.placeholders:
            return
        first = min(block.summary.last_seq for block in wanted.values())
        last = max(block.seq for block in wanted.values())
        for copy in await self._fetch("keys", (first, last), on_progress):
            if (block := wanted.pop((copy.writer, copy.range), None)) is not None and copy.seq < block.seq:
                block.summary.keys = copy.summary.keys

    async def _fetch(
        self, part: IndexPart, within: SeqRange, on_progress: Callable[[], object]
    ) -> list[Block]:
        blocks: list[Block] = []
        reader = self._log.readers.ranges(self.route, [within], self.generation, part)
        try:
            while not reader.caught_up:
                if (message := await reader.poll()) is None:
                    continue
                # Without its summary, a block is scanned. That also reports a missing key as a gap.
                with contextlib.suppress(FrameRejected, GrantDenied):
                    if (block := await self._open(message)) is not None:
                        blocks.append(block)
                on_progress()
                await asyncio.sleep(0)
        finally:
            await reader.close()
        return blocks

    async def _open(self, message: StreamMessage) -> Block | None:
        frame = unpack(message.data)[0]
        writer = address, tag = _address_of(message), Header.parse(frame).sender_tag
        route = self._routes.get(address)
        if route is None or writer not in self._extents or route.addr.site is not None:
            return None
        if (identity := await self._log.writers.identity(route.addr, tag)) is None:
            return None
        opened = await self._log.opener.open_bound(
            route, summary_address(route.addr), frame, identity, payloads=False
        )
        if opened is None:
            return None
        summary = SUMMARY.decode_untrusted(EntryHeader.unwrap(opened.meta)[1])
        if summary.stream != self._stream or not 0 < summary.first_seq <= summary.last_seq < message.seq:
            return None
        block = Block(route, tag, summary, message.seq, message.time_ns, len(opened.meta))
        return block if self._admit(block) else None

    def plan(self, wanted: Sequence[Block], *, unindexed: bool = True) -> ScanPlan:
        """Return the plan that reads some of the blocks.

        :param unindexed: whether it also reads the entries that no summary covers
        """
        if unindexed and len(wanted) == len(self.blocks):
            return ScanPlan([(1, END)], {})
        covered = _by_writer(self.blocks)
        selected = _by_writer(wanted)
        ranges = [(self._counted_seq + 1, END)] if unindexed else []
        skipped: dict[_Writer, list[SeqRange]] = {}
        # The extents of many runs are merged, and then include the summaries between those.
        summaries = union(
            (block.seq, block.seq) for block in self.blocks if block.seq > block.summary.last_seq
        )
        for writer, extents in self._extents.items():
            rest = (
                difference(difference(union(extents), covered.get(writer, ())), summaries)
                if unindexed
                else []
            )
            needed = coalesce(union([*rest, *selected.get(writer, ())]), RANGES_MAX)
            skipped[writer] = difference(covered.get(writer, ()), needed)
            ranges += needed
        ranges = coalesce(union(ranges), RANGES_MAX)
        met = {writer: own for writer, own in skipped.items() if any(overlaps(ranges, *part) for part in own)}
        return ScanPlan(ranges, met)


def _by_writer(blocks: Iterable[Block]) -> dict[_Writer, list[SeqRange]]:
    ranges = defaultdict[_Writer, list[SeqRange]](list)
    for block in blocks:
        ranges[block.route.address, block.writer].append(block.range)
    return {writer: union(of_writer) for writer, of_writer in ranges.items()}


def _writer(address: str, tag: bytes) -> _Writer:
    return address, ANY_LINK if is_mirror(address) else tag


def _address_of(message: StreamMessage) -> str:
    return message.subject.split(".", 4)[-1]
