"""The records of a changelog.

A commit has the parts of the state that have changed since the commit before it. A *round* is a series of
commits that together contain the whole state (`layers.py` in the core), so the records before the last
finished round are not needed. This module uses no network and no clock.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

import msgspec

from meshfold_core.operators.layers import Piece
from meshfold_core.operators.state_changes import Increment
from meshfold_core.record_codec import Codec, EarlierShape
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.protocol.commit_numbers import LEASE_COMMITS

__all__ = (
    "CHANGELOG_RECORD",
    "FRAME_BYTES",
    "ChangelogRecord",
    "Commit",
    "OutputBatch",
    "SavedParts",
    "commits_between",
    "followed_by",
    "framed",
    "next_number",
    "unframed",
)

#: The most events that the header of a frame can state.
_BATCH_EVENTS_MAX: Final = 2**16 - 1
#: A larger commit is divided into several records, so that no turn of the event loop grows with it.
RECORD_BYTES: Final = 4 * 1024 * 1024
#: The storage overhead of a batch beyond its events.
FRAME_BYTES: Final = 1024
#: A state in named parts. An increment is appended to the part of the last commit.
SavedParts: TypeAlias = Mapping[str, bytes | Increment]


def framed(data: bytes) -> bytes:
    """Prefix data with its length, for a part that consists of increments."""
    return len(data).to_bytes(4) + data


def unframed(part: bytes) -> Iterator[memoryview]:
    """Yield what was `framed` and appended to a part."""
    view = memoryview(part)
    while view:
        end = 4 + int.from_bytes(view[:4])
        yield view[4:end]
        view = view[end:]


def followed_by(earlier: SavedParts, later: SavedParts) -> SavedParts:
    """Return the parts that have the effect of two consecutive captures."""
    parts = dict(later)
    for name, part in later.items():
        if isinstance(part, Increment):
            before = earlier[name]
            parts[name] = (
                before + part.data
                if isinstance(before, bytes)
                else Increment(before.data + part.data, part.size_bytes)
            )
    return parts


def next_number(last: int, token: int) -> int:
    """Return the number of the commit after `last`, in the run with this token."""
    return max(last, token * LEASE_COMMITS) + 1


def commits_between(after: int, last: int) -> int:
    """Return the minimum number of commits after `after`, up to and including `last`."""
    return max(0, min(last - after, (last - 1) % LEASE_COMMITS + 1))


class OutputBatch(msgspec.Struct, array_like=True, frozen=True):
    """A batch of events for a route."""

    address: str
    first_seq: int
    count: int
    meta: bytes
    payload: bytes
    #: A successor that stores this batch may have a different schema.
    schema_id: bytes
    #: whether an event has the taint TRUST_MIXED_SOURCES, so that the batch must not be compressed
    mixed_sources: bool = False
    position: ProducerPosition | None = None

    def __post_init__(self) -> None:
        if not 0 <= self.count <= _BATCH_EVENTS_MAX:
            raise ValueError(f"a batch cannot have {self.count} events")

    @property
    def size_bytes(self) -> int:
        """The bytes of its events."""
        return len(self.meta) + len(self.payload)


class ChangelogRecord(msgspec.Struct, array_like=True, frozen=True):
    """A claim, or a commit. The records of a large commit are fragments, except the last one."""

    kind: Literal["claim", "commit", "fragment"]
    token: int
    number: int = 0
    #: None removes a part
    parts: dict[str, bytes | None] = {}
    outputs: list[OutputBatch] = []
    #: The number of the previous commit, and the bytes to append to parts.
    after: int = 0
    increments: dict[str, bytes] = {}
    #: A commit that begins a round names all parts. If it also ends the round, it needs no earlier commit.
    begins_round: bool = False
    ends_round: bool = False
    #: the size of the state after the commit, if all parts were written whole; 0 if that is not known
    size_bytes: int = 0
    #: how many fragments of its commit precede it
    index: int = 0


class _RecordOfLevel3(msgspec.Struct, array_like=True, frozen=True):
    kind: Literal["claim", "snapshot", "change"]
    token: int
    number: int = 0
    parts: dict[str, bytes | None] = {}
    outputs: list[OutputBatch] = []
    after: int = 0
    increments: dict[str, bytes] = {}

    def upgraded(self) -> ChangelogRecord:
        """A snapshot is a round of one commit."""
        is_snapshot = self.kind == "snapshot"
        kind: Literal["claim", "commit"] = "claim" if self.kind == "claim" else "commit"
        return ChangelogRecord(
            kind,
            self.token,
            self.number,
            self.parts,
            self.outputs,
            self.after,
            self.increments,
            is_snapshot,
            is_snapshot,
        )


CHANGELOG_RECORD: Final = Codec(
    "consumer.changelog",
    ChangelogRecord,
    since=4,
    earlier=[EarlierShape(3, _RecordOfLevel3, _RecordOfLevel3.upgraded)],
)


@dataclass(slots=True)
class Commit:
    """A commit that has yet to be written. The fields are those of `ChangelogRecord`."""

    token: int
    number: int
    after: int
    #: each in any number of pieces
    parts: dict[str, list[bytes] | None]
    increments: dict[str, list[bytes]]
    outputs: list[OutputBatch]
    begins_round: bool
    ends_round: bool
    size_bytes: int

    def records(self) -> Iterator[ChangelogRecord]:
        """Yield its records. Each is created when it is needed."""
        record = self._record(0)
        room = RECORD_BYTES
        for name, pieces in (*self.parts.items(), *self.increments.items()):
            if pieces is None:
                record.parts[name] = None
                continue
            replaces = name in self.parts
            taken: list[Piece] = []
            for piece in pieces:
                rest: Piece = piece
                while len(rest) > room:
                    rest = memoryview(rest)
                    (record.parts if replaces else record.increments)[name] = b"".join((*taken, rest[:room]))
                    yield msgspec.structs.replace(record, kind="fragment")
                    record, rest = self._record(record.index + 1), rest[room:]
                    replaces = False
                    taken = []
                    room = RECORD_BYTES
                taken.append(rest)
                room -= len(rest)
            (record.parts if replaces else record.increments)[name] = b"".join(taken)
        for output in self.outputs:
            if room < min(output.size_bytes, RECORD_BYTES):
                yield msgspec.structs.replace(record, kind="fragment")
                record, room = self._record(record.index + 1), RECORD_BYTES
            record.outputs.append(output)
            room -= output.size_bytes
        yield record

    def _record(self, index: int) -> ChangelogRecord:
        return ChangelogRecord(
            "commit",
            self.token,
            self.number,
            after=self.after,
            begins_round=self.begins_round,
            ends_round=self.ends_round,
            size_bytes=self.size_bytes,
            index=index,
        )
