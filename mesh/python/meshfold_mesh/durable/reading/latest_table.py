"""Builds the newest event of every key of a route from its stored batches and snapshots.

The event with the highest `EventRank` wins. Once an entry has a fencing token, later entries with a lower
token are ignored. A snapshot keeps the ranks of its values, so it does not matter when it arrives.

Only first versions have a rank. The table keeps the newest correction of each of its values, and no others.
"""

import copy
import os
from collections.abc import Iterator
from itertools import islice, repeat
from operator import itemgetter
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from meshfold_core.errors import FrameRejected
from meshfold_core.model.event import Event
from meshfold_core.model.versions import is_newer_version
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.producer_keys import SeedKey, route_of
from meshfold_mesh.delivery.batch import NO_SEED, Batch
from meshfold_mesh.delivery.reader_findings import NO_FINDINGS, ReaderFindings
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA, Sections
from meshfold_mesh.durable.latest_order import EventRank, capped_hlc, fencing_token
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.summary import key_hash
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import (
    batch_corrections,
    batch_events,
    batch_keys,
    batch_times,
    filter_batch,
    newest_in_batch,
    split_key,
)
from meshfold_security.stamps import NO_STAMP, Stamp

__all__ = (
    "FENCE",
    "PART_BYTES",
    "SNAPSHOT_PART",
    "LatestTable",
    "LatestValue",
    "SnapshotPart",
    "snapshot_order",
)

_PAYLOADS: Final = Codec("log.snapshot_payloads", list[bytes])


#: Bytes of values in one part of a snapshot, each counted with `ROW_BYTES` more.
PART_BYTES: Final = 384 * 1024
ROW_BYTES: Final = 68

_LATE: Final = ReaderFindings(late=True)
_Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class _Row(msgspec.Struct, array_like=True):
    key: str | None
    producer: _Tag
    incarnation: _Tag
    seq: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    schema_id: _Tag
    meta: bytes
    hlc: Annotated[Stamp, msgspec.Meta(ge=0)] = NO_STAMP
    token: Annotated[int, msgspec.Meta(ge=0)] = 0
    #: see `Batch.seed`. It proves to other sites that the producer belongs to this one
    seed: Annotated[SeedKey, msgspec.Meta(max_length=16)] = NO_SEED


class SnapshotPart(msgspec.Struct, array_like=True):
    """The metadata section of a snapshot's frame. Its payload section is the list of the rows' payloads."""

    snapshot: bytes
    index: int
    count: int
    offset: ReaderOffset
    rows: list[_Row]
    #: the descriptions of the rows' schemas, by their ids
    schemas: dict[bytes, bytes] = {}

    @classmethod
    def of(cls, batch: Batch) -> tuple[SnapshotPart, list[bytes] | list[None]]:
        """Return the part in a batch, and its payloads.

        :raises FrameRejected: with reason `snapshot` if it is malformed
        """
        part = SNAPSHOT_PART.decode_untrusted(batch.meta, "snapshot")
        if batch.payload is None:
            return part, [None] * len(part.rows)
        payloads = _PAYLOADS.decode_untrusted(batch.payload, "snapshot")
        if len(payloads) != len(part.rows):
            raise FrameRejected("snapshot", "rows without payloads")
        return part, payloads


SNAPSHOT_PART: Final = Codec("log.snapshot_part", SnapshotPart)


def snapshot_order(full_key: str | None) -> bytes:
    """Return what a snapshot is sorted by, so that the values of a key are adjacent for all devices."""
    return key_hash(split_key(full_key)[1])


#: A snapshot without parts. It has no values, and only shows the token of a new leader.
FENCE: Final = Sections(
    1, 1, SNAPSHOT_PART.encode(SnapshotPart(b"", 0, 0, ReaderOffset(), [])), _PAYLOADS.encode([])
)


#: A result of `newest_in_batch`.
_Event = tuple[str | None, int, bytes, bytes, int | None, bool]


class _Frame(NamedTuple):
    """What the values from one frame have in common."""

    #: without its sections
    batch: Batch
    #: the fencing token with which they were published, and that of their entry, which may be a snapshot
    token: int
    entry_token: int
    is_snapshot: bool = False


