"""Chunking of large payloads, with an index of chunk hashes.

An index is `size u64 | salt 16 | SHA-256 of each chunk`, and the hash of the index is the root. The event
contains the root, so a reader can verify any chunk on its own, no matter who delivered it. The salt prevents
a reader of metadata from confirming a guess about the contents.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from meshfold_core.errors import PayloadDamaged
from meshfold_core.model.route import LAZY_BYTES_MAX

__all__ = (
    "CHUNK_BYTES",
    "INDEX",
    "INDEX_BYTES_MAX",
    "ChunkIndex",
    "Fetch",
    "index_bytes",
)

CHUNK_BYTES: Final = 512 * 1024
_HEAD: Final = struct.Struct(">Q16s")
_HASH_BYTES: Final = 32
INDEX_BYTES_MAX: Final = _HEAD.size + LAZY_BYTES_MAX // CHUNK_BYTES * _HASH_BYTES
#: The number by which the index is fetched. Chunks have the numbers from 0.
INDEX: Final = -1

#: Returns the chunk with a number, or the index.
Fetch = Callable[[int], bytes]


def index_bytes(size: int) -> int:
    """Return the length of the index of a payload with this size."""
    return _HEAD.size + -(-size // CHUNK_BYTES) * _HASH_BYTES


@dataclass(frozen=True, slots=True)
class ChunkIndex:
    """The size of a payload in bytes, and its encoded index."""

    size: int
    raw: bytes

    @classmethod
    def of(cls, chunks: Iterable[bytes | memoryview], salt: bytes = b"") -> ChunkIndex:
        """Hash the chunks of a payload."""
        size = 0
        hashes = bytearray()
        for chunk in chunks:
            size += len(chunk)
            hashes += hashlib.sha256(chunk).digest()
        return cls(size, _HEAD.pack(size, salt) + hashes)

    @classmethod
    def parse(cls, raw: bytes, route: str) -> ChunkIndex:
        """Decode an index.

        :raises PayloadDamaged: if it does not have one hash for each chunk
        """
        parsed = cls(int.from_bytes(raw[:8]), raw)
        if len(raw) != index_bytes(parsed.size):
            raise PayloadDamaged(
                f"a payload of {route} has an invalid index", route=route, digest=parsed.root
            )
        return parsed

    @property
    def count(self) -> int:
        """The number of chunks."""
        return -(-self.size // CHUNK_BYTES)

    @property
    def root(self) -> bytes:
        """The hash that identifies the payload."""
        return hashlib.sha256(self.raw).digest()

    def matches(self, number: int, chunk: bytes) -> bool:
        """Return whether these bytes are the chunk with this number."""
        at = _HEAD.size + number * _HASH_BYTES
        size = min(CHUNK_BYTES, self.size - number * CHUNK_BYTES)
        return len(chunk) == size and hashlib.sha256(chunk).digest() == self.raw[at : at + _HASH_BYTES]
