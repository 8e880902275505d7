"""Turns decrypted frames into batches, drops duplicates, and advances an offset past them."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from meshfold_core.errors import DecodeError, FrameRejected
from meshfold_core.model.registry import FrameKind
from meshfold_core.model.route import Route
from meshfold_core.ports.invariants import register_invariants
from meshfold_mesh.base.producer_keys import (
    TIMES,
    ProducerKey,
    SourceKey,
    producer_key,
    producer_key_of,
    run_key,
    seed_key,
    source_key,
)
from meshfold_mesh.delivery.batch import NO_SEED, Batch
from meshfold_mesh.delivery.reader_findings import ReaderFindings
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import (
    PROGRESS_SCHEMA,
    REFILL_HEADER,
    SNAPSHOT_SCHEMA,
    EntryHeader,
    is_announcement,
    is_replaceable,
    is_retirement,
    is_statement,
    stop_until_ns,
)
from meshfold_mesh.durable.offset import ReaderOffset, SequenceRanges
from meshfold_mesh.durable.reading.absent_writers import AbsentWriters
from meshfold_mesh.durable.reading.correction_authors import has_forbidden_correction
from meshfold_mesh.durable.reading.gap_detector import GapDetector
from meshfold_mesh.durable.reading.home_position import HomeEntry, HomePosition
from meshfold_mesh.durable.reading.last_events import report_of_statement
from meshfold_mesh.durable.reading.missing_events import MissingEvents
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.member.enrolment.enrolment import Predecessors
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_native import batch_corrections
from meshfold_security import Header, Opened
from meshfold_security.chunks import Chunk, Reassembler
from meshfold_security.frame import HLC, N_EVENTS, Flags
from meshfold_security.stamps import NO_STAMP, Stamp

__all__ = ("Deduplicator", "SteadyWriter", "chunk_of")

#: Entries for which the offset stays before a batch whose chunks are incomplete.
CHUNK_ENTRIES_MAX: Final = 65_536


def chunk_of(route: Route[Any], opened: Opened) -> tuple[tuple[bytes, bytes, bytes, int], Chunk]:
    """Return the arguments of `Reassembler.add` for a chunk."""
    header = opened.header
    # The metadata of a chunk ends with the name of its batch.
    key = route.addr.digest, opened.sender.tag, opened.meta[-32:], header.first_seq
    return key, Chunk(opened.meta, opened.payload or b"", bool(header.flags & Flags.LAST))


class SteadyWriter(NamedTuple):
    """What the batches of a node have in common while each states that it follows the previous one."""

    #: one of them, without its sections
    batch: Batch
    source: SourceKey
    name: str
    #: see `ProducerPosition`
    earlier_events: int
    #: the bytes of the metadata section that precede the batch
    envelope_bytes: int


class Deduplicator:
    """Tracks what one reader has received from the stream.

    :param reject: counts a rejection by reason and route
    :param fingerprint: that of this mesh
    :param own_tag: the tag of this node, if its outboxes are read
    :param predecessors: the nodes that it replaces, in the same case
    :param missing: knows what the voters have said about the routes
    :param held_after: if frames can be held back: returns where a reader has to continue to get them
    """

    def __init__(
        self,
        offset: ReaderOffset,
        reject: Callable[[str, str], object],
        settings: ReaderSettings,
        *,
        fingerprint: str = "",
        own_tag: bytes = b"",
        predecessors: Predecessors | None = None,
        missing: MissingEvents | None = None,
        held_after: Callable[[], StreamOffset | None] | None = None,
    ) -> None:
        #: after the last batch that was returned
        self.offset = offset
        offset.track_changes()
        self._reject = reject
        self._fingerprint = fingerprint
        self.settings = settings
        self.own_tag = own_tag
        self._missing = missing
        self._held_after = held_after
        #: the number of the last entry that was read
        self.entry_seq = 0
        self._furthest_ns = offset.furthest[0]
        #: by source: the first number that an earlier run has left unfinished, and the last timestamp it read
        self._unfinished = {
            source: (seen.unfinished, seen.last_hlc)
            for source, seen in offset.sources.items()
            if seen.unfinished
        }
        #: the timestamp of the last progress report of this node that was read in
        #: this run, from an outbox and from the broker
        self._outbox_reports: dict[ProducerKey, Stamp] = {}
        self._broker_reports: dict[ProducerKey, Stamp] = {}
        self.absent = AbsentWriters(offset, predecessors)
        self.gaps = GapDetector(offset, settings, self.absent, missing.state if missing else lambda _: None)
        #: the last entry that was read, and the last one after which no chunks were missing
        self.finished = self.resumable = offset.stream_offset
        self._chunks = Reassembler()
        self._entries_since_chunk = 0
        #: events that were skipped because the reader had them, and because it gets no key for them
        self.duplicates = 0
        self.unreadable = 0
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that the offset of the reader is valid."""
        self.offset.check_invariants()

    def finish(self, entry: StreamMessage, count: int = 1) -> None:
        """Advance the offset past an entry, unless a reader that resumes there would miss chunks.

        :param count: the entries that were read since the last call
        """
        self.entry_seq = entry.seq
        self._entries_since_chunk += count
        if self._entries_since_chunk - count < CHUNK_ENTRIES_MAX <= self._entries_since_chunk:
            self._chunks = Reassembler()
        self.finished = StreamOffset(entry.seq, entry.time_ns)
        if self._held_after is not None:
            ahead = self.offset.read_ahead
            if entry.seq > ahead.seq or entry.time_ns > ahead.time_ns:
                self.offset.read_ahead = self.finished
        self.advance()

    def advance(self) -> None:
        """Move the offset as close to the last entry as the frames allow that are held back."""
        if len(self._chunks):
            return
        offset = self.offset
        offset.stream_offset = self.resumable = self.finished
        if self._held_after is not None and (held := self._held_after()) is not None:
            offset.stream_offset = min(held, self.finished, key=HomePosition.of)
        if offset.route_offsets and offset.stream_offset.time_ns > self._furthest_ns:
            offset.route_offsets = {}

    def has_numbers(self, route: Route[Any], header: Header) -> bool:
        """Return whether the reader has the events of a frame that has no producer id."""
        if header.schema_id == PROGRESS_SCHEMA:
            return False
        source = source_key(route.addr.tag, run_key(header.sender_tag, header.incarnation))
        last = header.first_seq + header.n_events - 1
        if header.schema_id != SNAPSHOT_SCHEMA and self.offset.has(
            source, header.first_seq, last, header.hlc
        ):
            return True
        return self.offset.is_of_earlier_run(source, header.hlc)

    def has(self, route: Route[Any], header: Header) -> bool:
        """Return whether the reader has the events of a frame, according to its header."""
        if self.has_numbers(route, header):
            return True
        # This may be a consumer's output that was stored again. Its producer id is encrypted, so its
        # timestamp has to identify it.
        times = source_key(route.addr.tag, run_key(TIMES, header.sender_tag))
        return self.offset.has(times, header.hlc, header.hlc, header.hlc)

    def add_unreadable(self, route: Route[Any], header: Header, *, is_forged: bool) -> None:
        """Pass the events of a frame whose key this node does not get.

        :param is_forged: whether the key has never existed
        """
        if header.schema_id not in (SNAPSHOT_SCHEMA, PROGRESS_SCHEMA):
            source = source_key(route.addr.tag, run_key(header.sender_tag, header.incarnation))
            self.offset.touch(source).add(header.first_seq, header.first_seq + header.n_events - 1)
            self.gaps.skip(
                producer_key_of(source), "lost" if route.address in self.offset.first_keys else "before_start"
            )
            self.unreadable += header.n_events
            self.offset.missed += header.n_events
            if self.settings.on_unreadable is not None:
                self.settings.on_unreadable(route, header)
            if is_forged and self.settings.on_forged_key is not None:
                self.settings.on_forged_key(header)

    def previous(self, route: Route[Any], opened: Opened) -> tuple[SequenceRanges | None, bool]:
        """Return what the reader has of the run of a frame, and whether the frame's position is ahead of it.

        A chunk shows neither its producer id nor its position.
        """
        header = opened.header
        envelope = EntryHeader() if header.kind is FrameKind.CHUNK else EntryHeader.unwrap(opened.meta)[0]
        source = source_key(route.addr.tag, run_key(*envelope.ids(header)))
        is_ahead = self.gaps.is_ahead(producer_key_of(source), envelope.position, header.first_seq)
        return self.offset.sources.get(source), is_ahead

    def whole(self, route: Route[Any], opened: Opened) -> Opened | None:
        """Return a frame that has a whole batch. For a chunk, return its batch if that is complete now."""
        header = opened.header
        if header.kind is not FrameKind.CHUNK:
            return opened
        self._entries_since_chunk = 0
        try:
            whole = self._chunks.add(*chunk_of(route, opened))
        except FrameRejected as error:
            # Usually it was stored twice. The other frames of its entry may still be new.
            self._reject(error.reason, route.text)
            return None
        return None if whole is None else Opened(header, opened.sender, *whole)

    def add(
        self,
        entry: StreamMessage,
        route: Route[Any],
        opened: Opened,
        description: bytes,
        *,
        home: HomeEntry | None = None,
        home_fingerprint: str = "",
    ) -> Batch | None:
        """Add a batch to the offset, and return it unless it was there, or has a forbidden correction.

        The caller has checked that its signer may use its producer group.

        :param description: of its schema, if that is known without the frame
        :param home: its entry at another site
        :param home_fingerprint: that of the mesh at that site
        """
        header = opened.header
        sender = header.sender_tag
        envelope, meta = EntryHeader.unwrap(opened.meta)
        token, producer_id, inline, position, offsets = envelope
        producer, incarnation = envelope.ids(header)
        first = header.first_seq
        count = header.n_events
        hlc = header.hlc
        last = first + count - 1
        batch = Batch(
            entry.seq,
            route,
            sender,
            producer,
            incarnation,
            first,
            count,
            header.schema_id,
            meta,
            opened.payload,
            token,
            hlc,
            description or inline,
            offsets,
            seed_key(producer_id.seed, producer_id.group) if producer_id else NO_SEED,
            entry.time_ns,
            0 if home is None else min(home.position.time_ns, entry.time_ns),
            entry.is_refilled or (home is not None and home.is_refilled),
        )
        if header.schema_id == SNAPSHOT_SCHEMA:
            return replace(batch, hlc=NO_STAMP)
        has_overtaken = home is not None and home.has_overtaken
        if header.schema_id == PROGRESS_SCHEMA:
            return self._add_report(batch, opened, envelope, has_overtaken=has_overtaken)
        if has_forbidden_correction(batch, opened.sender, home_fingerprint or self._fingerprint):
            self._reject("role", route.text)
            return None
        if producer_id is not None:
            times = self.offset.touch(source_key(route.addr.tag, run_key(TIMES, sender)))
            times.add(min(times.last or hlc, hlc), hlc)
        source = source_key(route.addr.tag, run_key(producer, incarnation))
        if self.offset.is_of_earlier_run(source, hlc):
            self.duplicates += count
            return None
        # A future time from one member of a group must not cover the later runs of the others.
        until_ms = entry.time_ns // 10**6 if producer_id and producer_id.group else None
        seen = self._touch(route, source, first, hlc, until_ms)
        highest = seen.last
        known = 0 if first > highest else seen.leading(first, last)
        if seen.is_skipped:
            highest = 0
        # Events that came from an outbox have no entry.
        previous_seq = seen.entry_seq or min(highest, 1)
        self.duplicates += known
        if known == count:
            return None
        unfinished, read_hlc = self._unfinished.get(source, (0, 0))
        is_repeated = 0 < unfinished <= last and hlc <= read_hlc
        findings = ReaderFindings(
            late=last < highest,
            was_missing=last < highest and not is_repeated,
            may_repeat=bool(self.offset.evicted) and self.offset.may_repeat(batch),
            previous_seq=previous_seq,
        )
        batch = self.gaps.check(
            replace(batch, seen=known, findings=findings),
            position,
            opened.sender.name,
            is_repeated=is_repeated,
            has_overtaken=has_overtaken,
        )
        if self.offset.since_ns and not highest:
            # A reader that began in the middle does not want the earlier events, even if they are stored
            # again. It does want those that it has missed since.
            states = batch.findings.states
            unwanted = first - 1 - (states[1].missing if states else 0)
            if unwanted > 0:
                seen.add(1, unwanted)
        seen.add(first, last)
        seen.entry_seq = entry.seq
        seen.is_skipped = False
        return batch

    def steady_writer(self, batch: Batch, opened: Opened) -> SteadyWriter | None:
        """Return the argument of `add_next` for the frames that have the same envelope as this one."""
        position = EntryHeader.unwrap(opened.meta)[0].position
        keeps_states = self.settings.progress or self.settings.lasting
        if position is None or position.incarnation or batch.seed or not keeps_states:
            return None
        return SteadyWriter(
            replace(batch, meta=b"", payload=None, seen=0),
            batch.source,
            opened.sender.name,
            position.earlier_events,
            len(opened.meta) - len(batch.meta),
        )

    def add_next(
        self, entry: StreamMessage, writer: SteadyWriter, content: tuple[bytes, bytes, bytes | None]
    ) -> Batch | None:
        """Return the result of `add` for a frame that directly follows the last numbers of its source.

        Return None, and change nothing, if the frame has corrections or may have any findings.
        """
        like, source, name, earlier_events, envelope_bytes = writer
        header, section, payload = content
        offset = self.offset
        seen = offset.sources[source]
        meta = section[envelope_bytes:]
        try:
            if (
                seen.snapshot_ms
                or seen.is_skipped
                or offset.evicted
                or offset.ahead
                or batch_corrections(meta)
            ):
                return None
        except DecodeError:
            return None
        count = int.from_bytes(header[N_EVENTS])
        hlc = Stamp(int.from_bytes(header[HLC]))
        previous = seen.ranges[-1][1]
        if hlc <= seen.last_hlc or not seen.first_hlc:
            return None
        batch = replace(
            like,
            seq=entry.seq,
            first_seq=previous + 1,
            count=count,
            meta=meta,
            payload=payload,
            hlc=hlc,
            stored_ns=entry.time_ns,
            is_refilled=REFILL_HEADER in entry.headers,
        )
        if (states := self.gaps.check_next(producer_key_of(source), batch, name, earlier_events)) is None:
            return None
        findings = ReaderFindings(previous_seq=seen.entry_seq or 1, states=states)
        offset.touch(source).add(previous + 1, previous + count)
        seen.last_hlc = hlc
        seen.entry_seq = entry.seq
        return replace(batch, findings=findings)

    def _add_report(
        self, batch: Batch, opened: Opened, envelope: EntryHeader, *, has_overtaken: bool
    ) -> Batch | None:
        header = opened.header
        report = replace(batch, first_seq=1)
        may_repeat = batch.route.addr.tag in self.offset.route_offsets or (
            self._held_after is not None and batch.sender != self.own_tag
        )
        if may_repeat and self.offset.has_passed(report):
            return None
        if is_retirement(header):
            return self.absent.retire(report)
        if is_statement(header):
            # A reader at the route's own site asks the voters instead.
            is_needed = self.settings.progress and batch.route.addr.site is not None
            return report_of_statement(self.offset, report) if is_needed else None
        if batch.sender == self.own_tag and (is_announcement(header) or self._is_copy(report)):
            return None
        if batch.sender == self.own_tag and is_replaceable(header):
            report = self.absent.retire_predecessors(report)
        signer = opened.sender.name
        if self.settings.progress:
            report = self.absent.apply_replay(report, signer, envelope.producer_id)
        return self.gaps.check(
            report,
            envelope.position,
            signer,
            has_overtaken=has_overtaken,
            complete_until_ns=stop_until_ns(header, report.stored_ns),
        )

    def _is_copy(self, report: Batch) -> bool:
        """Record a progress report of this node. Return whether it has already come on the other path."""
        name = producer_key(report.route.addr.tag, report.producer)
        if report.seq:
            self._broker_reports[name] = report.hlc
            return report.hlc <= self._outbox_reports.get(name, -1)
        self._outbox_reports[name] = self.offset.reports[name] = report.hlc
        return self.has_report_from_broker(name, report.hlc)

    def has_report_from_broker(self, name: ProducerKey, hlc: Stamp) -> bool:
        """Return whether the broker has delivered a report of this node with this stamp."""
        return hlc <= self._broker_reports.get(name, -1)

    def _touch(
        self, route: Route[Any], source: SourceKey, first: int, hlc: Stamp, until_ms: int | None
    ) -> SequenceRanges:
        is_new = source not in self.offset.sources
        seen = self.offset.touch(source)
        if seen.snapshot_ms:
            seen.correct_snapshot(first, hlc)
        if hlc < seen.first_hlc or not seen.first_hlc:
            seen.first_hlc = hlc
        seen.last_hlc = max(seen.last_hlc, hlc)
        # The time that evicted runs cover could include lost events of a producer that states no position.
        if is_new and self.settings.lasting and not (self._missing and self._missing.awaits_refill(route)):
            self.offset.compact_earlier_runs(source, until_ms)
        return seen
