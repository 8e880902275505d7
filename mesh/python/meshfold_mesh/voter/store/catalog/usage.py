"""What the voters know about the messages of one route, so that they need not read the stream again.

All routes share a stream, so the broker cannot apply the retention of one route, or say that it has lost its
events. Suppose that a meter stores message 70 with ten events. The ledger adds it to `messages`, notes its
place in `index` and its label in `writers`, and charges its size to the meter. When the message exceeds the
retention, `expire` moves the ten events to `expired`, from which a reader learns what it has missed.

If the broker loses data, the numbers of its messages mean nothing any more, and a new *generation* counts the
stream again. `RouteUsage.continued_in` shows what the new generation keeps.
"""

import math
from typing import Final, NamedTuple, get_args

from msgspec import Struct, field
from msgspec.structs import replace

from meshfold_mesh.durable.entry import ANY_SCHEMA, EntryRows
from meshfold_mesh.durable.ranges import SeqRange, coalesce, difference, union
from meshfold_mesh.protocol.expired_run import ExpiredRun
from meshfold_mesh.protocol.store import ExpiredWriter, IndexPart, Retention, StreamOffset
from meshfold_mesh.voter.store.catalog.counted_messages import CountedMessages, MessageSpan
from meshfold_mesh.voter.store.catalog.recorded_rows import RecordedRows
from meshfold_mesh.voter.store.catalog.stored_rows import StoredRows
from meshfold_security.stamps import NO_STAMP, Stamp

__all__ = ("RouteUsage", "StoredStatement")

#: The extents that the writers of a route share. Each writer has at least one.
EXTENTS_MAX: Final = 32
#: The schema tags that are told apart. Further ones count as `ANY_SCHEMA`.
SCHEMA_TAGS_MAX: Final = 128
#: The writers whose previous run is kept: those that have restarted most recently.
PREVIOUS_RUNS_MAX: Final = 256
_INDEX_PARTS: Final = get_args(IndexPart)


