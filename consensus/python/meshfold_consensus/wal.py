"""The file formats of the write-ahead log and its snapshots.

The layouts, with sizes in bytes:

    record:   length 4 | crc32c 4 (of what follows) | index 8 | term 8 | kind 1 | data
    snapshot: magic 4 "MCS1" | crc32c 4 (of what follows) | index 8 | term 8 | state

Indexes are consecutive, except that a `SKIP` entry may jump forward. Neither the skipped indexes nor the
index of the `SKIP` entry is ever used for anything else.

An incomplete record after the last acknowledged entry is a torn write and can be truncated. An invalid record
before that point is corruption, because truncating there would lose an acknowledged entry.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

import msgspec

from meshfold_native import crc32c

__all__ = ("RECORD_BYTES_MAX", "Entry", "Kind", "Scan", "Snapshot", "encode_entry", "scan")

RECORD_BYTES_MAX: Final = 1024 * 1024
_HEAD: Final = struct.Struct(">II")
_BODY: Final = struct.Struct(">QQB")
_MAGIC: Final = b"MCS1"
_PLACE: Final = struct.Struct(">QQ")


class Kind(IntEnum):
    """The purpose of an entry."""

    #: the first entry of a leader in its term
    EMPTY = 0
    #: a change of the control state
    COMMAND = 1
    #: a change of the voters
    MEMBERS = 2
    #: a recovery discarded indexes up to this one, and they are never used again
    SKIP = 3


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry of the log."""

    index: int
    term: int
    kind: Kind
    data: bytes = b""


class Scan(msgspec.Struct, frozen=True):
    """The result of reading a log file.

    `entries` are the valid entries, and `ends` the end offset of each of them.
    `end` is the end offset of the last one. `clean` is true if the file ends there.
    """

    entries: tuple[Entry, ...]
    ends: tuple[int, ...]
    end: int
    clean: bool


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The control state after the entry `index`. It replaces all entries up to that one."""

    index: int
    term: int
    state: bytes

    def encode(self) -> bytes:
        """Return the content of the snapshot file."""
        body = _PLACE.pack(self.index, self.term) + self.state
        return _MAGIC + crc32c(body).to_bytes(4, "big") + body

    @classmethod
    def decode(cls, data: bytes) -> Snapshot | None:
        """Parse the content of a snapshot file. Returns None if it is incomplete or damaged."""
        body = data[8:]
        if data[:4] != _MAGIC or len(body) < _PLACE.size or data[4:8] != crc32c(body).to_bytes(4, "big"):
            return None
        index, term = _PLACE.unpack_from(body)
        return cls(index, term, body[_PLACE.size :])


def encode_entry(entry: Entry) -> bytes:
    """Return the record of an entry."""
    body = _BODY.pack(entry.index, entry.term, entry.kind) + entry.data
    return _HEAD.pack(len(body), crc32c(body)) + body


def scan(data: bytes, base: int = 0) -> Scan:
    """Read records up to the first one that is incomplete, damaged or out of sequence.

    :param base: the index before the first record
    """
    entries: list[Entry] = []
    ends: list[int] = []
    at = 0
    while at + _HEAD.size <= len(data):
        size, crc = _HEAD.unpack_from(data, at)
        body = data[at + _HEAD.size : at + _HEAD.size + size]
        if not _BODY.size <= size <= RECORD_BYTES_MAX or len(body) != size or crc32c(body) != crc:
            break
        index, term, kind = _BODY.unpack_from(body)
        last = entries[-1].index if entries else base
        follows = index > last if kind == Kind.SKIP else index == last + 1
        if kind > Kind.SKIP or not follows or (entries and term < entries[-1].term):
            break
        entries.append(Entry(index, term, Kind(kind), body[_BODY.size :]))
        at += _HEAD.size + size
        ends.append(at)
    return Scan(tuple(entries), tuple(ends), at, at == len(data))
