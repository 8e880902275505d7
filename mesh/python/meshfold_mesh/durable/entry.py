"""Entries: the messages of a durable route in the stream. docs/reference/wire.md describes their format.

An entry contains one or more frames from one writer. Its label is a NATS header, which lets the voters count
the entry without receiving the frames.
"""

import base64
import hashlib
import hmac
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple, Protocol

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import FrameKind
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_native import report_gaps
from meshfold_security import Header
from meshfold_security.capacity import MESH_MEMBERS_MAX, MESH_ROUTES_MAX
from meshfold_security.frame import HEADER_BYTES, SCHEMA_ID, Flags
from meshfold_security.seal import TAG_BYTES
from meshfold_security.stamps import stamp_ns
from meshfold_security.stored import PROGRESS_SCHEMA

__all__ = (
    "ANY_SCHEMA",
    "ENTRY_BYTES_MAX",
    "LABEL_HEADER",
    "OFFSET_BYTES",
    "PROGRESS_SCHEMA",
    "REFILL_HEADER",
    "RETIREMENT_SEQ",
    "SNAPSHOT_SCHEMA",
    "STATEMENT_SEQ",
    "VOTER_SCHEMA_TAG",
    "WITH_GAPS_SEQ",
    "EntryHeader",
    "EntryLabel",
    "EntryRows",
    "ProducerId",
    "Sealable",
    "Sections",
    "announcement_batch",
    "constant_part",
    "events_in",
    "fill_entries",
    "group_in",
    "has_gaps",
    "is_announcement",
    "is_for_reader",
    "is_from_voter",
    "is_progress",
    "is_replaceable",
    "is_retirement",
    "is_snapshot",
    "is_statement",
    "is_stop",
    "is_task_stop",
    "pack",
    "progress_batch",
    "schema_tag_of",
    "stop_seq",
    "stop_until_ns",
    "ticket_for",
    "unpack",
)

#: The broker's API returns a message in base64, and this much still fits into 1 MiB.
ENTRY_BYTES_MAX: Final = 700 * 1024
LABEL_HEADER: Final = "Mf-Label"
#: Marks an entry that is stored again. It is not authenticated, because the broker decides the order anyway.
REFILL_HEADER: Final = "Mf-Refill"
#: The schema id of frames that hold a snapshot instead of events.
SNAPSHOT_SCHEMA: Final = b"snapshot"
#: The size of each digest in `EntryHeader.offsets`.
OFFSET_BYTES: Final = 8
MAC_BYTES: Final = 16
TICKETS_CACHED: Final = MESH_ROUTES_MAX
PRODUCERS_CACHED: Final = MESH_MEMBERS_MAX
#: The schema tag of an entry whose frames have several schemas. Other tags are the start of a schema's id.
ANY_SCHEMA: Final = bytes(4)
#: That of an entry which a node stores as a voter. Its labels are numbered apart from those as a writer.
VOTER_SCHEMA_TAG: Final = b"vote"
_LABEL: Final = struct.Struct(">8sQQI32s8s4s")
_ROWS: Final = struct.Struct(">QIIqq")
_PART: Final = struct.Struct(">QHH")
#: The limit of the numbers in `EntryRows`, which keeps their sums within 64 bits.
ROWS_NUMBER_MAX: Final = 2**62
_ENVELOPE: Final = struct.Struct(">QB")
#: Added to the length of the producer id if a description follows it.
_DESCRIBED: Final = 128
#: Added if offsets follow that.
_WITH_OFFSETS: Final = 1
#: The `first_seq` of a replaceable progress report.
_REPLACEABLE: Final = 2
#: That of a report which is not a row of an outbox.
_ANNOUNCEMENT: Final = 3
#: That of one in which a voter names retired writers.
RETIREMENT_SEQ: Final = 4
#: That of one with gaps, so that a history need not open the others.
WITH_GAPS_SEQ: Final = 5
#: That of a voter's route statement.
STATEMENT_SEQ: Final = 6
#: Those of the last report of a node, and of one of its tasks, that stops with nothing left to send.
_STOP_SEQS: Final = 9, 10
#: Before level 5, such a report also meant that the node would not run again for this long.
_STOP_SEQS_V4: Final = 7, 8
_STOPPED_NS_V4: Final = 3600 * 10**9
#: The bits that hold the length of the producer id, and those that announce the parts of a position.
_ID_BITS: Final = 24
_WITH_EVENT: Final = 32
_WITH_TIME: Final = 64
_WITH_EARLIER: Final = 4
_UNCHECKED: Final = 2
_EARLIER: Final = struct.Struct(">Q")
_EVENT: Final = struct.Struct(">8sQ")
_TIME: Final = struct.Struct(">q")