class _MessageIndex(Struct, array_like=True):
    """Where the messages are in the stream, so that neither a reader nor a purge scans all of it."""

    #: by writer, with the most recent one last: ranges that contain all its retained entries
    extents: dict[bytes, list[SeqRange]] = {}
    #: by the two tokens of a subject before the address: a range that contains its unpurged messages
    subjects: dict[str, SeqRange] = {}
    #: by schema tag: the last entry that has it
    schemas: dict[bytes, int] = {}

    def add_extent(self, writer: bytes, seq: int, *, is_new_run: bool) -> None:
        """Record the position of an entry."""
        extents = self.extents
        if extents and next(reversed(extents)) == writer and not is_new_run:
            extents[writer][-1] = extents[writer][-1][0], seq
        else:
            ranges = union([*extents.pop(writer, ()), (seq, seq)])
            extents[writer] = coalesce(ranges, max(1, EXTENTS_MAX // (len(extents) + 1)))

    def add_schema(self, tag: bytes, seq: int, floor_seq: int) -> None:
        """Record the schema tag of an entry. Tags below the floor make room for it."""
        if tag not in self.schemas:
            self.schemas = {known: last for known, last in self.schemas.items() if last >= floor_seq}
            if len(self.schemas) >= SCHEMA_TAGS_MAX:
                tag = ANY_SCHEMA
        self.schemas[tag] = seq

    def add_subject(self, kind: str, token: str, seq: int) -> None:
        """Record the subject of a message. Chunks of lazy payloads each have one, so they get a wildcard."""
        prefix = "sp.*" if kind == "sp" and token not in _INDEX_PARTS else f"{kind}.{token}"
        first, last = self.subjects.get(prefix, (seq, seq))
        self.subjects[prefix] = min(first, seq), max(last, seq)

    def subjects_below(self, seq: int) -> list[str]:
        """Return the subjects to purge up to a number. Entries come first, so none outlasts its payload."""
        return sorted(prefix for prefix, (first, _) in self.subjects.items() if first < seq)

    def record_purge(self, prefix: str, before_seq: int) -> None:
        """Record that the messages of one of `subjects` before a number were removed."""
        _, last = self.subjects.pop(prefix)
        if last >= before_seq:
            self.subjects[prefix] = before_seq, last


class _WriterHistory(Struct, array_like=True):
    """What each writer has stored last, by its tag. It stays when the writer's entries expire."""

    #: By class of subject + tag: (run, number) of the last label. A message without a higher one is a copy
    labels: dict[bytes, tuple[int, int]] = {}
    #: (run, number, time of storage) of the last entry that earlier generations have counted
    earlier_labels: dict[bytes, tuple[int, int, int]] = {}
    last_entries: dict[bytes, StreamOffset] = {}
    #: when its last events were stored for the first time, even if they are lost
    events_ns: dict[bytes, int] = {}
    #: see `DeclareResponse.previous_run`
    previous_runs: dict[bytes, tuple[int, int]] = {}
    #: when it was retired, and when that was last stored in this generation, in ms
    retired: dict[bytes, tuple[int, int]] = {}
    #: the writers that have used `node.bridge.append`, whose events no outbox can send again
    appenders: list[bytes] = []

    def replayed_after_ns(self, writer: bytes) -> float:
        """Return after which time an entry with a writer's current label cannot be the original one."""
        earlier = self.earlier_labels.get(writer)
        is_old = earlier is not None and self.labels.get(b"s" + writer, (0, 0)) <= earlier[:2]
        return earlier[2] if earlier and is_old else math.inf

    def continued(self, intact: _WriterHistory, extents: dict[bytes, list[SeqRange]]) -> _WriterHistory:
        """See `RouteUsage.continued_in`. Counting will not find the writers that have no extents."""
        last_labels = {
            tag: max((*label, last.time_ns), self.earlier_labels.get(tag, (0, 0, 0)))
            for tag, last in self.last_entries.items()
            if (label := self.labels.get(b"s" + tag))
        }
        expired = {tag: last for tag, last in self.last_entries.items() if tag not in extents}
        return replace(
            self,
            labels=intact.labels,
            earlier_labels=self.earlier_labels | last_labels,
            last_entries=intact.last_entries | expired,
            previous_runs=intact.previous_runs,
            retired={tag: (retired_ms, 0) for tag, (retired_ms, _) in self.retired.items()},
        )


class _Expired(Struct, array_like=True):
    """What this generation has removed. `RouteState` passes it to readers, which report it as a gap."""

    #: the last entry, which is below the floor
    seq: int = 0
    events: int = 0
    #: when the newest removed events of any generation had been stored, at the latest
    stored_ns: int = 0
    #: whether `events` omits events that have expired in an earlier generation, or while they were lost
    has_uncounted: bool = False
    #: By linked site: `events` when the rules began to send it the route. The next expiry adds the site
    before_link: dict[str, int] = {}
    run: ExpiredRun | None = None


class _Snapshots(Struct, array_like=True):
    """What the snapshots of a route with latest values, or of a changelog, have replaced."""

    #: see `RouteState.compacted`
    compacted: StreamOffset = StreamOffset()
    #: Takes the place of `compacted` in a mirror. Readers must not skip to it, because earlier entries may
    #: have values of an earlier mesh with the same site name
    replaced_seq: int = 0
    #: no latest value needs a key of earlier epochs
    key_epochs: tuple[int, ...] = ()
    #: see `RouteState.mark`
    mark: int = 0

    @property
    def last_seq(self) -> int:
        """The last entry that no latest value needs."""
        return max(self.compacted.seq, self.replaced_seq)


class _Mirror(Struct, array_like=True):
    """Stands in for the rows and the writers in the copy of another site's route, which has neither."""

    #: the events that it had before the broker lost data; 0 once its link has begun to refill it
    expected_events: int = 0
    #: the offline writers that the newest statement of its site names, each with the time since when
    offline_writers: list[tuple[ExpiredWriter, int]] = []
    #: the timestamp of that statement
    offline_writers_hlc: Stamp = NO_STAMP


class StoredStatement(NamedTuple):
    """The last route statement that a voter has stored."""

    digest: bytes
    seq: int
    stored_ms: int


class RouteUsage(Struct):
    """One route in one generation of the stream. Its methods keep the parts consistent with each other."""

    generation: str
    messages: CountedMessages = field(default_factory=CountedMessages)
    index: _MessageIndex = field(default_factory=_MessageIndex)
    writers: _WriterHistory = field(default_factory=_WriterHistory)
    #: by the name of the writer. After `refund`, their sum is the size of `messages`
    charges: dict[str, int] = {}
    expired: _Expired = field(default_factory=_Expired)
    #: the rows of outboxes that any generation has had, and those that this one has
    recorded: RecordedRows = field(default_factory=RecordedRows)
    stored: StoredRows = field(default_factory=StoredRows)
    snapshots: _Snapshots = field(default_factory=_Snapshots)
    mirror: _Mirror = field(default_factory=_Mirror)
    statement: StoredStatement | None = None

    def continued_in(self, generation: str, intact: RouteUsage | None = None) -> RouteUsage:
        """Return the usage with which a later generation begins. The old ones must not be used afterwards.

        :param intact: this usage or an earlier version, if the stream still has all its messages, which
            then need not be counted again. The count of expired events restarts at 0 in either case
        """
        # 1. Whatever names a message by its number comes from `intact`, which is empty if none is.
        intact = intact or RouteUsage(generation)
        messages = intact.messages
        coarse_seq = max((span.last_seq for span in self.messages.spans if span.coarse), default=0)
        for span in messages.spans:
            span.coarse |= span.last_seq <= coarse_seq
        # 2. All other rows are missing, until the writers store them again with the schemas that they have.
        self.recorded.begin_generation(intact.recorded, (messages.floor_seq, messages.last_seq))
        schemas = {
            tag: max(1, messages.floor_seq, intact.index.schemas.get(tag, 0))
            for usage in (intact, self)
            for tag, seq in usage.index.schemas.items()
            if seq >= usage.messages.floor_seq
        }
        expected_events = max(self.messages.events, self.mirror.expected_events - self.expired.events)
        # 3. What counting cannot find again comes from this usage.
        return RouteUsage(
            generation,
            messages,
            index=replace(intact.index, schemas=schemas),
            writers=self.writers.continued(intact.writers, self.index.extents),
            charges=intact.charges,
            expired=_Expired(stored_ns=self.expired.stored_ns, has_uncounted=self.expired.stored_ns > 0),
            recorded=self.recorded,
            stored=StoredRows(intact.stored.writers, self.stored.reused_ms),
            snapshots=replace(
                intact.snapshots, key_epochs=self.snapshots.key_epochs, mark=self.snapshots.mark
            ),
            mirror=replace(self.mirror, expected_events=expected_events),
        )

    @property
    def highest_seq(self) -> int:
        """The last message on which this usage relies. A trim can be ahead of the counted ones."""
        return max(self.messages.last_seq, self.messages.floor_seq, self.snapshots.last_seq)

    @property
    def lost_events(self) -> int:
        """See `RouteState.lost_events`."""
        return min(sum(self.recorded.lost_events().values()), 2**62)

    @property
    def lacks_expected(self) -> bool:
        """Whether a mirror has had fewer events in this generation than before the loss."""
        return self.expired.events + self.messages.events < self.mirror.expected_events

    def uses_schema(self, schema_id: bytes) -> bool:
        """Return whether a stored entry may have events of a schema."""
        tags = (schema_id[: len(ANY_SCHEMA)], ANY_SCHEMA)
        return any(self.index.schemas.get(tag, -1) >= self.messages.floor_seq for tag in tags)

    # Counting

    def end_run(self, writer: bytes, run: int) -> None:
        """Record the last run of a writer, before the first message of its next one is counted."""
        runs = self.writers.previous_runs
        runs.pop(writer, None)
        runs[writer] = run, self.recorded.last_row(writer)[1]
        if len(runs) > PREVIOUS_RUNS_MAX:
            del runs[next(iter(runs))]

    def record_rows(self, writer: bytes, rows: EntryRows, *, is_latest: bool) -> None:
        """Record the rows of the entry that was counted last."""
        entry = self.messages.newest
        # Another writer could replay a lost label with a false body, to prevent the refill.
        if entry.time_ns <= self.writers.replayed_after_ns(writer):
            self.stored.add(writer, rows, entry.seq)
        if rows.part == rows.last_part:
            self.recorded.add(writer, rows, entry, span_seq=self.messages.completed_seq)
            if is_latest:
                self.recorded.keep_newest()

    def row_step_ms(self, writer: bytes, rows: EntryRows) -> int | None:
        """See `RecordedRows.step_ms`. It is also None unless `StoredRows.ends_with` them."""
        if not self.stored.ends_with(writer, rows):
            return None
        return self.recorded.step_ms(writer, rows, span_seq=self.messages.completed_seq)

    # Removing

    def expire(self, retention: Retention, now_ns: int, *, keeps_latest: bool = False) -> bool:
        """Raise the floor above the spans that are beyond the retention. Return whether it has risen.

        :param keeps_latest: whether the entries that no snapshot has replaced stay in any case
        """
        before_seq = self.messages.floor_seq
        last_entry_seq = self.snapshots.last_seq if keeps_latest else math.inf
        for span in self.messages.expire(retention, now_ns, last_entry_seq):
            self._forget(span)
        if has_risen := self.messages.floor_seq != before_seq:
            self.recorded.remove_below(self.messages.floor_seq)
        return has_risen

    def trim(self, before_seq: int) -> None:
        """Raise the floor to a number, regardless of the retention."""
        for span in self.messages.trim(before_seq):
            self._forget(span)

    def _forget(self, span: MessageSpan) -> None:
        """Apply the removal of a span to the other parts."""
        self.expired.seq = max(self.expired.seq, span.entry_seq)
        self.expired.events += span.events
        if span.events:
            self.expired.stored_ns = max(self.expired.stored_ns, span.last_ns)
        self.stored.remove_below(span.last_seq + 1)
        self.index.extents = {
            writer: kept
            for writer, ranges in self.index.extents.items()
            if (kept := difference(ranges, [(0, span.last_seq)]))
        }

    def expire_rows(self, retention: Retention, now_ns: int) -> bool:
        """Forget the recorded rows that no outbox has to keep any more. Return whether there were any."""
        before_ns = 0 if retention.age_s is None else max(0, now_ns - int(retention.age_s * 1e9))
        for writer in [tag for tag in self.stored.reused_ms if tag not in self.recorded.writers]:
            if writer not in self.stored.writers:
                del self.stored.reused_ms[writer]
        lost_ns = self.recorded.expire(before_ns, retention.events)
        if lost_ns:
            self.expired.stored_ns = max(self.expired.stored_ns, lost_ns)
            self.expired.has_uncounted = True
        return lost_ns is not None

    def deadline_ns(self, retention: Retention) -> float:
        """Return the time until which neither `expire` nor `expire_rows` removes anything for its age."""
        if retention.age_s is None:
            return math.inf
        return min(self.messages.deadline_ns(retention), self.recorded.oldest_ns + int(retention.age_s * 1e9))

    def refund(self) -> dict[str, int]:
        """Lower the charges by what was removed since the last call. Return what each writer gets back.

        A span does not say whose bytes it has, so they are taken from all writers in proportion.
        """
        charged_bytes = sum(self.charges.values())
        removed_bytes = charged_bytes - self.messages.size_bytes
        refunds: dict[str, int] = {}
        for writer, size_bytes in self.charges.items():
            refunds[writer] = removed_bytes * size_bytes // charged_bytes
            removed_bytes -= refunds[writer]
            charged_bytes -= size_bytes
        left = ((writer, size_bytes - refunds[writer]) for writer, size_bytes in self.charges.items())
        self.charges = {writer: size_bytes for writer, size_bytes in left if size_bytes}
        return refunds

    def first_retained_seq(self, saved_floor_seq: int) -> int | None:
        """Return a number before which the stream needs no message of the route; None if it needs none.

        :param saved_floor_seq: a floor that the control log has. Expired messages above it must still stay
        """
        messages = self.messages
        if saved_floor_seq < messages.floor_seq and self.index.subjects_below(messages.floor_seq):
            return saved_floor_seq
        return max(messages.floor_seq, messages.spans[0].first_seq) if messages.spans else None
