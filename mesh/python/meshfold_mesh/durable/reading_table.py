"""`ReadingTable`: the recent readings of a route that have ids, with the values of all their versions.

Each transaction saves only the rows that it has changed, as one chunk. When the oldest chunks are removed,
the table keeps the bounds of their event times, so that it knows which readings only the store can have.
"""

import struct
from collections.abc import Iterable
from typing import Any, Final, Literal, NamedTuple

from meshfold_core.model.event import Event
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import VersionedCodec
from meshfold_mesh.durable.disk.local_store import REMOVED
from meshfold_native import ReadingRows, encode_reading, value_digest

__all__ = ("IDS_DEFAULT", "IdScope", "KnownReading", "ReadingId", "ReadingTable", "version_digest")

#: The readings that a table keeps, unless the sources of its route say otherwise.
IDS_DEFAULT: Final = 100_000
#: The versions of one reading whose repeats are recognized: the first, and the newest ones.
VERSIONS_MAX: Final = 64
_DIGEST_BYTES: Final = 8
#: `reading_rows.rs` describes these layouts. The digests of its values follow the fields of a row.
_READING: Final = struct.Struct(">16s8sHq")
_ROW: Final = struct.Struct(">H8s8sQqQ")

_CHUNK: Final = VersionedCodec("readings.chunk", tuple[int, bytes], since=CORRECTIONS_LEVEL)
_FORGOTTEN: Final = VersionedCodec("readings.forgotten", dict[int, tuple[int, int]], since=CORRECTIONS_LEVEL)

#: What else identifies a reading, besides its device, key and id: its time, its value, or nothing.
type IdScope = Literal["time", "value", "record"]


def version_digest(encoded: bytes) -> bytes:
    """Return a digest of the identity and the value in `ReadingId.encoded`."""
    return value_digest(encoded[: 3 * _DIGEST_BYTES])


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
    #: all of that, as `ReadingRows.new_readings` returns it
    encoded: bytes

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
        scope = "value" if scope == "time" and time_ns is None else scope
        text = str(own_id).encode(errors="backslashreplace")
        encoded = encode_reading(text, device, key, time_ns, payload or b"", scope)
        identity, value, slot, _ = _READING.unpack(encoded)
        value = b"" if payload is None else value
        return cls(
            device,
            key,
            time_ns,
            int.from_bytes(identity[:_DIGEST_BYTES]),
            identity,
            value,
            scope,
            slot,
            encoded,
        )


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
        bounds = _FORGOTTEN.decode(forgotten) if forgotten else {}
        self.rows = ReadingRows(sorted(map(_CHUNK.decode, chunks)), bounds)
        #: whether chunks were removed in this run
        self.is_full = False

    @staticmethod
    def chunks_of(name: str) -> str:
        """Return the prefix of the keys of the chunks."""
        return f"{name}/"

    def __contains__(self, identity: bytes) -> bool:
        return self.rows.get(identity) is not None

    def get(self, reading: ReadingId) -> KnownReading | None:
        """Return what it knows of a reading."""
        row = self.rows.get(reading.identity)
        return KnownReading._make((*_ROW.unpack_from(row), row[_ROW.size :])) if row else None

    def put(self, identity: bytes, known: KnownReading | None) -> None:
        """Record a reading, or with None one that has not become an event."""
        self.rows.put(identity, b"" if known is None else _ROW.pack(*known[:-1]) + known.values)

    def may_have_forgotten(self, reading: ReadingId) -> bool:
        """Return whether a reading with this key and time may have been removed."""
        return self.rows.may_have_forgotten(reading.slot, reading.time_ns or 0)

    def take_values(self, rows_min: int) -> dict[str, bytes]:
        """Return the store updates that save the changes, and keep at least the last `rows_min` rows."""
        if (chunk := self.rows.take_chunk()) is None:
            return {}
        values = {f"{self._name}/{chunk[0]}": _CHUNK.encode(chunk, CORRECTIONS_LEVEL)}
        # The bounds are saved as a whole, so many chunks go at once.
        if removed := self.rows.trim(rows_min, rows_min + rows_min // 8):
            values |= {f"{self._name}/{number}": REMOVED for number in removed}
            values[self._name] = _FORGOTTEN.encode(self.rows.forgotten, CORRECTIONS_LEVEL)
            self.is_full = True
        return values
