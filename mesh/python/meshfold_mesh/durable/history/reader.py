"""`HistoryReader`: reads the stored events of a time range and a key, in the order of the stream.

The results that are still provisional follow all other events. All pages apply the corrections that were
stored before the first one, and no later ones, so that each reading appears once.
"""

from array import array
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import filterfalse
from typing import Any, Final

from meshfold_core.errors import GrantDenied, WiringError
from meshfold_core.history.encoded_events import DecodeEvents
from meshfold_core.history.gap import Gap
from meshfold_core.model.event import Event
from meshfold_core.model.versions import CORRECTIONS_LEVEL, CurrentVersions
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.range_reader import KeptTail
from meshfold_mesh.durable.history.corrections import collect_corrections
from meshfold_mesh.durable.history.cursor import Cursor
from meshfold_mesh.durable.history.index import RouteIndex, ScanPlan
from meshfold_mesh.durable.history.provisional import WithheldResults, provisional_results
from meshfold_mesh.durable.history.rejected_frames import RejectedFrames
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.ranges import END
from meshfold_mesh.durable.reading.broker_batches import ASK_S
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import filter_batch

__all__ = ("HistoryReader", "TakeEvents")

#: A page ends after the batch with which its values reach this size.
PAGE_BYTES: Final = 32 * 1024 * 1024

#: Gets the selected events of a batch, which may be none, and the progress of the query, from 0 to 1. The
#: third argument decodes them again, if that takes less memory than keeping them.
TakeEvents = Callable[[list[Event[Any]], float, DecodeEvents | None], Awaitable[None]]
_Events = list[Event[Any]]


