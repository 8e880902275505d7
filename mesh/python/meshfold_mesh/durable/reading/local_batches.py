"""Reads batches from the outboxes of the reader's own node, without the broker or a voter.

The batches pass through the same `Deduplicator` as those from the broker, so whichever copy arrives second is
dropped. An offline node thus runs its consumers without a second queue, which would write each event twice,
and need its own retention and shredding.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import (
    EARLIER_RUNS,
    TIMES,
    SourceKey,
    producer_key_of,
    producer_of,
    route_of,
    run_key,
    source_key,
    subject_of,
)
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.disk.local_rows import LOCAL_GENERATION, LocalOutboxes, is_report
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, SNAPSHOT_SCHEMA, EntryHeader, unpack
from meshfold_mesh.durable.reading.broker_batches import BrokerBatches
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.frames import StoredFrame
from meshfold_mesh.durable.reading.read_ahead import NextEvents, ReadAhead
from meshfold_mesh.durable.reading.row_reader import RowReader
from meshfold_native import JOINED_AHEAD_NS, JOINED_FRAMES_MAX
from meshfold_security import Header, Opened
from meshfold_security.epochs import pack_vector
from meshfold_security.reseal import DRAFT
from meshfold_security.stamps import Stamp

__all__ = ("LocalBatches",)

#: Seconds before a row that could not be used is retried. Meanwhile the broker may deliver it.
RETRY_S: Final = 1.0
#: Seconds for which the rows of earlier runs wait until the voters say whether they were purged.
TOMBSTONE_S: Final = 1.0
_DRAFT: Final = pack_vector(DRAFT)


class _Resumed(NamedTuple):
    """A run with unfinished events: when it started, and the first of those events."""

    source: SourceKey
    first_hlc: Stamp
    seq: int


def _entry(reader: RowReader, row: Row) -> StreamMessage:
    """A row has no number in the stream. Its time never falls, so it stays ahead after a wrong date."""
    now_ns = reader.rows.now_ms() * 10**6
    stored_ns = now_ns if row.at_ms * 10**6 > now_ns + JOINED_AHEAD_NS else row.at_ms * 10**6
    return StreamMessage(0, stored_ns, "", row.frames, {}, 0)


def _upcoming(reader: RowReader) -> Iterator[StreamMessage]:
    """Yield the next rows as entries, as long as each has one frame with events."""
    for row in islice(reader.queue, JOINED_FRAMES_MAX):
        is_single = int.from_bytes(row.frames[:4]) + 4 == len(row.frames)
        if row.number > reader.rows.written or not is_single or is_report(row):
            return
        yield _entry(reader, row)


class LocalBatches:
    """One task at a time may use it.

    :param broker: reads the same routes, with the same offset
    :param woken: is set when there may be something to do
    """

    def __init__(
        self,
        outboxes: LocalOutboxes,
        opener: StoredFrameOpener,
        broker: BrokerBatches,
        routes: Sequence[Route[Any]],
        woken: asyncio.Event,
    ) -> None:
        self._outboxes = outboxes
        self._opener = opener
        self._broker = broker
        self._offset = broker.deduplicator.offset
        self._given = routes
        self._local = [route for route in routes if route.local]
        self._routes = RouteFinder(routes)
        self._woken = woken
        self._now = asyncio.get_running_loop().time
        self._readers: list[RowReader] = []
        #: those that are not done, and those whose next row could not be used, with the time of that
        self._active: dict[RowReader, None] = {}
        self._blocked: dict[RowReader, float] = {}
        #: how many of the readable outboxes were looked at
        self._known = 0
        #: the readers whose rows may have been purged, and until when they wait to learn that
        self._unchecked: list[RowReader] = []
        self._check_until = 0.0
        self._resumed = [
            _Resumed(source, seen.first_hlc, seen.unfinished)
            for source, seen in self._offset.sources.items()
            if seen.unfinished
        ]
        self._ahead = ReadAhead(opener, broker.deduplicator)
        #: the rows that it has opened
        self._entries = deque[StreamMessage]()
        #: the reader of the last row
        self._last: RowReader | None = None
        outboxes.watchers[woken.set] = None

    def _on_written(self, reader: RowReader) -> None:
        self._active[reader] = None
        self._woken.set()

    @property
    def _has_all_outboxes(self) -> bool:
        return not self._outboxes.is_loading and self._known == len(self._outboxes.readable)

    @property
    def is_done(self) -> bool:
        """Whether all rows on disk were passed."""
        return self._has_all_outboxes and all(reader.is_done for reader in self._active)

    @property
    def is_idle(self) -> bool:
        """Whether all rows on disk were passed, or are left to the broker."""
        return self._has_all_outboxes and all(
            reader.is_done or reader.waits_since is not None or reader in self._blocked
            for reader in self._active
        )

    @property
    def needs_broker(self) -> bool:
        """Whether it waits for events that only the broker has."""
        return any(reader.waits_since is not None or reader in self._blocked for reader in self._active)

    @property
    def has_outboxes(self) -> bool:
        """Whether this node writes one of the routes."""
        return bool(self._readers)

    @property
    def is_confirmed(self) -> bool:
        """Whether the broker has all rows."""
        return all(reader.rows.confirmed >= reader.rows.written for reader in self._readers)

    def oldest_ms(self) -> int | None:
        """Return when the oldest row was written that waits in memory."""
        return min((reader.queue[0].at_ms for reader in self._active if reader.queue), default=None)

    def is_only_writer(self, *, or_may_be: bool = False) -> bool:
        """Return whether this node has an outbox of each route, and the offset knows no other writer.

        :param or_may_be: the permission to publish on a route counts as an outbox
        """
        written = {reader.route.address for reader in self._readers}
        if not all(
            route.local or route.address in written or (or_may_be and self._opener.may_own(route))
            for route in self._given
        ):
            return False
        tag = self._opener.tag
        sources = self._offset.sources
        for source in sources:
            producer = producer_of(source)
            if producer == TIMES and subject_of(source) != tag:
                return False
            is_foreign = producer not in (tag, TIMES, EARLIER_RUNS)
            if is_foreign and source_key(route_of(source), run_key(TIMES, tag)) not in sources:
                return False
        return True

    async def next_reader(self, *, is_disconnected: bool) -> RowReader | None:
        """Return the reader with the oldest row that may be read now.

        It raises the errors of `LocalStore`.
        """
        if self._outboxes.is_loading:
            return None
        self._add_readers()
        if self._unchecked:
            await self._check_for_purges(is_disconnected=is_disconnected)
        if self._offset.since_ns is None and not await self._begin_at_newest(is_disconnected=is_disconnected):
            return None
        for route in self._uncounted_routes():
            await self._begin_counting(route)
        for reader in list(self._active):
            if reader.has_to_seek(is_disconnected=is_disconnected):
                tests = [partial(self._is_before, reader, run) for run in self._resumed_in(reader)]
                await reader.seek(list(tests), is_disconnected=is_disconnected)
            await reader.fill()
            if reader.has_uncounted:
                reader.has_uncounted = False
                self._broker.missing.count_evicted(reader.route, self._outboxes.state(reader.route))
            reader.resume(self._broker.read_until_s, is_disconnected=is_disconnected)
            if reader.is_done:
                del self._active[reader]
        retry_before = self._now() - RETRY_S
        ready = [
            reader
            for reader in self._active
            if reader.head is not None and self._blocked.get(reader, retry_before) <= retry_before
        ]
        return min(ready, key=lambda reader: reader.queue[0].at_ms, default=None)

    async def _check_for_purges(self, *, is_disconnected: bool) -> None:
        if not is_disconnected:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self._check_until):
                    for reader in self._unchecked:
                        await self._outboxes.fetch_tombstone(reader.rows)
        self._unchecked.clear()

    def _uncounted_routes(self) -> list[Route[Any]]:
        counts = ((route, self._offset.passed.get(route.address)) for route in self._local)
        return [route for route, count in counts if count is None or count.generation != LOCAL_GENERATION]

    async def _begin_counting(self, route: Route[Any]) -> None:
        """Record how many events of a local route are before the first one that this reader wants."""
        state = self._outboxes.state(route)
        skipped = state.expired_events
        for reader in (own for own in self._readers if own.route == route and own.rows.is_local):
            await reader.seek([], is_disconnected=True)
            kept, wanted = [
                await reader.rows.store.totals(reader.rows.name, after or 0) for after in (0, reader.after)
            ]
            skipped += kept.events - wanted.events
        self._broker.missing.count_evicted(route, state, skipped)

    def _add_readers(self) -> None:
        readable = self._outboxes.readable
        for rows in readable[self._known :]:
            if (route := self._routes.get(rows.address.text)) is not None:
                reader = RowReader(
                    rows, route, self._offset, self._on_written, progress=self._broker.progress
                )
                self._readers.append(reader)
                if not rows.is_local and rows.last_at_start > rows.evicted[0]:
                    self._unchecked.append(reader)
                    self._check_until = self._now() + TOMBSTONE_S
                self._active[reader] = None
        self._known = len(readable)

    async def _begin_at_newest(self, *, is_disconnected: bool) -> bool:
        """Start at the newest row if the broker is unreachable, and return whether that happened.

        Otherwise the broker decides, because it knows the newest event of all writers.
        """
        if not (is_disconnected or len(self._local) == len(self._given)) or not self.is_only_writer():
            for reader in self._readers:
                reader.wait_for_broker(0)
            return False
        times_ms = [0]
        for rows in (reader.rows for reader in self._readers):
            number, at_ms = await rows.store.last_events(rows.name)
            times_ms.append(at_ms if number else rows.evicted[1] + 1)
        self._offset.since_ns = max(times_ms) * 10**6
        for reader in self._readers:
            reader.waits_since = None
        return True

    def _resumed_in(self, reader: RowReader) -> list[_Resumed]:
        tag = reader.route.addr.tag
        return [
            run
            for run in self._resumed
            if route_of(run.source) == tag
            and (producer_of(run.source) == self._opener.tag) == reader.rows.is_shared
        ]

    def _is_before(self, reader: RowReader, run: _Resumed, row: Row) -> bool:
        header = Header.parse(unpack(row.frames)[0])
        if header.hlc < run.first_hlc:
            return True
        if header.schema_id in (PROGRESS_SCHEMA, SNAPSHOT_SCHEMA):
            # It does not show its place in the run. The search then ends at an earlier row.
            return False
        opened = self._opener.open_row(reader.route, row, Action.OWN, reader.rows.keys)
        is_of_run = opened is not None and _source(reader.route, opened) == run.source
        return is_of_run and header.first_seq + header.n_events <= run.seq

    def take(self, reader: RowReader, *, join: bool) -> Batch | None:
        """Work on the next row of a reader, and return its batch if that is new.

        :raises GrantDenied: if this node may no longer read the route
        """
        route = reader.route
        action = self._broker.action_for(route)
        self._opener.require(action, route)
        if join and reader is self._last and (events := self._next_events(reader)) is not None:
            frames = (entry.data[4:] for entry, _ in events.ends)
            opened = events.writer.opened(events.content)
            description = events.writer.last.description
            batch = events.with_times(self._add(events.entry, route, frames, opened, description))
            for _ in events.ends:
                self._entries.popleft()
                reader.advance()
            return batch
        self._ahead.forget()
        self._entries.clear()
        self._last = reader
        row = reader.queue[0]
        try:
            is_purged = reader.rows.is_purged(row)
            is_passed, batch = (True, None) if is_purged else self._take_row(reader, row, action)
        except FrameRejected as error:
            self._broker.reject(error.reason, route.text)
            is_passed = True
            batch = None
        if is_passed:
            self._blocked.pop(reader, None)
            reader.advance()
        elif row.number <= reader.rows.confirmed and not route.local:
            # The broker has this row, and says what is before it.
            self._blocked.pop(reader, None)
            reader.leave_to_broker()
        else:
            self._blocked[reader] = self._now()
        return batch

    def _take_row(self, reader: RowReader, row: Row, action: Action) -> tuple[bool, Batch | None]:
        """Return whether a row can be passed, and its batch."""
        route = reader.route
        deduplicator = self._broker.deduplicator
        frames = unpack(row.frames)
        header = Header.parse(frames[0])
        if header.schema_id == PROGRESS_SCHEMA:
            return self._take_report(reader, row, action) if self._broker.progress else (True, None)
        if header.schema_id == SNAPSHOT_SCHEMA or (
            reader.rows.is_shared and deduplicator.has_numbers(route, header)
        ):
            return True, None
        try:
            opened = self._opener.open_row(route, row, action, reader.rows.keys)
        except KeyMissing:
            is_shredded = reader.rows.keys.is_shredded(header.key_epochs)
            if is_shredded and not deduplicator.has(route, header):
                deduplicator.add_unreadable(route, header, is_forged=False)
            return is_shredded, None
        if opened is None:
            return True, None
        envelope = EntryHeader.unwrap(opened.meta)[0]
        if (
            envelope.producer_id is not None
            and not (reader.follows_gap or route.local)
            and self._lacks_earlier_events(route, opened)
        ):
            return False, None
        description = reader.rows.description(header.schema_id) or envelope.description
        if not description and header.schema_id != route.schema.id:
            return False, None
        if header.key_epochs != _DRAFT:
            self._offset.first_keys.setdefault(route.address, header.key_epochs)
        frame = StoredFrame(_entry(reader, row), route, frames[-1])
        batch = self._add(frame.entry, route, [frame.data], opened, description)
        if batch is not None and len(frames) == 1 and not batch.findings.late and header.key_epochs != _DRAFT:
            self._ahead.record(frame, action, opened, batch)
        return True, batch

    def _take_report(self, reader: RowReader, row: Row, action: Action) -> tuple[bool, Batch | None]:
        """As `_take_row`, for a progress report."""
        route = reader.route
        deduplicator = self._broker.deduplicator
        try:
            opened = self._opener.open_row(route, row, action, reader.rows.keys)
        except KeyMissing:
            return reader.rows.keys.is_shredded(Header.parse(unpack(row.frames)[0]).key_epochs), None
        if opened is None:
            return True, None
        producer_id = EntryHeader.unwrap(opened.meta)[0].producer_id
        if producer_id is not None and producer_id.group and not reader.follows_gap:
            # Another member of the group may have written earlier events, which only the broker has.
            name = producer_key_of(_source(route, opened))
            if not deduplicator.has_report_from_broker(name, opened.header.hlc):
                return False, None
        report = deduplicator.add(_entry(reader, row), route, opened, b"")
        return True, self._broker.missing.count_own(report) if report and report.findings.missed else report

    def _lacks_earlier_events(self, route: Route[Any], opened: Opened) -> bool:
        """Other nodes may have written a part of the numbers of a producer id."""
        offset = self._offset
        source = _source(route, opened)
        seen = offset.sources.get(source)
        if (seen is None or seen.is_skipped) and (
            offset.since_ns or offset.is_of_earlier_run(source, opened.header.hlc)
        ):
            return False
        envelope = EntryHeader.unwrap(opened.meta)[0]
        position = envelope.position if envelope.producer_id and envelope.producer_id.group else None
        if seen is None and position is not None and position.incarnation:
            earlier = source_key(route.addr.tag, run_key(producer_of(source), position.incarnation))
            return bool(position.seq) and not offset.has(earlier, position.seq, position.seq)
        return opened.header.first_seq > (0 if seen is None else seen.last) + 1

    def _add(
        self,
        entry: StreamMessage,
        route: Route[Any],
        frames: Iterable[bytes],
        opened: Opened,
        description: bytes,
    ) -> Batch | None:
        broker = self._broker
        duplicates = broker.deduplicator.duplicates
        batch = broker.deduplicator.add(entry, route, opened, description)
        broker.deduplicator.duplicates = duplicates
        if batch is None:
            return None
        if not (route.local or broker.entries.is_bypassed):
            broker.expect_copies(frames)
        return broker.missing.count_own(batch)

    def _next_events(self, reader: RowReader) -> NextEvents | None:
        entries = self._entries
        if not entries or entries[0].data != reader.queue[0].frames:
            entries = self._entries = deque(_upcoming(reader) if len(reader.queue) > 1 else ())
        self._ahead.check_revision()
        return self._ahead.next_events(entries[0], 0, entries.__iter__, join=True) if entries else None

    def close(self) -> None:
        """Stop listening. Idempotent."""
        self._outboxes.watchers.pop(self._woken.set, None)
        for reader in self._readers:
            reader.close()


def _source(route: Route[Any], opened: Opened) -> SourceKey:
    return source_key(route.addr.tag, run_key(*EntryHeader.unwrap(opened.meta)[0].ids(opened.header)))
