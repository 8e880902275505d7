"""A route's usage of the stream, and which part of it exceeds its retention.

Messages are counted in spans of about 1/32 of a limit each. Only whole spans are removed, which keeps the
record small. Routes with the same age limit end their spans at the same times, and so expire together.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple, get_args

import msgspec

from meshfold_mesh.durable.entry import ANY_SCHEMA, EntryRows
from meshfold_mesh.durable.ranges import SeqRange, coalesce, difference, union
from meshfold_mesh.protocol.expired_run import ExpiredRun
from meshfold_mesh.protocol.store import ExpiredWriter, IndexPart, Retention, StreamOffset
from meshfold_mesh.voter.store.recorded_rows import RecordedRows
from meshfold_mesh.voter.store.stored_rows import StoredRows
from meshfold_security.stamps import NO_STAMP, Stamp

__all__ = ("RouteUsage", "StoredStatement")

#: Spans into which each limit is divided.
PARTS: Final = 32
SPANS_MAX: Final = 4 * PARTS
#: The extents that the writers of a route share. Each writer has at least one.
EXTENTS_MAX: Final = 32
#: The schema tags that are told apart. Further ones count as `ANY_SCHEMA`.
SCHEMA_TAGS_MAX: Final = 128
#: The writers whose previous run is kept: those that have restarted most recently.
PREVIOUS_RUNS_MAX: Final = 256
_INDEX_PARTS: Final = get_args(IndexPart)


class _Span(msgspec.Struct, array_like=True):
    first_ns: int
    first_seq: int
    last_ns: int = 0
    last_seq: int = 0
    #: the number of its last entry; the other messages are payloads and index summaries
    entry_seq: int = 0
    entries: int = 0
    events: int = 0
    size_bytes: int = 0
    closed: bool = False
    #: whether it was counted under a larger size limit, so that it may fill most of the current one
    coarse: bool = False


class StoredStatement(NamedTuple):
    """The last route statement that a voter has stored."""

    digest: bytes
    seq: int
    stored_ms: int


class RouteUsage(msgspec.Struct):
    """The messages of one route in one generation of the stream."""

    generation: str
    spans: list[_Span] = []
    size_bytes: int = 0
    #: the last message that was counted, and the last entry
    last_seq: int = 0
    newest: StreamOffset = StreamOffset()
    #: messages before this number are to be removed
    floor_seq: int = 0
    #: the last entry among them
    expired_seq: int = 0
    #: the events in them
    expired_events: int = 0
    #: see `RouteState.has_uncounted_expiry`
    has_uncounted_expiry: bool = False
    #: By linked site: `expired_events` when the rules began to send it the route. The next expiry adds it
    expired_before_link: dict[str, int] = {}
    #: (run, number) of the last label, by class of subject + writer
    labels: dict[bytes, tuple[int, int]] = {}
    #: by writer: (run, number, time of storage) of the last entry that earlier generations have counted
    earlier_labels: dict[bytes, tuple[int, int, int]] = {}
    #: see `RouteState.mark`; the next generation begins with it
    mark: int = 0
    #: `size_bytes` by the name of the writer. Removed bytes are taken from all in proportion,
    #: so that the record stays small
    charges: dict[str, int] = {}
    #: by writer, with the most recent one last: ranges that contain all its entries. See `RouteLayout`
    extents: dict[bytes, list[SeqRange]] = {}
    #: when the newest message that only the size limit has removed was stored, and that limit
    evicted: tuple[int, int] = (0, 0)
    expired_run: ExpiredRun | None = None
    #: by schema tag: the last entry that has it
    schemas: dict[bytes, int] = {}
    #: the next generation begins with it
    recorded: RecordedRows = msgspec.field(default_factory=RecordedRows)
    stored: StoredRows = msgspec.field(default_factory=StoredRows)
    #: the last entry with events. Later ones have only progress reports or snapshots
    last_events: StreamOffset = StreamOffset()
    #: the entries with events before and after the last run of entries without any
    pause: tuple[int, StreamOffset] = (0, StreamOffset())
    #: when the newest events that were removed had been stored, at the latest
    expired_ns: int = 0
    #: `events` before the broker lost data, until the route is declared again. Only used for a mirror, which
    #: has no `recorded` rows
    expected_events: int = 0
    #: by the two tokens of a subject before the address: a range that contains its unpurged messages
    subjects: dict[str, SeqRange] = {}
    #: by writer, even if the entry has expired
    last_entries: dict[bytes, StreamOffset] = {}
    #: by writer: when it was retired, and when that was last stored in this generation, in ms
    retired: dict[bytes, tuple[int, int]] = {}
    #: by writer: see `DeclareResponse.previous_run`
    previous_runs: dict[bytes, tuple[int, int]] = {}
    #: the writers that have used `node.bridge.append`
    appenders: list[bytes] = []
    #: see `RouteState.compacted`
    compacted: StreamOffset = StreamOffset()
    #: no latest value needs a key of earlier epochs; the next generation begins with it
    snapshot_epochs: tuple[int, ...] = ()
    #: by writer: when its last events were stored for the first time, even if they have expired or are lost
    events_ns: dict[bytes, int] = {}
    statement: StoredStatement | None = None
    #: For a mirror: the offline writers that the newest statement of its site names, each with the time since
    #: which it is named; and the timestamp of that statement.
    offline_writers: list[tuple[ExpiredWriter, int]] = []
    offline_writers_hlc: Stamp = NO_STAMP
    #: Takes the place of `compacted` in a mirror. Readers must not skip to it, because earlier entries may
    #: have values of an earlier mesh with the same site name
    replaced_seq: int = 0

    @property
    def lacks_expected(self) -> bool:
        """Whether this generation has had fewer events than `expected_events`."""
        return self.expected_events > 0 and self.expired_events + self.events < self.expected_events

    @property
    def highest_seq(self) -> int:
        """The last message on which this usage relies. A trim can be ahead of the counted ones."""
        return max(self.last_seq, self.floor_seq, self.compacted.seq, self.replaced_seq)

    def continued_in(self, generation: str, intact: RouteUsage | None = None) -> RouteUsage:
        """Return the usage with which a later generation begins. The old ones must not be used afterwards.

        :param intact: this usage or an earlier version, if the stream still has all its messages. The result
            is then as if the new generation had counted them
        """
        intact = intact or RouteUsage(generation)
        self.recorded.begin_generation(intact.recorded, (intact.floor_seq, intact.last_seq))
        coarse_seq = max((span.last_seq for span in self.spans if span.coarse), default=0)
        for span in intact.spans:
            span.coarse |= span.last_seq <= coarse_seq
        # The writers store their events again, with the schemas that those have.
        schemas = {
            tag: max(1, intact.floor_seq, intact.schemas.get(tag, 0))
            for usage in (intact, self)
            for tag, seq in usage.schemas.items()
            if seq >= usage.floor_seq
        }
        expired_writers = {tag: last for tag, last in self.last_entries.items() if tag not in self.extents}
        labels = {
            tag: max((*label, last.time_ns), self.earlier_labels.get(tag, (0, 0, 0)))
            for tag, last in self.last_entries.items()
            if (label := self.labels.get(b"s" + tag))
        }
        return msgspec.structs.replace(
            intact,
            earlier_labels=self.earlier_labels | labels,
            generation=generation,
            expired_seq=0,
            expired_events=0,
            has_uncounted_expiry=self.expired_ns > 0,
            expired_before_link={},
            expired_run=None,
            statement=None,
            mark=self.mark,
            schemas=schemas,
            recorded=self.recorded,
            stored=StoredRows(intact.stored.writers, self.stored.reused_ms),
            appenders=self.appenders,
            snapshot_epochs=self.snapshot_epochs,
            last_entries=intact.last_entries | expired_writers,
            retired={tag: (retired_ms, 0) for tag, (retired_ms, _) in self.retired.items()},
            expired_ns=self.expired_ns,
            events_ns=self.events_ns,
            offline_writers=self.offline_writers,
            offline_writers_hlc=self.offline_writers_hlc,
            expected_events=max(self.events, self.expected_events - self.expired_events),
        )

    def end_run(self, writer: bytes, run: int) -> None:
        """Record the last run of a writer, before the first message of its next one is counted."""
        self.previous_runs.pop(writer, None)
        self.previous_runs[writer] = run, self.recorded.last_row(writer)[1]
        if len(self.previous_runs) > PREVIOUS_RUNS_MAX:
            del self.previous_runs[next(iter(self.previous_runs))]

    def add_subject(self, kind: str, token: str, seq: int) -> None:
        """Record the subject of a message. Chunks of lazy payloads each have one, so they get a wildcard."""
        prefix = f"{kind}.{token}"
        if kind == "sp" and token not in _INDEX_PARTS:
            prefix = f"{kind}.*"
        first, last = self.subjects.get(prefix, (seq, seq))
        self.subjects[prefix] = min(first, seq), max(last, seq)

    def subjects_below(self, seq: int) -> list[str]:
        """Return the keys of `subjects` that may have messages before a number.

        Entries come first, so that none of them outlasts its payload.
        """
        return sorted(prefix for prefix, (first, _) in self.subjects.items() if first < seq)

    def record_purge(self, prefix: str, before_seq: int) -> None:
        """Record that the messages of one of `subjects` before a number were removed."""
        _, last = self.subjects.pop(prefix)
        if last >= before_seq:
            self.subjects[prefix] = before_seq, last

    def add_schema(self, tag: bytes, seq: int) -> None:
        """Record the schema tag of an entry."""
        if tag not in self.schemas:
            self.schemas = {known: last for known, last in self.schemas.items() if last >= self.floor_seq}
            if len(self.schemas) >= SCHEMA_TAGS_MAX:
                tag = ANY_SCHEMA
        self.schemas[tag] = seq

    def resumed_ns(self, seq: int) -> int | None:
        """Return when the first events after an entry were stored, if that is in the last `pause`."""
        before_seq, resumed = self.pause
        return resumed.time_ns if before_seq <= seq < resumed.seq else None

    def uses_schema(self, schema_id: bytes) -> bool:
        """Return whether a stored entry may have events of a schema."""
        tags = (schema_id[: len(ANY_SCHEMA)], ANY_SCHEMA)
        return any(self.schemas.get(tag, -1) >= self.floor_seq for tag in tags)

    @property
    def lost_events(self) -> int:
        """See `RouteState.lost_events`."""
        return min(sum(self.recorded.lost_events().values()), 2**62)

    @property
    def _span_seq(self) -> int:
        return self.spans[-2].last_seq if len(self.spans) > 1 else self.floor_seq - 1

    def row_step_ms(self, writer: bytes, rows: EntryRows) -> int | None:
        """See `RecordedRows.step_ms`. It is also None unless `StoredRows.ends_with` them."""
        if not self.stored.ends_with(writer, rows):
            return None
        return self.recorded.step_ms(writer, rows, span_seq=self._span_seq)

    def replayed_after_ns(self, writer: bytes) -> float:
        """Return after which time an entry with a writer's current label cannot be the original one."""
        earlier = self.earlier_labels.get(writer)
        is_old = earlier is not None and self.labels.get(b"s" + writer, (0, 0)) <= earlier[:2]
        return earlier[2] if earlier and is_old else math.inf

    def record_rows(self, writer: bytes, rows: EntryRows, *, is_latest: bool) -> None:
        """Record the rows of the entry that was counted last."""
        # Another writer could replay a lost label with a false body, to prevent the refill.
        if self.newest.time_ns <= self.replayed_after_ns(writer):
            self.stored.add(writer, rows, self.newest.seq)
        if rows.part != rows.last_part:
            return
        self.recorded.add(writer, rows, self.newest, span_seq=self._span_seq)
        if is_latest:
            self.recorded.keep_newest()

    def expire_rows(self, retention: Retention, now_ns: int) -> bool:
        """Forget the recorded rows that no outbox has to keep any more. Return whether there were any."""
        before_ns = 0 if retention.age_s is None else now_ns - int(retention.age_s * 1e9)
        for writer in [tag for tag in self.stored.reused_ms if tag not in self.recorded.writers]:
            if writer not in self.stored.writers:
                del self.stored.reused_ms[writer]
        lost_ns = self.recorded.expire(before_ns, retention.events)
        if lost_ns:
            self.expired_ns = max(self.expired_ns, lost_ns)
            self.has_uncounted_expiry = True
        return lost_ns is not None

    def known_extents(self) -> dict[bytes, list[SeqRange]]:
        """Return the extents. Entries that were counted without them belong to an unknown writer."""
        return self.extents or ({b"": [(1, self.newest.seq)]} if self.entries else {})

    def add_extent(self, writer: bytes, seq: int, *, is_new_run: bool) -> None:
        """Record the position of an entry. Call it before `add`."""
        extents = self.extents = self.known_extents()
        if extents and next(reversed(extents)) == writer and not is_new_run:
            extents[writer][-1] = extents[writer][-1][0], seq
        else:
            ranges = union([*extents.pop(writer, ()), (seq, seq)])
            extents[writer] = coalesce(ranges, max(1, EXTENTS_MAX // (len(extents) + 1)))

    @property
    def events(self) -> int:
        """The events that are stored."""
        return sum(span.events for span in self.spans)

    @property
    def entries(self) -> int:
        """The entries that the stream must have at least."""
        return sum(span.entries for span in self.spans)

    @property
    def limited_bytes(self) -> int:
        """The bytes that count against the size limit.

        A coarse span is retained until later spans fill it.
        """
        return self.size_bytes - (self.spans[0].size_bytes if self.spans and self.spans[0].coarse else 0)

    def excess_bytes(self, retention: Retention) -> int:
        """Return by how much the route exceeds 9/8 of its size limit, beyond which expiry must not wait."""
        return self.limited_bytes - retention.size_bytes * 9 // 8

    def room(self, retention: Retention) -> tuple[int, float, float]:
        """Return the bytes and events that fit into the last span without `excess_bytes`, and its end."""
        span = self.spans[-1]
        span_bytes = 0 if span.closed else retention.size_bytes // PARTS - span.size_bytes
        return (
            min(span_bytes, -self.excess_bytes(retention)),
            math.inf if retention.events is None else retention.events // PARTS - span.events,
            _expiry_ns(span.first_ns, retention) - int((retention.age_s or 0) * 1e9),
        )

    def mark_coarse(self) -> None:
        """Mark the current spans as coarse. Call this before lowering the size limit."""
        for span in self.spans:
            span.closed = True
            span.coarse = True

    def refund(self) -> dict[str, int]:
        """Lower the charges by what was removed since the last call.

        Return how much each writer gets back.
        """
        charged_bytes = sum(self.charges.values())
        removed_bytes = charged_bytes - self.size_bytes
        refunds: dict[str, int] = {}
        for writer, size_bytes in self.charges.items():
            refunds[writer] = removed_bytes * size_bytes // charged_bytes
            removed_bytes -= refunds[writer]
            charged_bytes -= size_bytes
        left = ((writer, size_bytes - refunds[writer]) for writer, size_bytes in self.charges.items())
        self.charges = {writer: size_bytes for writer, size_bytes in left if size_bytes}
        return refunds

    def add(
        self, at: StreamOffset, size_bytes: int, events: int | None, retention: Retention, *, entries: int = 1
    ) -> None:
        """Count a message, or the sum of several entries up to `at`. Only entries have `events`."""
        if not self.spans or (
            len(self.spans) < SPANS_MAX and _is_full(self.spans[-1], at.time_ns, retention)
        ):
            self.spans.append(_Span(at.time_ns, at.seq))
        span = self.spans[-1]
        span.last_ns = max(span.last_ns, at.time_ns)
        span.last_seq = self.last_seq = at.seq
        span.size_bytes += size_bytes
        self.size_bytes += size_bytes
        if events is not None:
            if events and self.last_events != self.newest:
                self.pause = self.last_events.seq, at
            if events:
                self.last_events = at
            span.entry_seq = at.seq
            self.newest = at
            span.entries += entries
            span.events += events

    def include_earlier(self, seq: int) -> None:
        """Record an earlier message that is retained for as long as the one that was counted last."""
        for span in self.spans:
            span.first_seq = min(span.first_seq, seq)

    def first_retained_seq(self, saved_floor_seq: int) -> int | None:
        """Return a number before which the stream needs no message of the route; None if it needs none.

        :param saved_floor_seq: a floor that the control log has. Expired messages above it must still stay
        """
        if saved_floor_seq < self.floor_seq and self.subjects_below(self.floor_seq):
            return saved_floor_seq
        return max(self.floor_seq, self.spans[0].first_seq) if self.spans else None

    def deadline_ns(self, retention: Retention) -> float:
        """Return the time until which neither `expire` nor `expire_rows` removes anything for its age."""
        if retention.age_s is None:
            return math.inf
        spans_ns = _expiry_ns(self.spans[0].last_ns, retention) if self.spans else math.inf
        return min(spans_ns, self.recorded.oldest_ns + int(retention.age_s * 1e9))

    def is_due_by_age(self, retention: Retention, now_ns: int) -> bool:
        """Return whether the oldest span is beyond the age limit."""
        return bool(self.spans) and now_ns > _expiry_ns(self.spans[0].last_ns, retention)

    def expire(self, retention: Retention, now_ns: int, *, keeps_latest: bool = False) -> bool:
        """Raise the floor above the spans that are beyond the retention. Return whether there were any.

        :param keeps_latest: whether the entries after `compacted` and `replaced_seq` stay in any case
        """
        before = self.floor_seq
        while self.spans:
            oldest = self.spans[0]
            if keeps_latest and oldest.entry_seq > max(self.compacted.seq, self.replaced_seq):
                break
            has_enough = retention.events is not None and self.events - oldest.events >= retention.events
            if not has_enough and not self.is_due_by_age(retention, now_ns):
                if self.limited_bytes <= retention.size_bytes:
                    break
                self.evicted = oldest.last_ns, retention.size_bytes
            self._drop_oldest()
        if self.floor_seq != before:
            self.recorded.remove_below(self.floor_seq)
        return self.floor_seq != before

    def shortened_to_s(self, retention: Retention, now_ns: int) -> float | None:
        """Return how far back the route reaches, if the size limit has shortened its retention."""
        evicted_ns, limit_bytes = self.evicted
        if limit_bytes != retention.size_bytes or _is_too_old(evicted_ns, now_ns, retention):
            return None
        return max(0, now_ns - evicted_ns) / 1e9

    def trim(self, before_seq: int) -> None:
        """Raise the floor to a number."""
        while self.spans and self.spans[0].last_seq < before_seq:
            self._drop_oldest()
        if self.spans and before_seq > self.floor_seq:
            # An unknown part of this span is removed. Its full size counts until the next trim removes the
            # rest.
            self.spans[0].entries = 0
            self.spans[-1].closed = True
        self.floor_seq = max(self.floor_seq, before_seq)

    def _drop_oldest(self) -> None:
        span = self.spans.pop(0)
        self.size_bytes -= span.size_bytes
        self.floor_seq = max(self.floor_seq, span.last_seq + 1)
        self.expired_events += span.events
        if span.events:
            self.expired_ns = max(self.expired_ns, span.last_ns)
        self.expired_seq = max(self.expired_seq, span.entry_seq)
        self.stored.remove_below(self.floor_seq)
        removed = [(0, span.last_seq)]
        self.extents = {
            writer: kept for writer, ranges in self.extents.items() if (kept := difference(ranges, removed))
        }


def _is_too_old(stored_ns: int, now_ns: int, retention: Retention) -> bool:
    return retention.age_s is not None and now_ns - stored_ns > retention.age_s * 1e9


def _expiry_ns(stored_ns: int, retention: Retention) -> float:
    """Return when a message expires by age. Its time is rounded up to a multiple of 1/32 of the limit."""
    if retention.age_s is None:
        return math.inf
    age_ns = int(retention.age_s * 1e9)
    return stored_ns + -stored_ns % max(1, age_ns // PARTS) + age_ns


def _is_full(span: _Span, now_ns: int, retention: Retention) -> bool:
    return (
        span.closed
        or span.size_bytes * PARTS >= retention.size_bytes
        or (retention.events is not None and span.events * PARTS >= retention.events)
        or _expiry_ns(now_ns, retention) > _expiry_ns(span.first_ns, retention)
    )