class Sealable(Protocol):
    """Consecutive events in two sections, as a tap returns them."""

    @property
    def first_seq(self) -> int:
        """The number of the first event, from 1."""
        ...

    @property
    def count(self) -> int:
        """The number of events."""
        ...

    @property
    def meta(self) -> bytes:
        """The metadata section."""
        ...

    @property
    def payload(self) -> bytes:
        """The payload section."""
        ...


class Sections(msgspec.Struct, frozen=True):
    """A `Sealable` of any bytes."""

    first_seq: int
    count: int
    meta: bytes
    payload: bytes


def progress_batch(content: bytes, *, is_replaceable: bool = False) -> Sections:
    """Return a progress report as a batch, to be sealed with the schema id `PROGRESS_SCHEMA`.

    :param is_replaceable: whether the next such report of its signer on the route makes it unnecessary
    """
    if report_gaps(content):
        return Sections(WITH_GAPS_SEQ, 0, content, b"")
    return Sections(_REPLACEABLE if is_replaceable else 1, 0, content, b"")


def announcement_batch(content: bytes) -> Sections:
    """Like `progress_batch`, for a report that a sender adds to the rows of its outbox."""
    return Sections(_ANNOUNCEMENT, 0, content, b"")


def is_announcement(header: Header) -> bool:
    """Return whether a frame has such a report. It is newer than the rows that follow it."""
    return header.schema_id == PROGRESS_SCHEMA and header.first_seq == _ANNOUNCEMENT


def has_gaps(header: Header) -> bool:
    """Return whether a frame is a progress report that may have gaps."""
    return header.schema_id == PROGRESS_SCHEMA and header.first_seq in (WITH_GAPS_SEQ, _ANNOUNCEMENT)


def is_replaceable(header: Header) -> bool:
    """Return whether a frame is a progress report that the next such report of its signer replaces."""
    return header.schema_id == PROGRESS_SCHEMA and header.first_seq == _REPLACEABLE


def is_retirement(header: Header) -> bool:
    """Return whether a frame claims to be a voter's report of retired writers."""
    return header.schema_id == PROGRESS_SCHEMA and header.first_seq == RETIREMENT_SEQ


def is_stop(header: Header) -> bool:
    """Return whether a frame says that its producer stops with nothing left to send."""
    return header.schema_id == PROGRESS_SCHEMA and header.first_seq in _STOP_SEQS + _STOP_SEQS_V4


def is_task_stop(header: Header) -> bool:
    """Return whether a frame `is_stop` of a task, and not of its node."""
    return is_stop(header) and header.first_seq in (_STOP_SEQS[1], _STOP_SEQS_V4[1])


def stop_seq(format_level: int, *, of_task: bool) -> int:
    """Return the `first_seq` of such a frame."""
    return (_STOP_SEQS if format_level >= 5 else _STOP_SEQS_V4)[of_task]


def stop_until_ns(header: Header, stored_ns: int) -> int:
    """Return up to when a retirement without a confirmation leaves no gap after this last frame.

    It is 0 unless the frame `is_stop`. A stopped node may record again at any time, so it is otherwise 1,
    which precedes every retirement.
    """
    if is_stop(header) and header.first_seq in _STOP_SEQS_V4:
        # The frame may have been stored, or stored again, long after it was signed.
        return min(stamp_ns(header.hlc), stored_ns) + _STOPPED_NS_V4
    return int(is_stop(header))


