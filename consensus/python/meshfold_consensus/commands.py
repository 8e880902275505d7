"""Commands, the changes to the control state that log entries carry.

The layout of a command, with sizes in bytes:

    op 1 | id length 1 | key length 2 | version 8 | id | key | value

The op is 1 put, 2 delete, 3 compare and set, or 4 put many. For the last, the key is a prefix, and the value
is a MessagePack map from the rest of each key to its value.

All retries of a command have the same id. A command that was already applied is not applied again, and
returns its original result.
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from meshfold_core.errors import TooLarge, WiringError
from meshfold_core.record_codec import Codec

__all__ = ("ENTRY_BYTES_MAX", "KEY_BYTES_MAX", "Command", "Op")

KEY_BYTES_MAX: Final = 1024
ID_BYTES_MAX: Final = 32
#: Maximum size of the key and the value of one entry together.
ENTRY_BYTES_MAX: Final = 1024 * 1024 - 4096
_HEAD: Final = struct.Struct(">BBHQ")
_VALUES: Final = Codec("control.values", dict[str, bytes], since=4)


class Op(IntEnum):
    """What a command does."""

    PUT = 1
    DELETE = 2
    COMPARE_AND_SET = 3
    PUT_MANY = 4


@dataclass(frozen=True, slots=True)
class Command:
    """One change.

    `version` is the version that COMPARE_AND_SET expects. `id` is empty if the command is never retried.
    """

    op: Op
    key: str
    value: bytes = b""
    version: int = 0
    id: bytes = b""

    @classmethod
    def put_many(cls, prefix: str, values: Mapping[str, bytes]) -> Command:
        """Return the command that writes several keys with one prefix. `values` has the rest of each key."""
        return cls(Op.PUT_MANY, prefix, _VALUES.encode(dict(values)))

    def changes(self) -> Mapping[str, bytes | None]:
        """Return the new value of each key, or None for a key that is deleted."""
        if self.op == Op.PUT_MANY:
            return {self.key + rest: value for rest, value in _VALUES.decode(self.value).items()}
        return {self.key: None if self.op == Op.DELETE else self.value}

    def check(self) -> None:
        """Check that the command fits into an entry.

        :raises TooLarge: if the key, the value or the id is too long
        :raises WiringError: if the key is empty or not valid Unicode text
        """
        try:
            key = self.key.encode()
        except UnicodeEncodeError:
            raise WiringError(
                "the key is not valid Unicode: it contains a lone surrogate",
                fix="use a string that can be encoded as UTF-8",
                item="key",
            ) from None
        if not key:
            raise WiringError("the key is empty", fix="use a key with at least one character", item="key")
        size = len(key) + len(self.value)
        if size > ENTRY_BYTES_MAX or len(key) > KEY_BYTES_MAX or len(self.id) > ID_BYTES_MAX:
            raise TooLarge(
                f"the entry has {size} bytes, and its key {len(key)} bytes",
                fix=f"use at most {ENTRY_BYTES_MAX} bytes for both, and at most {KEY_BYTES_MAX} for the key",
                size_bytes=size,
                limit_bytes=ENTRY_BYTES_MAX,
            )

    def encode(self) -> bytes:
        """Return the command as the data of an entry."""
        key = self.key.encode()
        return _HEAD.pack(self.op, len(self.id), len(key), self.version) + self.id + key + self.value

    @classmethod
    def decode(cls, data: bytes) -> Command:
        """Parse the data of an entry.

        :raises ValueError: if it is not a valid command
        """
        if len(data) < _HEAD.size:
            raise ValueError("short")
        op, id_len, key_len, version = _HEAD.unpack_from(data)
        key_at = _HEAD.size + id_len
        value_at = key_at + key_len
        if len(data) < value_at:
            raise ValueError("short")
        key = data[key_at:value_at].decode()
        return cls(Op(op), key, data[value_at:], version, data[_HEAD.size : key_at])
