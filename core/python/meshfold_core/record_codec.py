"""The codec of every record that leaves a process: on the wire, at the broker, in the control log or on disk.

A mesh has one *format level*, like Kafka's `metadata.version` (KIP-778). A release reads the levels from
`FIRST_LEVEL` to `NEWEST_LEVEL`, and writes the level of its mesh. To register a record, declare its codec in
a module::

    _CURSOR: Final = Codec("link.cursor", _Cursor)

A record is MessagePack or JSON. If its shape was introduced after the first level, it starts with a
three-byte prefix that contains that level. `docs/contributing/formats.md` describes how to change a shape.
"""

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, Final, Literal

import msgspec

from meshfold_core.errors import FrameRejected, UnsupportedFormat, WiringError

__all__ = (
    "FIRST_LEVEL",
    "NEWEST_LEVEL",
    "RUNNING_LEVEL_MIN",
    "Codec",
    "EarlierShape",
    "VersionedCodec",
    "check_level",
    "split_level",
    "with_level",
    "without_level",
)

#: `trimmed` is MessagePack for an array-like struct, without the empty fields at its end.
Encoding = Literal["msgpack", "json", "trimmed"]

#: The oldest format level that this release can read. No published version has an earlier one.
FIRST_LEVEL: Final = 3
#: The oldest level at which a node writes. Of earlier levels it reads only stored data, and no messages.
RUNNING_LEVEL_MIN: Final = 4
#: The newest format level that this release can read and write.
NEWEST_LEVEL: Final[int] = 5

#: Neither MessagePack nor UTF-8 ever starts with the byte 0xC1.
_PREFIX: Final = b"\xc1L"
_RUNNING_PREFIX: Final = _PREFIX + bytes([RUNNING_LEVEL_MIN])


def check_level(level: int, what: str) -> None:
    """Check that this release can read `what`, which has the given format level.

    :raises UnsupportedFormat: if it cannot
    """
    if level > NEWEST_LEVEL:
        raise UnsupportedFormat(
            f"{what} has format level {level}, and this version of Meshfold reads up to level {NEWEST_LEVEL}",
            fix="upgrade Meshfold on this node. The data is not damaged, and was not changed",
            path="",
            version=level,
            supported=NEWEST_LEVEL,
        )


class EarlierShape(msgspec.Struct, frozen=True):
    """The type that a record had from the level `since` until its next change.

    By default, fields are copied by name: new fields get their defaults when the record is read, and are
    omitted when it is written.
    """

    since: int
    shape: Any
    #: converts a record of this shape to the current one
    upgrade: Callable[[Any], Any] | None = None
    #: converts a current record to this shape
    downgrade: Callable[[Any], Any] | None = None


