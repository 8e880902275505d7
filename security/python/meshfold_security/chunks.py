"""Chunking and reassembly of batches that are too large for one frame.

A batch is serialized as `length of the metadata u32 | metadata | payload` and split into parts of 512 KiB.
Each part is the payload section of one frame. The last part may be shorter, and its frame has the flag LAST.
The metadata section identifies the part: `index u32 | number of chunks u32 | name of the batch 32`.

Invariants:

- A sender never gives two batches the same name. Each chunk is authenticated together with its index, so the
  reassembled batch needs no hash.
- The number of incomplete batches is limited per sender and in total, and so is their total size. The oldest
  batch is evicted first.
- A rejected chunk changes no state.
"""

import hashlib
import struct
from collections import OrderedDict
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_core.model.arguments import check_size

__all__ = ("CHUNK_BYTES", "Chunk", "Reassembler", "split_batch")

CHUNK_BYTES: Final = 512 * 1024
#: 64 MiB in total.
CHUNKS_MAX: Final = 128
#: How many incomplete batches are kept, of one sender and in total, and how many bytes in total.
OPEN_OF_ONE_MAX: Final = 4
OPEN_MAX: Final = 64
OPEN_BYTES_MAX: Final = 128 * 1024 * 1024
_PLACE: Final = struct.Struct(">II32s")
#: (route's digest, sender, incarnation, first sequence number)
Key = tuple[bytes, bytes, bytes, int]


class Chunk(NamedTuple):
    """A part of a batch, and the metadata section of its frame."""

    place: bytes
    part: bytes
    last: bool


def split_batch(meta: bytes, payload: bytes, name: bytes) -> list[Chunk]:
    """Split a batch into chunks, in order.

    :raises TooLarge: if the batch is larger than 64 MiB
    """
    head = struct.pack(">I", len(meta)) + meta
    size = len(head) + len(payload)
    check_size("the payload", size, CHUNKS_MAX * CHUNK_BYTES, "share it by reference", "payload")
    count = -(-size // CHUNK_BYTES)
    chunks: list[Chunk] = []
    for index, start in enumerate(range(0, size, CHUNK_BYTES)):
        end = start + CHUNK_BYTES
        part = head[start:end] + payload[max(0, start - len(head)) : max(0, end - len(head))]
        chunks.append(Chunk(_PLACE.pack(index, count, name), part, index == count - 1))
    return chunks


class _PartialBatch:
    """The chunks of a batch that have arrived."""

    __slots__ = ("count", "name", "parts", "size_bytes")

    def __init__(self, count: int, name: bytes) -> None:
        self.count = count
        self.name = name
        self.parts: dict[int, bytes] = {}
        self.size_bytes = 0


class Reassembler:
    """Reassembles batches from chunks."""

    def __init__(self) -> None:
        self._open: OrderedDict[Key, _PartialBatch] = OrderedDict()
        self._size_bytes = 0
        #: how many incomplete batches were dropped to make room for newer ones
        self.evicted = 0

    def fingerprint(self) -> bytes:
        """Return a digest of the incomplete batches. Rejected chunks do not change it."""
        state = [(key, whole.count, whole.name, sorted(whole.parts)) for key, whole in self._open.items()]
        return hashlib.sha256(repr(state).encode()).digest()

    def __len__(self) -> int:
        return len(self._open)

    def add(self, key: Key, chunk: Chunk) -> tuple[bytes, bytes] | None:
        """Add a chunk. Returns (metadata, payload) if the batch is complete, and None otherwise.

        :raises FrameRejected: with reason `chunk`. Nothing has changed then, except that a complete batch
            with a wrong length of its metadata is dropped
        """
        if len(chunk.place) != _PLACE.size:
            raise FrameRejected("chunk", "the metadata of a chunk has a wrong length")
        index, count, name = _PLACE.unpack(chunk.place)
        if not index < count <= CHUNKS_MAX or chunk.last != (index == count - 1):
            raise FrameRejected("chunk", f"chunk {index} of {count} cannot exist, or has a wrong LAST flag")
        if len(chunk.part) > CHUNK_BYTES or (len(chunk.part) != CHUNK_BYTES) > chunk.last or not chunk.part:
            raise FrameRejected("chunk", f"a chunk of {len(chunk.part)} bytes")
        whole = self._open.get(key)
        if whole is not None and (whole.count, whole.name) != (count, name):
            raise FrameRejected("chunk", "the chunk belongs to another batch")
        if whole is not None and index in whole.parts:
            raise FrameRejected("chunk", "the chunk is a duplicate")
        if whole is None:
            whole = self._begin(key, _PartialBatch(count, name))
        whole.parts[index] = chunk.part
        whole.size_bytes += len(chunk.part)
        self._size_bytes += len(chunk.part)
        if len(whole.parts) < count:
            self._bound(key)
            return None
        self._drop(key)
        return _opened(whole)

    def _begin(self, key: Key, whole: _PartialBatch) -> _PartialBatch:
        mine = [other for other in self._open if other[1] == key[1]]
        if len(mine) >= OPEN_OF_ONE_MAX:
            self._evict(mine[0])
        elif len(self._open) >= OPEN_MAX:
            self._evict(next(iter(self._open)))
        self._open[key] = whole
        return whole

    def _bound(self, newest: Key) -> None:
        while self._size_bytes > OPEN_BYTES_MAX:
            oldest = next(other for other in self._open if other != newest or len(self._open) == 1)
            self._evict(oldest)

    def _evict(self, key: Key) -> None:
        self._drop(key)
        self.evicted += 1

    def _drop(self, key: Key) -> None:
        self._size_bytes -= self._open.pop(key).size_bytes


def _opened(whole: _PartialBatch) -> tuple[bytes, bytes]:
    """Return the metadata and the payload. Each byte of the payload is copied once."""
    parts = [memoryview(whole.parts[index]) for index in range(whole.count)]
    head_bytes = 4 + int.from_bytes(parts[0][:4])
    if head_bytes > whole.size_bytes:
        raise FrameRejected("chunk", "the metadata is longer than the batch")
    index, offset = divmod(head_bytes, CHUNK_BYTES)
    head = b"".join([*parts[:index], *(part[:offset] for part in parts[index : index + 1])])
    return head[4:], b"".join([*(part[offset:] for part in parts[index : index + 1]), *parts[index + 1 :]])
