"""`ReadingTable`: the recent readings of a route that have ids, with the values of all their versions.

Each transaction saves only the rows that it has changed, as one chunk. When the oldest chunks are removed,
the table keeps the bounds of their event times, so that it knows which readings only the store can have.
"""

import hashlib
import struct
import zlib
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, Literal, NamedTuple

from meshfold_core.model.event import Event
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.ports.invariants import register_invariants
from meshfold_core.record_codec import VersionedCodec
from meshfold_mesh.durable.disk.local_store import REMOVED

__all__ = ("IDS_DEFAULT", "IdScope", "KnownReading", "ReadingId", "ReadingTable", "value_digest")

#: The readings that a table keeps, unless the sources of its route say otherwise.
IDS_DEFAULT: Final = 100_000
#: The versions of one reading whose repeats are recognized: the first, and the newest ones.
VERSIONS_MAX: Final = 64
#: Keys share this many bounds.
_BOUNDS_MAX: Final = 16_384
_DIGEST_BYTES: Final = 8
#: The number of its chunk. The row of an event continues with `_EVENT`, and the digests of its values.
_CHUNK_NUMBER: Final = struct.Struct(">Q")
_EVENT: Final = struct.Struct(">H8s8sQqQ")

_CHUNK: Final = VersionedCodec("readings.chunk", tuple[int, dict[bytes, bytes]], since=CORRECTIONS_LEVEL)
_FORGOTTEN: Final = VersionedCodec("readings.forgotten", dict[int, tuple[int, int]], since=CORRECTIONS_LEVEL)

#: What else identifies a reading, besides its device, key and id: its time, its value, or nothing.
type IdScope = Literal["time", "value", "record"]


def value_digest(payload: bytes) -> bytes:
    """Return the digest by which a table recognizes a value."""
    return hashlib.blake2s(payload, digest_size=_DIGEST_BYTES).digest()


class ReadingId(NamedTuple):
    """One version of a reading that has an id."""

    device: str | None
    key: str | None
    #: None if it gets the time of publication
    time_ns: int | None
    #: see `Event.reading_digest`
    digest: int
    #: what all its versions have in common
    identity: bytes
    #: the digest of its value; empty for a withdrawal
    value: bytes
    scope: IdScope
    #: the place of its key among the bounds
    slot: int

    @classmethod
    def of(
        cls,
        own_id: str | int,
        device: str | None,
        key: str | None,
        time_ns: int | None,
        payload: bytes | None,
        scope: IdScope = "time",
    ) -> ReadingId:
        """Return it for the encoded value of a reading. Without a time, the scope `time` becomes `value`."""
        full_key = ascii((device, key)).encode()
        digest = value_digest(full_key + str(own_id).encode(errors="backslashreplace"))
        value = b"" if payload is None else value_digest(payload)
        if scope == "record":
            identity = digest
        elif scope == "time" and time_ns is not None:
            identity = digest + time_ns.to_bytes(8, signed=True)
        else:
            scope = "value"
            identity = b"%b=%b" % (digest, value)
        slot = zlib.crc32(full_key) % _BOUNDS_MAX
        return cls(device, key, time_ns, int.from_bytes(digest) or 1, identity, value, scope, slot)


class KnownReading(NamedTuple):
    """The first version of a reading, and what is known of all its versions."""

    slot: int
    producer: bytes
    incarnation: bytes
    seq: int
    time_ns: int
    #: the highest `Event.version`
    version: int
    #: the digests of their values, concatenated
    values: bytes

    @classmethod
    def of(cls, reading: ReadingId, first: Event[Any]) -> KnownReading:
        """Return it for a new reading."""
        return cls(reading.slot, first.producer, first.incarnation, first.seq, first.time, 0, reading.value)

    def has(self, value: bytes) -> bool:
        """Return whether a version has a value with this digest."""
        starts = range(0, len(self.values), _DIGEST_BYTES)
        return bool(value) and any(self.values.startswith(value, start) for start in starts)

    def with_version(self, version: int, value: bytes) -> KnownReading:
        """Return it with a further version."""
        values = self.values if self.has(value) else self.values + value
        if len(values) > VERSIONS_MAX * _DIGEST_BYTES:
            values = values[:_DIGEST_BYTES] + values[2 * _DIGEST_BYTES :]
        return self._replace(version=max(version, self.version), values=values)