class VersionedCodec[T]:
    """Encodes a record whose shape depends on the format level, so its writers must pass the mesh's level.

    :param name: identifies the record in errors and in the recorded shapes, as `AREA.RECORD`
    :param shape: the current type
    :param since: the level that introduced the current type
    :param earlier: the types of earlier levels, oldest first
    """

    def __init__(
        self,
        name: str,
        shape: type[T],
        encoding: Encoding = "msgpack",
        *,
        since: int = FIRST_LEVEL,
        earlier: Sequence[EarlierShape] = (),
    ) -> None:
        self.name: Final = name
        self.shape: Final = shape
        self.encoding: Final = encoding
        self.since: Final = since
        self._earlier = earlier
        self._prefix = _prefix_of(since)
        self._encode = _ENCODERS[encoding]

    def earlier_shape(self, level: int) -> EarlierShape | None:
        """Return the shape at a level below `since`, or None if the record did not exist yet."""
        return next((shape for shape in reversed(self._earlier) if shape.since <= level), None)

    def encode(self, record: T, level: int) -> bytes:
        """Encode a record so that every release that supports `level` can read it.

        :raises WiringError: if the record does not exist at that level
        """
        if level >= self.since:
            return self._prefix + self._encode(record)
        earlier = self.earlier_shape(level)
        if earlier is None:
            raise WiringError(
                f"`{self.name}` needs format level {self.since}, and the mesh has level {level}",
                fix="upgrade all nodes, then run `meshfold upgrade finish`",
                item=self.name,
            )
        return _prefix_of(earlier.since) + self._encode(_convert(record, earlier.shape, earlier.downgrade))

    def decode(self, data: bytes | memoryview) -> T:
        """Decode a record of any level up to `NEWEST_LEVEL`.

        :raises UnsupportedFormat: if it has a newer level. Never treat that as damage, or skip the record
        :raises msgspec.DecodeError: if it is malformed
        """
        level, data = split_level(data)
        if (decode := self._decoders.get(level)) is None:
            check_level(level, f"a record `{self.name}`")
            raise msgspec.DecodeError(f"format level {level} introduced no shape of `{self.name}`")
        try:
            return decode(data)
        except (UnicodeError, RecursionError) as error:
            raise msgspec.DecodeError(str(error)) from None

    def decode_untrusted(self, data: bytes | memoryview, reason: str = "decode") -> T:
        """Like `decode`, for a message whose sender must not be able to make this node fail.

        :raises FrameRejected: with reason `version` if it has a newer level, or `reason` if it is malformed
        """
        try:
            return self.decode(data)
        except UnsupportedFormat as error:
            raise FrameRejected("version", error.what) from None
        except ValueError as error:
            raise FrameRejected(reason, f"invalid `{self.name}`: {error!s:.200}") from None

    @cached_property
    def _decoders(self) -> dict[int, Callable[[bytes | memoryview], T]]:
        """The decoders by level. They are created on first use, which keeps imports fast."""
        decoder: Any = msgspec.json.Decoder if self.encoding == "json" else msgspec.msgpack.Decoder

        def upgrading(earlier: EarlierShape) -> Callable[[bytes | memoryview], Any]:
            decode = decoder(earlier.shape).decode
            return lambda data: _convert(decode(data), self.shape, earlier.upgrade)

        decoders = {earlier.since: upgrading(earlier) for earlier in self._earlier}
        return decoders | {self.since: decoder(self.shape).decode}


class Codec[T](VersionedCodec[T]):
    """Encodes a record in its current shape, so its writers need not know the mesh's level.

    That includes a record that has changed at level 4, because a mesh stops for the upgrade to that level.
    For any later change it needs a `VersionedCodec`, and the type checker then finds all its writers.
    """

    def encode(self, record: T, level: int = FIRST_LEVEL) -> bytes:
        """Encode a record."""
        return self._prefix + self._encode(record)


def split_level(data: bytes | memoryview) -> tuple[int, bytes | memoryview]:
    """Return the format level of an encoded record, and the record without its prefix."""
    return (data[2], memoryview(data)[3:]) if data[:2] == _PREFIX and len(data) > 2 else (FIRST_LEVEL, data)


def with_level(body: bytes) -> bytes:
    """Mark a message that has no codec, so that nodes below `RUNNING_LEVEL_MIN` reject it."""
    return _RUNNING_PREFIX + body


def without_level(message: bytes) -> bytes:
    """Return what was passed to `with_level`.

    :raises FrameRejected: with reason `version` if the message is not marked
    """
    if not message.startswith(_RUNNING_PREFIX):
        raise FrameRejected("version", f"a message from before format level {RUNNING_LEVEL_MIN}")
    return message[len(_RUNNING_PREFIX) :]


def _prefix_of(level: int) -> bytes:
    return b"" if level == FIRST_LEVEL else _PREFIX + bytes([level])


def _convert(record: object, shape: Any, convert: Callable[[Any], Any] | None) -> Any:
    return msgspec.convert(record, shape, from_attributes=True) if convert is None else convert(record)


def _encode_trimmed(record: msgspec.Struct) -> bytes:
    fields = list(msgspec.structs.astuple(record))
    while len(fields) > 1 and not fields[-1]:
        fields.pop()
    return msgspec.msgpack.encode(fields)


_ENCODERS: Final[dict[Encoding, Callable[[Any], bytes]]] = {
    "msgpack": msgspec.msgpack.encode,
    "json": msgspec.json.encode,
    "trimmed": _encode_trimmed,
}