class HistoryReader:
    """Reads a whole history, or one page of it.

    :param cursor: where to continue. It advances as events are read
    :param limit: the size of the page, or None to read to the end
    :param replaced: whether to return all versions that are not erased, and not only the current ones
    :param is_raw: whether to return even the erased ones. That saves the pass which collects the corrections
    :param select: returns the wanted events of a batch. It takes the place of the condition on the device
    """

    def __init__(
        self,
        scanner: Scanner,
        selection: Selection,
        cursor: Cursor,
        limit: int | None = None,
        *,
        replaced: bool = False,
        is_raw: bool = False,
        select: Callable[[Batch, _Events], _Events] | None = None,
    ) -> None:
        self._select_events = select
        self._replaced = replaced
        self._is_raw = is_raw
        #: With `is_raw`, these are the corrections that it has read so far.
        self.versions = CurrentVersions()
        #: see `ReportedGaps.record`
        self.gap_sources: dict[bytes, int] = {}
        self._scanner = scanner
        self._selection = selection
        self._cursor = cursor
        self._events_left = limit
        self._page_bytes = 0
        self._withheld = WithheldResults(cursor.provisional)
        self._rejected = RejectedFrames(scanner.route, cursor.seen)

    async def run(self, take: TakeEvents) -> list[Gap] | None:
        """Return the gaps, or None if the page is full. It raises the errors of `Node.history`."""
        gaps = await self._scanner.run(lambda: self._run(take))
        if gaps is None:
            self._rejected.flush(self._cursor.ranges[0][0] if self._cursor.ranges else END)
        return gaps

    async def _run(self, take: TakeEvents) -> list[Gap] | None:
        cursor = self._cursor
        index = await self._require_index()
        tail = None if self._is_raw else await self._collect_corrections(index)
        wanted = None
        plan = ScanPlan(cursor.ranges, {})
        if cursor.generation != index.generation:
            wanted = await self._wanted_blocks(index)
            plan = index.plan(wanted)
            cursor.generation = index.generation
            cursor.ranges = plan.ranges
            cursor.newest_seq = index.newest_seq
            cursor.total = cursor.remaining
            cursor.provisional.last_seq = index.newest_seq
        if plan.ranges and not await self._read(index, replace(plan, tail=tail), take):
            return None
        cursor.ranges = []
        if wanted is None:
            wanted = await self._wanted_blocks(index)
        # The search for provisional results loads further blocks, which say nothing about gaps.
        blocks = list(index.blocks)
        if not await self._read_provisional(index, take):
            return None
        return await self._gaps(index, blocks, set(wanted))

    async def _wanted_blocks(self, index: RouteIndex) -> list[Block]:
        blocks = await self._scanner.blocks(index, self._selection)
        if self._scanner.route.addr.site is not None:
            # The superseded results of a mirror show whether their successors have arrived.
            return blocks
        return list(filterfalse(self._is_superseded, blocks))

    def _is_superseded(self, block: Block) -> bool:
        """Return whether a block has only superseded events, and no gaps."""
        summary = block.summary
        superseded_ns = self._scanner.log.supersessions.superseded_ns_of_run
        return (
            bool(summary.events)
            and summary.min_ns < NEVER
            and summary.gaps_ns is None
            and all(
                superseded_ns(block.route.address, own.producer(block.writer), own.incarnation)
                <= summary.min_ns
                for own in summary.events
            )
        )

    async def _collect_corrections(self, index: RouteIndex) -> KeptTail | None:
        """Return the newest entries, if that has fetched them."""
        scanner = self._scanner
        cursor = self._cursor
        if scanner.log.format_level < CORRECTIONS_LEVEL and scanner.route.addr.site is None:
            return None
        ranges = cursor.corrections if cursor.generation == index.generation else None
        tail = KeptTail()
        self.versions, cursor.corrections = await collect_corrections(
            scanner, index, self._selection, ranges, tail
        )
        return tail if tail.following else None

    async def _require_index(self) -> RouteIndex:
        text = self._scanner.route.text
        index = await self._scanner.index(self._selection.device)
        if index is None:
            raise WiringError(
                f"no events of {text} are stored",
                fix="`meshfold route ls` lists the stored routes; a route is stored if it has `retention`",
                item=text,
            )
        if all(state.delivery == "latest" for state in index.states.values()):
            raise WiringError(
                f"{text} keeps only its latest values, so it has no history",
                fix="use node.latest to get the latest values",
                item=text,
            )
        return index

    async def _read(self, index: RouteIndex, plan: ScanPlan, take: TakeEvents) -> bool:
        """Return whether the end was reached."""
        cursor = self._cursor
        offset = cursor.seen.offset()
        settings = ReaderSettings(
            gaps=True,
            selection=self._selection[:3],
            on_unreadable=cursor.seen.record_unreadable,
            on_rejected=self._rejected.record,
        )
        is_whole = True
        async with self._scanner.read(index, plan, offset, settings) as batches:
            async for batch in batches:
                if batch.is_progress:
                    with self._scanner.rejecting_malformed(batch, settings):
                        self._record_gaps(batch)
                    continue
                events: list[Event[Any]] = []
                decode = None
                with self._scanner.rejecting_malformed(batch, settings):
                    indices = filter_batch(batch.meta, *self._selection[:3])
                    del indices[: bisect_left(indices, batch.seen)]
                    events, is_whole = self._select(batch, indices)
                    if len(events) == len(indices) > max(1, batch.count // 2):
                        decode = self._scanner.decoder(batch, array("I", indices))
                cursor.has_events |= bool(events)
                await take(events, cursor.progress, decode)
                if not is_whole:
                    break
                cursor.advance(offset.stream_offset.seq)
                cursor.provisional.last_seq = max(cursor.provisional.last_seq, batch.seq)
        self._withheld.flush()
        return is_whole

    def _record_gaps(self, report: Batch) -> None:
        route = self._scanner.route
        device = route.addr.device_of(report.route.addr) if route.placeholders else None
        superseded_ns = self._scanner.log.supersessions.superseded_ns(report)
        self.gap_sources |= self._cursor.seen.reported.record(report, self._selection, device, superseded_ns)

    async def _read_provisional(self, index: RouteIndex, take: TakeEvents) -> bool:
        """Return whether all provisional results fit into the page."""
        span = self._cursor.provisional
        events = await provisional_results(self._scanner, index, self._selection, span)
        count = 0
        while count < len(events) and self._has_room:
            self._count(events[count : count + 1])
            count += 1
        if count:
            self._cursor.has_events = True
            span.after = events[count - 1].time, events[count - 1].id
        span.times = (events[count].time, events[-1].time) if count < len(events) else None
        await take(events[:count], 1.0, None)
        return span.times is None

    @property
    def _has_room(self) -> bool:
        return self._events_left is None or (self._events_left > 0 and self._page_bytes < PAGE_BYTES)

    def _count(self, events: list[Event[Any]]) -> None:
        if self._events_left is not None:
            self._events_left -= len(events)
            self._page_bytes += sum(event.payload_size for event in events)

    def _decode(self, batch: Batch, indices: list[int]) -> tuple[_Events, _Events, _Events]:
        """Return the selected events with a usable value, the others, and the final ones among the first."""
        events, unusable = self._scanner.decode(batch, indices)
        if self._select_events is not None:
            events, unusable = self._select_events(batch, events), self._select_events(batch, unusable)
        elif (device := self._selection.device) is not None:
            events, unusable = (
                [event for event in some if event.device == device] for some in (events, unusable)
            )
        if self._is_raw:
            self.versions.add(events)
            self.versions.add(unusable)
        elif self._replaced:
            events, unusable = self._unerased(events), self._unerased(unusable)
        else:
            events, unusable = self.versions.select(events), self.versions.select(unusable)
        return events, unusable, [event for event in events if not event.provisional]

    def _unerased(self, events: _Events) -> _Events:
        return list(filterfalse(self.versions.is_erased, events)) if self.versions.erasures else events

    def _select(self, batch: Batch, indices: list[int]) -> tuple[list[Event[Any]], bool]:
        """Return the selected events of a batch that fit into the page, and whether that is all of them."""
        seen = self._cursor.seen
        # One more event than the page takes shows that it is full.
        count = len(indices) if self._events_left is None else self._events_left + 1
        events, unusable, final = self._decode(batch, indices[:count])
        if len(final) < count < len(indices):
            events, unusable, final = self._decode(batch, indices)
        if final and not self._has_room:
            return [], False
        last = None
        if self._events_left is not None and len(final) > self._events_left:
            final = final[: self._events_left]
            last = final[-1]
            events = [event for event in events if event.seq <= last.seq]
        self._count(final)
        self._withheld.record(events)
        seen.record_read(batch, last)
        if batch.route.addr.site is not None:
            seen.record_version(batch, self._scanner.log.supersessions.superseded_ns(batch))
        for event in unusable:
            if last is None or event.seq < last.seq:
                seen.record_unusable(event)
        return final, last is None

    async def _gaps(self, index: RouteIndex, blocks: list[Block], wanted: set[Block]) -> list[Gap]:
        scanner = self._scanner
        cursor = self._cursor
        for block in blocks:
            summary = block.summary
            expired_seq = index.states[block.route.address].expired_seq
            is_whole = expired_seq < summary.first_seq and summary.last_seq <= cursor.newest_seq
            if block not in wanted:
                cursor.seen.record_skipped(block, expired_seq)
            elif is_whole and summary.generation == index.generation and not scanner.since_ns:
                cursor.seen.record_expected(block)
        self._rejected.flush(END)
        gaps = list(filter(self._selection.touches, cursor.seen.gaps(index.states, scanner.since_ns)))
        if not (index.route.placeholders or index.route.local) and any(gap.reason == "lost" for gap in gaps):
            # The voters then check the route, so that its producers can refill it.
            await scanner.log.route_states.state(index.route.address, ASK_S, index.newest_seq)
        if not cursor.has_events and any(gap.reason in ("no_key", "schema") for gap in gaps):
            raise scanner.refusal or GrantDenied(
                f"this node may read nothing of {scanner.route.text} in this time range,"
                " because its permission was granted later",
                fix="add `reads_since` to its role in rules.toml, and run `meshfold rules apply`",
                action="REPLAY_READ",
                route=scanner.route.text,
            )
        return [*gaps, *cursor.seen.reported.gaps(scanner.log.name_of)]