class LatestValue(NamedTuple):
    """One encoded event."""

    frame: _Frame
    event: _Event
    #: the version that takes its place
    correction: LatestValue | None = None

    @property
    def key(self) -> str | None:
        """Its encoded full key."""
        return self.event[0]

    @property
    def rank(self) -> EventRank:
        """Its place in the order."""
        return EventRank.of(self.frame.batch, self.event[1], self.event[4], self.frame.token)

    @property
    def is_provisional(self) -> bool:
        """Whether it is a provisional result."""
        return self.event[5]

    @property
    def time(self) -> int:
        """Its event time."""
        return batch_times(self.event[2])[0]

    @property
    def is_withdrawn(self) -> bool:
        """Whether its key has no value."""
        return self.correction is not None and self.envelope().withdrawn

    def envelope(self) -> Event[Any]:
        """Return its current version, without the value."""
        frame, event, _ = self.correction or self
        head = frame.batch
        return batch_events(head.route, event[2], None, head.producer, head.incarnation, ())[0]

    def replaces(self, known: LatestValue) -> bool:
        """Return whether it wins against a value that was read earlier."""
        # A snapshot could state any number for the event of another writer.
        is_unproven = known.frame.is_snapshot and not self.frame.batch.findings.late
        return self.rank.replaces(known.rank._replace(seq=0) if is_unproven else known.rank)

    def batch(self) -> Batch:
        """Return its current version as a batch."""
        if self.correction is not None:
            return self.correction.batch()
        _, seq, meta, payload, _, _ = self.event
        head = self.frame.batch
        return replace(
            head,
            first_seq=seq,
            meta=meta,
            payload=None if head.payload is None else payload,
            findings=NO_FINDINGS,
        )