class ReadingTable:
    """The table of one route.

    :param name: the prefix of its keys in the local store
    :param chunks: the stored values whose keys begin with `chunks_of(name)`
    :param forgotten: the stored value of `name`
    """

    def __init__(self, name: str, chunks: Iterable[bytes] = (), forgotten: bytes | None = None) -> None:
        self._name = name
        #: the number and the identities of each chunk, oldest first
        self._chunks = deque[tuple[int, list[bytes]]]()
        self._rows: dict[bytes, bytes] = {}
        for number, rows in sorted(map(_CHUNK.decode, chunks), key=lambda chunk: chunk[0]):
            self._chunks.append((number, list(rows)))
            self._rows |= rows
        self._saved_rows = sum(len(identities) for _, identities in self._chunks)
        self._changed: dict[bytes, bytes] = {}
        self._next = _CHUNK_NUMBER.pack(self._chunks[-1][0] + 1 if self._chunks else 0)
        #: by slot: the bounds of the times of the readings that were removed
        self._forgotten = _FORGOTTEN.decode(forgotten) if forgotten else {}
        #: whether chunks were removed in this run
        self.is_full = False
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that each row belongs to a chunk."""
        assert self._saved_rows == sum(len(identities) for _, identities in self._chunks)
        assert len(self._rows) <= self._saved_rows + len(self._changed)

    @staticmethod
    def chunks_of(name: str) -> str:
        """Return the prefix of the keys of the chunks."""
        return f"{name}/"

    def __contains__(self, identity: bytes) -> bool:
        return identity in self._rows

    def get(self, reading: ReadingId) -> KnownReading | None:
        """Return what it knows of a reading."""
        if (row := self._rows.get(reading.identity)) is None:
            return None
        values = row[_CHUNK_NUMBER.size + _EVENT.size :]
        return KnownReading._make((*_EVENT.unpack_from(row, _CHUNK_NUMBER.size), values))

    def put(self, identity: bytes, known: KnownReading | None) -> None:
        """Record a reading, or with None one that has not become an event."""
        row = self._next if known is None else self._next + _EVENT.pack(*known[:-1]) + known.values
        self._rows[identity] = self._changed[identity] = row

    def may_have_forgotten(self, reading: ReadingId) -> bool:
        """Return whether a reading with this key and time may have been removed."""
        bounds = self._forgotten.get(reading.slot)
        return bounds is not None and bounds[0] <= (reading.time_ns or 0) <= bounds[1]

    def take_values(self, rows_min: int) -> dict[str, bytes]:
        """Return the store updates that save the changes, and keep at least the last `rows_min` rows."""
        if not self._changed:
            return {}
        (number,) = _CHUNK_NUMBER.unpack(self._next)
        values = {f"{self._name}/{number}": _CHUNK.encode((number, self._changed), CORRECTIONS_LEVEL)}
        self._chunks.append((number, list(self._changed)))
        self._saved_rows += len(self._changed)
        self._changed = {}
        self._next = _CHUNK_NUMBER.pack(number + 1)
        # The bounds are saved as a whole, so many chunks go at once.
        if self._saved_rows - len(self._chunks[0][1]) >= rows_min + rows_min // 8:
            while self._saved_rows - len(self._chunks[0][1]) >= rows_min:
                values[f"{self._name}/{self._remove_oldest()}"] = REMOVED
            values[self._name] = _FORGOTTEN.encode(self._forgotten, CORRECTIONS_LEVEL)
            self.is_full = True
        return values

    def _remove_oldest(self) -> int:
        number, identities = self._chunks.popleft()
        self._saved_rows -= len(identities)
        own = _CHUNK_NUMBER.pack(number)
        for identity in identities:
            if self._rows[identity].startswith(own) and len(row := self._rows.pop(identity)) > len(own):
                slot, *_, time_ns, _ = _EVENT.unpack_from(row, len(own))
                first_ns, last_ns = self._forgotten.get(slot, (time_ns, time_ns))
                self._forgotten[slot] = min(first_ns, time_ns), max(last_ns, time_ns)
        return number