def is_statement(header: Header) -> bool:
    """Return whether a frame claims to be a voter's route statement."""
    return header.schema_id == PROGRESS_SCHEMA and header.first_seq == STATEMENT_SEQ


def is_from_voter(header: Header) -> bool:
    """Return whether a frame is of a kind that only a voter may sign."""
    return header.schema_id == PROGRESS_SCHEMA and header.first_seq in (RETIREMENT_SEQ, STATEMENT_SEQ)


def is_progress(frame: bytes) -> bool:
    """Return whether a frame claims to be a progress report. It does not check the frame."""
    return frame[SCHEMA_ID] == PROGRESS_SCHEMA


def is_snapshot(frame: bytes) -> bool:
    """Return whether a frame claims to be a part of a snapshot. It does not check the frame."""
    return frame[SCHEMA_ID] == SNAPSHOT_SCHEMA


class ProducerId(NamedTuple):
    """Names the producer of events that the graph of their signer has not numbered.

    The `producer` of these events is a hash that covers the signer, so no other node can use it. Only the id
    of a producer group covers the group instead, and readers check that the signer belongs to that.
    """

    seed: bytes
    incarnation: bytes
    #: the id of the group whose members may continue each other's events, or empty
    group: bytes = b""

    @classmethod
    def named(cls, name: str, incarnation: bytes = bytes(8), group: bytes = b"") -> ProducerId:
        """Return the producer id with a name of any length, and an incarnation of 8 bytes."""
        return cls(hashlib.sha256(name.encode()).digest()[:8], incarnation, group)

    @classmethod
    def of_task(cls, task: TaskName, group: bytes = b"") -> ProducerId:
        """Return the producer id of a task's outputs, without an incarnation.

        :param group: the result of `consumer_group`, if the task has failover
        """
        return cls.named(task.election, group=group)

    def with_incarnation(self, incarnation: bytes) -> ProducerId:
        """Return the id of another run of the same producer."""
        return self._replace(incarnation=incarnation)

    def without_group(self) -> ProducerId:
        """Return the id that the events get if their signer does not belong to the group."""
        return self.named(f"not of {self.group.hex()} {self.seed.hex()}", self.incarnation)

    def producer(self, signer: bytes) -> bytes:
        """Return the `producer` of its events, in frames of the node with this tag."""
        return _producer(self.group, signer, self.seed)


@lru_cache(PRODUCERS_CACHED)
def _producer(group: bytes, signer: bytes, seed: bytes) -> bytes:
    owner = b"g" + group if group else b"n" + signer
    return hashlib.sha256(b"MF1 producer id\0" + owner + seed).digest()[:8]