class LatestTable:
    """The values of one route. Batches are applied to it in the order of the stream.

    :param offset: that of the log reader; a complete snapshot adds its own to it
    :param key: if given, it keeps only the values with this key, of any device
    """

    def __init__(self, offset: ReaderOffset, key: str | None = None) -> None:
        self._offset = offset
        self._key = key
        self._keys: dict[str | None, tuple[_Frame, _Event, LatestValue | None]] = {}
        self._parts: dict[bytes, set[int]] = {}
        #: the highest fencing token
        self.token = 0
        #: no value has a later timestamp, or a higher token of a task
        self._hlc = NO_STAMP
        self._task_token = 0

    def __iter__(self) -> Iterator[LatestValue]:
        """Yield the values in the order of publication."""
        ordered = sorted(self._keys.values(), key=lambda value: (value[0].batch.hlc, value[1][1]))
        return map(LatestValue._make, ordered)

    def __len__(self) -> int:
        return len(self._keys)

    def copy(self) -> LatestTable:
        """Return a table with the same values."""
        table = copy.copy(self)
        table._keys = dict(self._keys)
        return table

    def get(self, key: str | None) -> LatestValue | None:
        """Return the value of an encoded full key."""
        return LatestValue(*self._keys[key]) if key in self._keys else None

    def add(self, value: LatestValue) -> bool:
        """Keep a value if it replaces that of its key. Return whether it does."""
        known = self.get(value.key)
        if is_latest := known is None or value.replaces(known):
            self._keep(value)
        return is_latest or (value.correction is not None and self._correct(value.correction))

    def _correct(self, correction: LatestValue) -> bool:
        """Keep a correction if it is the newest version of the value of its key. Return whether it is."""
        known = self.get(correction.key)
        if known is None or not is_newer_version(correction.envelope(), known.envelope()):
            return False
        self._keys[known.key] = known._replace(correction=correction)
        return True

    def _keep(self, value: LatestValue) -> None:
        rank = value.rank
        self._keys[value.key] = value
        self._hlc = max(self._hlc, rank.hlc)
        self._task_token = max(self._task_token, rank.task_token)

    def limit(self, keys_max: int) -> None:
        """If it has more keys, forget the older half."""
        if len(self._keys) > keys_max:
            self._keys = {value.key: value for value in islice(self, len(self._keys) - keys_max // 2, None)}

    def apply(self, batch: Batch, superseded_ns: int = NEVER) -> list[LatestValue] | None:
        """Apply a batch. Return the values that a reader gets for it, or None if it gets the whole batch.

        :param superseded_ns: the time from which a rewind has superseded its events
        :raises FrameRejected: with reason `batch` or `snapshot` if it is malformed
        """
        token = fencing_token(batch)
        changes: list[LatestValue] | None = []
        if batch.schema_id == SNAPSHOT_SCHEMA:
            self._apply_part(batch, token)
        elif token >= self.token:
            changes = self._apply_events(batch, token, superseded_ns)
        self.token = max(self.token, token)
        return changes

    def _apply_events(self, batch: Batch, token: int, superseded_ns: int) -> list[LatestValue] | None:
        events = newest_in_batch(
            batch.meta, batch.payload, batch.route.addr.tag, batch.producer, batch.incarnation
        )
        if events is None:
            raise FrameRejected("batch", "the frame has no valid batch")
        if self._key is not None:
            events = [event for event in events if split_key(event[0])[1] == self._key]
        if batch.seen:
            events = [event for event in events if event[1] >= batch.first_seq + batch.seen]
        frame = _Frame(_head(batch), token, token)
        changes = self._apply_first_versions(batch, frame, events, superseded_ns)
        if not (corrections := batch_corrections(batch.meta)):
            return changes
        indices = [index for index, time_ns in corrections if index >= batch.seen and time_ns < superseded_ns]
        corrected = self._apply_corrections(batch, frame, indices)
        changes = [LatestValue(frame, event) for event in events] if changes is None else changes
        return [*(value for value in changes if value.key not in corrected), *corrected.values()]

    def _apply_first_versions(
        self, batch: Batch, frame: _Frame, events: list[_Event], superseded_ns: int
    ) -> list[LatestValue] | None:
        if superseded_ns < NEVER:
            kept = {batch.first_seq + index for index in filter_batch(batch.meta, None, superseded_ns, None)}
            values = [LatestValue(frame, event) for event in events if event[1] in kept]
            changes = self._compare(values)
            return values if changes is None else changes
        task_token = batch.token - frame.token
        is_newest = frame.batch.hlc > self._hlc and task_token >= self._task_token and not batch.findings.late
        if is_newest and set(map(itemgetter(4), events)) == {None}:
            # The usual case needs no loop in Python.
            self._keys.update(
                zip(map(itemgetter(0), events), zip(repeat(frame), events, repeat(None)), strict=True)
            )
            self._hlc = frame.batch.hlc
            self._task_token = task_token
            return None
        return self._compare([LatestValue(frame, event) for event in events])

    def _apply_corrections(
        self, batch: Batch, frame: _Frame, indices: list[int]
    ) -> dict[str | None, LatestValue]:
        """Return the values that the corrections at some indices have changed, by their keys."""
        values = filter(None, map(self.get, batch_keys(batch.meta)[0]))
        current = {split_key(value.key): value.envelope() for value in values}
        changed: dict[str | None, LatestValue] = {}
        source = batch.producer, batch.incarnation
        for index, event in zip(
            indices, batch_events(batch.route, batch.meta, None, *source, (), None, indices), strict=True
        ):
            known = current.get((event.device, event.key))
            if known is not None and is_newer_version(event, known):
                part = batch.part(index, index + 1)
                if self._correct(correction := _correction(frame, event.seq, part.meta, part.payload)):
                    changed[correction.key] = LatestValue(*self._keys[correction.key])
        return changed

    def _compare(self, values: list[LatestValue]) -> list[LatestValue] | None:
        changes: list[LatestValue] = []
        displaced: dict[str | None, LatestValue] = {}
        for value in values:
            if self.add(value):
                changes.append(value)
                displaced.pop(value.key, None)
            elif (known := LatestValue(*self._keys[value.key])).is_provisional and (
                value.rank.window_ns is not None and not value.is_provisional
            ):
                # A reader of final results needs this one. The others then get the newest window again.
                changes.append(value)
                displaced[value.key] = known
        return None if len(changes) == len(values) and not displaced else [*changes, *displaced.values()]

    def _apply_part(self, batch: Batch, token: int) -> None:
        part, payloads = SnapshotPart.of(batch)
        values = [
            _value_of(batch, part, row, payload)
            for row, payload in zip(part.rows, payloads, strict=True)
            if self._key is None or split_key(row.key)[1] == self._key
        ]
        offset = part.offset
        # The reader of a fleet has one offset for all routes.
        offset.sources = {
            name: seen for name, seen in offset.sources.items() if route_of(name) == batch.route.tag
        }
        offset.date_snapshot(batch.stored_ns)
        for value in values:
            known = self.get(value.key)
            if value.correction is not None:
                self._correct(value.correction)
            elif (
                known is None
                or known.frame.entry_token < token
                or offset.has(known.frame.batch.source, known.rank.seq, known.rank.seq, known.rank.hlc)
                or not known.replaces(value)
            ):
                self._keep(value)
                if known is not None and known.correction is not None:
                    self._correct(known.correction)
        if part.count and part.index + 1 == part.count and token:
            # Values with a lower token are either among its rows, or were stored after the token had risen.
            self._keys = {key: value for key, value in self._keys.items() if value[0].entry_token >= token}
        parts = self._parts.setdefault(part.snapshot, set())
        parts.add(part.index)
        # A query for one key skips the parts without it.
        has_key = self._key is not None and bool(values) and values[-1].key != part.rows[-1].key
        if len(parts) == part.count or has_key:
            self._offset.merge(offset)

    def snapshot(self) -> list[Sections]:
        """Return the table as the parts of a snapshot."""
        groups = [list[tuple[_Row, bytes]]()]
        size = 0
        name = os.urandom(8)
        described: dict[bytes, bytes] = {}
        values = [LatestValue(*value) for value in self._keys.values()]
        # A correction has a row of its own, after that of its first version.
        values += [value.correction for value in values if value.correction is not None]
        values.sort(key=lambda value: snapshot_order(value.key))
        for frame, (key, seq, meta, payload, _, _), _ in values:
            more = ROW_BYTES + len(key or "") + len(meta) + len(payload) + len(frame.batch.seed)
            if size and size + more > PART_BYTES:
                groups.append([])
                size = 0
            head = frame.batch
            if head.description:
                described[head.schema_id] = head.description
            row = _Row(
                key,
                head.producer,
                head.incarnation,
                seq,
                head.schema_id,
                meta,
                head.hlc,
                frame.token,
                head.seed,
            )
            groups[-1].append((row, payload))
            size += more

        def part_of(index: int, rows: list[_Row]) -> SnapshotPart:
            schemas = {row.schema_id: described.get(row.schema_id, b"") for row in rows}
            return SnapshotPart(name, index, len(groups), self._offset, rows, schemas)

        return [
            Sections(
                index + 1,
                1,
                SNAPSHOT_PART.encode(part_of(index, [row for row, _ in group])),
                _PAYLOADS.encode([payload for _, payload in group]),
            )
            for index, group in enumerate(groups)
        ]


def _head(batch: Batch) -> Batch:
    return Batch(
        seq=batch.seq,
        route=batch.route,
        sender=batch.sender,
        producer=batch.producer,
        incarnation=batch.incarnation,
        first_seq=batch.first_seq,
        count=1,
        schema_id=batch.schema_id,
        meta=b"",
        payload=None if batch.payload is None else b"",
        token=batch.token,
        findings=_LATE if batch.findings.late else NO_FINDINGS,
        hlc=capped_hlc(batch.hlc, batch.first_stored_ns),
        description=batch.description,
        stored_ns=batch.stored_ns,
        home_ns=batch.home_ns,
        seed=batch.seed,
    )


def _correction(frame: _Frame, seq: int, meta: bytes, payload: bytes | None) -> LatestValue:
    return LatestValue(frame, (batch_keys(meta)[0][0], seq, meta, payload or b"", None, False))


def _value_of(batch: Batch, part: SnapshotPart, row: _Row, payload: bytes | None) -> LatestValue:
    events = newest_in_batch(row.meta, None, batch.route.addr.tag, row.producer, row.incarnation)
    # No later event would replace a value that is listed under another key.
    if events is None or batch_keys(row.meta)[0] != [row.key] or len(events) > 1:
        raise FrameRejected("snapshot", "a row has no event of its key")
    head = replace(
        _head(batch),
        producer=row.producer,
        incarnation=row.incarnation,
        schema_id=row.schema_id,
        seed=row.seed,
        token=0,
        findings=NO_FINDINGS,
        hlc=capped_hlc(row.hlc, batch.first_stored_ns),
        description=part.schemas.get(row.schema_id, b""),
    )
    token = fencing_token(batch)
    frame = _Frame(head, min(row.token, token), token, is_snapshot=True)
    if not events:
        correction = _correction(frame, row.seq, row.meta, payload)
        return correction._replace(correction=correction)
    *_, window_ns, is_provisional = events[0]
    return LatestValue(frame, (row.key, row.seq, row.meta, payload or b"", window_ns, is_provisional))
