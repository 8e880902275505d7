"""The events of a durable route that wait in memory until they are encrypted for its outbox.

On a busy route, the events that a caller waits for join the **open batch**. Each version of it is written to
disk as an `OpenRow`, and only the last one is sent.

Invariant: every offered event is encrypted, pending, or counted as lost. Each loss is raised as an error
once.
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from meshfold_core.errors import QueueFull, TooLarge
from meshfold_core.graph import Graph
from meshfold_core.model.policy import FlowPolicy
from meshfold_mesh.durable.disk.write_ahead_log import OpenRow, Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import OFFSET_BYTES, EntryHeader
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_native import Batch, EdgeCounters, join_batches
from meshfold_security.stamps import Stamp, stamp_end_ns, stamp_ms

__all__ = ("TAP_EVENTS_MAX", "SealingQueue", "with_meta")

FRAME_EVENTS_MAX: Final = 4096
FRAME_BYTES_MAX: Final = 600 * 1024
#: Events that wait in memory for the disk. Beyond that `publish` raises or waits.
TAP_EVENTS_MAX: Final = 262_144
#: A larger batch does not stay open, so that each version takes one block on disk.
OPEN_BYTES_MAX: Final = 3 * 1024


class _JoinedBatch(msgspec.Struct, frozen=True):
    first_seq: int
    last_seq: int
    count: int
    meta: bytes
    payload: bytes
    mixed_sources: bool
    time_max: int


def with_meta(batch: Batch, meta: bytes) -> _JoinedBatch:
    """Return a batch with another metadata section."""
    return _JoinedBatch(
        batch.first_seq, batch.last_seq, batch.count, meta, batch.payload, batch.mixed_sources, batch.time_max
    )


def _is_small(batch: Batch | _JoinedBatch) -> bool:
    return len(batch.meta) + len(batch.payload) <= OPEN_BYTES_MAX


class SealingQueue:
    """The tap of one durable route.

    :param writer: has the outbox of the encrypted batches
    :param on_ready: called in the publisher's thread when the queue is no longer empty
    """

    def __init__(
        self,
        graph: Graph,
        log: DurableLog,
        writer: RouteWriter,
        envelope: EntryHeader,
        flow: FlowPolicy,
        on_ready: Callable[[], None],
    ) -> None:
        self._log = log
        self._writer = writer
        self._route = writer.route
        self._envelope = envelope
        self._source = self._route.addr.tag, graph.producer, graph.incarnation
        self._open: Batch | _JoinedBatch | None = None
        self._published = graph.flow.published
        self._before_seq = self._published(self._route)
        self.tap = graph.links.tap(
            self._route, capacity=TAP_EVENTS_MAX, flow=flow, own=True, on_ready=on_ready
        )
        #: the last event that was encrypted, and the last one that somebody has waited for
        self.sealed_seq = 0
        self.awaited_seq = 0
        self.too_large = 0
        #: see `BatchWriter.offsets`
        self.offsets: Mapping[int, bytes] = {}
        self.is_of_source = False
        #: lost events that `raise_for_lost` has reported
        self._reported = 0
        self._final: EdgeCounters | None = None

    def last_seq(self) -> int:
        """The last event that was published since this queue was created, or 0 if there is none."""
        seq = self._published(self._route)
        return seq if seq > self._before_seq else 0

    @property
    def open_events(self) -> int:
        """The number of events in the open batch."""
        return 0 if self._open is None else self._open.count

    def is_synced(self, seq: int) -> bool:
        """Return whether a version of the open batch that is on disk covers the events up to a number."""
        synced = self._writer.outbox.synced_events
        return self._open is not None and synced > 0 and seq < self._open.first_seq + synced

    def seal(
        self,
        events_max: int,
        stamp: Stamp,
        rows: list[Row],
        describe: Callable[[Batch], bytes | None],
        *,
        as_draft: bool,
        keep_open: bool,
    ) -> int:
        """Encrypt the next batch as `BatchSealer.seal` does, and add it to `rows`. Return its events.

        :param describe: returns the metadata of new events, if it changes. It may add reports to `rows`
        :param keep_open: let later events join the batch, if it is small
        """
        earlier = self._open
        self._open = None
        drained = self.tap.drain(min(events_max, FRAME_EVENTS_MAX), FRAME_BYTES_MAX)
        batch = with_meta(drained, meta) if drained and (meta := describe(drained)) else drained
        stamp = max(stamp, Stamp(self._writer.outbox.stamp + 1))
        batches = [part for part in (earlier, batch) if part is not None]
        if earlier and batch and _is_small(batch) and batch.first_seq == earlier.last_seq + 1:
            batches = [self._join(earlier, batch)]
        if keep_open and len(batches) == 1 and _is_small(batches[0]):
            self._open = batches[0]
        for part in batches:
            self._seal(part, stamp, rows, as_draft=as_draft)
        if self._open is None and self.last_seq() > self.sealed_seq:
            counters = self.tap.counters()
            if counters.dropped and not counters.pending:
                self._skip_to(self._before_seq + counters.offered, stamp)
        return sum(part.count for part in batches)

    def _skip_to(self, seq: int, stamp: Stamp) -> None:
        """Advance the position past dropped events, so that readers find a gap."""
        outbox = self._writer.outbox
        now_ns = stamp_end_ns(stamp)
        if (outbox.position.incarnation, outbox.position.seq) != (self._source[2], seq):
            outbox.position = outbox.position.after(self._source[2], seq, now_ns, now_ns)

    def _join(self, first: Batch | _JoinedBatch, second: Batch | _JoinedBatch) -> _JoinedBatch:
        sections = [(part.meta, part.payload, part.count) for part in (first, second)]
        meta, payload = join_batches(sections, self._source, first.first_seq)
        is_mixed = first.mixed_sources or second.mixed_sources
        return _JoinedBatch(
            first.first_seq,
            second.last_seq,
            first.count + second.count,
            meta,
            payload,
            is_mixed,
            max(first.time_max, second.time_max),
        )

    def _seal(self, batch: Batch | _JoinedBatch, stamp: Stamp, rows: list[Row], *, as_draft: bool) -> None:
        outbox = self._writer.outbox
        incarnation = self._source[2]
        sealed_ms = stamp_ms(stamp)
        if batch.first_seq - 1 > max(self.sealed_seq, self._before_seq):
            self._skip_to(batch.first_seq - 1, stamp)
        position = self._writer.position
        envelope = EntryHeader(
            self._envelope.token,
            position=position and self._writer.stated(position.before(incarnation, batch.first_seq)),
            offsets=self._offsets_of(batch),
        )
        if batch is not self._open:
            outbox.position = outbox.position.after(
                incarnation, batch.last_seq, batch.time_max, sealed_ms * 10**6
            )
            self.sealed_seq = batch.last_seq
        try:
            frames = self._log.sealer.seal(
                self._route,
                batch,
                stamp,
                envelope,
                as_draft=as_draft,
                link=outbox.link,
                is_of_source=self.is_of_source,
            )
        except TooLarge:
            self.too_large += batch.count
            return
        create_row = outbox.open_row if batch is self._open else outbox.add
        rows.append(create_row(frames, batch.count, sealed_ms))
        outbox.stamp = stamp

    def _offsets_of(self, batch: Batch | _JoinedBatch) -> bytes:
        if not self.offsets:
            return b""
        none = bytes(OFFSET_BYTES)
        return b"".join([self.offsets.get(seq, none) for seq in range(batch.first_seq, batch.last_seq + 1)])

    def raise_for_lost(self) -> None:
        """Check that no events were lost since the last call.

        :raises QueueFull: if some were
        """
        if lost := self.too_large + sum(self.counters().dropped.values()) - self._reported:
            self._reported += lost
            what = f"{lost} events of {self._route.text} were dropped before they were stored"
            raise QueueFull(
                what,
                fix="see the `counters` of the publisher for the reasons",
                route=self._route.text,
                capacity=TAP_EVENTS_MAX,
            )

    def counters(self) -> EdgeCounters:
        """The events that were offered, taken and dropped, and those that wait."""
        return self._final or self.tap.counters()

    def close(self) -> int:
        """Close the tap. Return the number of events that are not on disk, and count them as dropped."""
        last = self.tap.counters()
        self.tap.close()
        staged = sum(row.events for row in self._writer.staged if not isinstance(row, OpenRow))
        lost = last.pending + staged + self.open_events - self._writer.outbox.synced_events
        self._open = None
        dropped = {**last.dropped, "closed": lost} if lost else last.dropped
        self._final = EdgeCounters(last.offered, last.delivered + last.pending - lost, dropped)
        return lost