class EntryHeader(NamedTuple):
    """What a stored frame has in front of the metadata of its batch."""

    token: int = 0
    producer_id: ProducerId | None = None
    #: The description of the batch's schema, if the voters did not have it when the frame was created.
    description: bytes = b""
    position: ProducerPosition | None = None
    #: For each event of a source that replays: a digest of its offset there, or zeros.
    offsets: bytes = b""

    def wrap(self, meta: bytes) -> bytes:
        """Return the metadata section of the frame."""
        producer_id = b"".join(self.producer_id or ())
        size = len(producer_id)
        fields = producer_id
        if self.description:
            size |= _DESCRIBED
            fields += len(self.description).to_bytes(2) + self.description
        if self.offsets:
            size |= _WITH_OFFSETS
            fields += (len(self.offsets) // OFFSET_BYTES).to_bytes(2) + self.offsets
        if (position := self.position) is not None:
            if position.incarnation:
                size |= _WITH_EVENT
                fields += _EVENT.pack(position.incarnation, position.seq)
            if position.earlier_events:
                size |= _WITH_EARLIER
                fields += _EARLIER.pack(position.earlier_events)
            size |= _WITH_TIME | _UNCHECKED * position.is_unchecked
            fields += _TIME.pack(position.time_ns)
        return _ENVELOPE.pack(self.token, size) + fields + meta

    @classmethod
    def unwrap(cls, section: bytes) -> tuple[EntryHeader, bytes]:
        """Return the envelope and the metadata of the batch.

        :raises FrameRejected: if the section is malformed
        """
        if len(section) < _ENVELOPE.size:
            raise FrameRejected("short", "a stored frame without its envelope")
        token, size = _ENVELOPE.unpack_from(section)
        id_bytes = size & _ID_BITS
        if id_bytes not in (0, 16, 24):
            raise FrameRejected("format", "a producer id that has neither 16 nor 24 bytes")
        start = end = _ENVELOPE.size + id_bytes
        producer_id = ProducerId(section[9:17], section[17:25], section[25:end]) if id_bytes else None
        if size >= _DESCRIBED:
            start += 2
            end = start + int.from_bytes(section[end:start])
        description = section[start:end]
        offsets = b""
        if size & _WITH_OFFSETS:
            start = end + 2
            end = start + OFFSET_BYTES * int.from_bytes(section[end:start])
            offsets = section[start:end]
        event_at = end
        earlier_at = end + bool(size & _WITH_EVENT) * _EVENT.size
        end = earlier_at + bool(size & _WITH_EARLIER) * _EARLIER.size + bool(size & _WITH_TIME) * _TIME.size
        if end > len(section):
            raise FrameRejected("short", "the envelope of a stored frame is cut off")
        position = None
        if size & _WITH_TIME:
            incarnation, seq = _EVENT.unpack_from(section, event_at) if size & _WITH_EVENT else (b"", 0)
            earlier = _EARLIER.unpack_from(section, earlier_at)[0] if size & _WITH_EARLIER else 0
            (time_ns,) = _TIME.unpack_from(section, end - _TIME.size)
            fields = time_ns, incarnation, seq, earlier, size & _UNCHECKED != 0
            position = tuple.__new__(ProducerPosition, fields)
        return tuple.__new__(cls, (token, producer_id, description, position, offsets)), section[end:]

    def ids(self, header: Header) -> tuple[bytes, bytes]:
        """Return the producer and the incarnation of the events in the frame with this header."""
        if (producer_id := self.producer_id) is None:
            return header.sender_tag, header.incarnation
        return producer_id.producer(header.sender_tag), producer_id.incarnation


def group_in(section: bytes) -> bytes:
    """Return the producer group that a metadata section names, or nothing. It does not check the section."""
    return section[25:33] if section[8:9] and section[8] & _ID_BITS == _ID_BITS else b""


def constant_part(envelope: bytes) -> bytes:
    """Return the start of an encoded `EntryHeader` that consecutive batches of one run have in common."""
    return envelope[: -_TIME.size] if envelope[8] & _WITH_TIME else envelope


def pack(frames: Iterable[bytes]) -> bytes:
    """Join frames, each prefixed with its length."""
    return b"".join(part for frame in frames for part in (len(frame).to_bytes(4), frame))


def unpack(data: bytes) -> list[bytes]:
    """Return the frames that `pack` joined.

    :raises FrameRejected: with reason `short` if these are no frames
    """
    frames = list[bytes]()
    end = 0
    while end < len(data) or not frames:
        start = end + 4
        end = start + int.from_bytes(data[end:start])
        if end > len(data) or end - start < HEADER_BYTES:
            raise FrameRejected("short", "a frame that is cut off, or has no header")
        frames.append(data[start:end])
    return frames


def schema_tag_of(data: bytes) -> bytes:
    """Return the schema tag of an entry, without copying its frames. Progress reports have no schema."""
    tags = set[bytes]()
    start = 0
    while start < len(data):
        schema_at = start + 4 + SCHEMA_ID.start
        tags.add(data[schema_at : schema_at + len(ANY_SCHEMA)])
        start += 4 + int.from_bytes(data[start : start + 4])
    if len(tags) > 1:
        tags.discard(PROGRESS_SCHEMA[: len(ANY_SCHEMA)])
    return tags.pop() if len(tags) == 1 else ANY_SCHEMA


def fill_entries(frames: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Divide frames, in order, into as few entries as possible."""
    entry = list[bytes]()
    size = 0
    for frame in frames:
        if entry and size + len(frame) + 4 > ENTRY_BYTES_MAX:
            yield entry
            entry = []
            size = 0
        entry.append(frame)
        size += len(frame) + 4
    if entry:
        yield entry


def events_in(frames: Iterable[bytes]) -> int:
    """Count the events of frames.

    A batch in chunks is counted by the frame with its metadata, which follows them.
    """
    headers = map(Header.parse, frames)
    return sum(
        header.n_events
        for header in headers
        if header.kind is FrameKind.EVENT and header.schema_id != SNAPSHOT_SCHEMA
    )


def is_for_reader(header: Header, *, payloads: bool) -> bool:
    """Whether a reader of payloads, or one of metadata, takes a frame.

    A large batch is stored as chunks, and once more without its payload.
    """
    if payloads and header.schema_id == PROGRESS_SCHEMA:
        return True
    if payloads:
        return header.payload_len > (TAG_BYTES if header.flags & Flags.ENC else 0)
    return header.kind is not FrameKind.CHUNK


@lru_cache(TICKETS_CACHED)
def _keyed(ticket: bytes) -> hmac.HMAC:
    """Return a keyed HMAC.

    `hmac.digest` would release the interpreter lock, so an entry would have to wait for the disk thread.
    """
    return hmac.new(ticket, digestmod="sha256")


@lru_cache(TICKETS_CACHED)
def ticket_for(secret: bytes, writer: bytes) -> bytes:
    """Derive the ticket of a writer from the secret of a route."""
    return hmac.digest(secret, b"MF1 ticket" + writer, "sha256")


class EntryRows(NamedTuple):
    """A range of rows of a writer's outbox, by which the voters recognise events that are stored again."""

    first: int
    last: int
    events: int
    #: the times of the first and the last row, by the writer's clock
    first_ms: int
    last_ms: int
    #: 0 for the outbox of a shared route. A consumer's output has its own, with its own numbers
    outbox: int = 0
    #: if the rows need several entries: the index of this one, and that of the last
    part: int = 0
    last_part: int = 0

    def events_of(self, rows: int) -> int:
        """Return the share of the events that so many of the rows have."""
        return self.events * rows // (self.last - self.first + 1)

    def after(self, number: int) -> EntryRows:
        """Return the rows after a number, which must be below the last one."""
        first = max(self.first, number + 1)
        return self._replace(first=first, events=self.events_of(self.last - first + 1))

    def joined(self, other: EntryRows) -> EntryRows:
        """Return the range that covers both."""
        return EntryRows(
            min(self.first, other.first),
            max(self.last, other.last),
            min(self.events + other.events, ROWS_NUMBER_MAX),
            min(self.first_ms, other.first_ms),
            max(self.last_ms, other.last_ms),
            self.outbox,
        )


class EntryLabel(NamedTuple):
    """Identifies who stored a message.

    Its MAC prevents other nodes from using up the space of a route. Readers do not rely on it.
    """

    writer: bytes
    #: the start of the writer's process, and a counter in it; together they rise with every message
    run: int
    number: int
    events: int
    digest: bytes
    #: The incarnation of the writer's process, so that the voters can tell a rejected copy of the node.
    incarnation: bytes = bytes(8)
    #: The schema of its frames, so that the voters keep the description.
    schema_tag: bytes = ANY_SCHEMA
    #: The rows that this entry contains. None if it does not come from an outbox.
    rows: EntryRows | None = None

    def encode(self, ticket: bytes, subject: str, size_bytes: int) -> str:
        """Return the value of the header, for a message with this subject and size."""
        fields = _LABEL.pack(*self[:-1])
        if (rows := self.rows) is not None:
            fields += _ROWS.pack(rows.first, rows.last - rows.first, rows.events, rows.first_ms, rows.last_ms)
            if rows.outbox or rows.last_part:
                fields += _PART.pack(rows.outbox, rows.part, rows.last_part)
        mac = _keyed(ticket).copy()
        mac.update(fields + size_bytes.to_bytes(8) + subject.encode())
        return base64.b64encode(fields + mac.digest()[:MAC_BYTES]).decode()
