"""`StoredParts`: the parts of a checkpoint, as the commits have written them."""

from collections.abc import Iterator, Mapping
from typing import Final

import zstandard

from meshfold_mesh.base.memory import LARGE_BYTES, keep_large_buffers_apart

__all__ = ("StoredParts",)

#: A smaller increment is not worth compressing.
COMPRESSED_BYTES_MIN: Final = 16 * 1024
#: `compress` stops after this many bytes, which take some milliseconds.
STEP_BYTES: Final = 8 * 1024 * 1024


class _Piece:
    """Some bytes of a part, which may be compressed."""

    __slots__ = ("_data", "_is_compressed", "size_bytes")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._is_compressed = False
        self.size_bytes = len(data)

    def read(self) -> bytes:
        return zstandard.decompress(self._data) if self._is_compressed else self._data

    def compress(self) -> None:
        if not self._is_compressed:
            # The result of zstandard keeps the memory that it would have needed in the worst case.
            self._data = bytes(memoryview(zstandard.compress(self._data, 1)))
            self._is_compressed = True


def _size_of(pieces: list[_Piece]) -> int:
    return sum(piece.size_bytes for piece in pieces)


class StoredParts(Mapping[str, bytes]):
    """Each part by its name, with all that was appended to it.

    Reading a part joins its pieces. So select parts by their names, and read a large one from `pieces`.
    """

    def __init__(self) -> None:
        self._pieces: dict[str, list[_Piece]] = {}
        #: an ordered set of the large increments that are not compressed yet
        self._uncompressed: dict[_Piece, None] = {}
        #: the size of all pieces, without compression
        self.stored_bytes = 0

    def __getitem__(self, name: str) -> bytes:
        return b"".join(self.pieces_of(name))

    def __contains__(self, name: object) -> bool:
        return name in self._pieces

    def __iter__(self) -> Iterator[str]:
        return iter(self._pieces)

    def __len__(self) -> int:
        return len(self._pieces)

    @property
    def pieces(self) -> dict[str, list[bytes]]:
        """The pieces of all parts, which it decompresses."""
        return {name: self.pieces_of(name) for name in self._pieces}

    def pieces_of(self, name: str) -> list[bytes]:
        """Return the pieces of a part, oldest first."""
        return [piece.read() for piece in self._pieces[name]]

    def piece_counts(self) -> dict[str, int]:
        """Return how many pieces each part has."""
        return {name: len(pieces) for name, pieces in self._pieces.items()}

    def length_of(self, name: str) -> int:
        """Return the size of a part, or 0 if there is none."""
        return _size_of(self._pieces.get(name, []))

    def has(self, name: str, data: bytes) -> bool:
        """Return whether a part has this content. Asking again with the same object takes no time."""
        pieces = self._pieces.get(name)
        if pieces is None or _size_of(pieces) != len(data) or self[name] != data:
            return False
        self._forget(pieces)
        pieces[:] = [_Piece(data)]
        return True

    def append(self, name: str, data: bytes) -> None:
        """Append to a part, which need not exist."""
        piece = _Piece(data)
        if name in self._pieces and len(data) >= COMPRESSED_BYTES_MIN:
            self._uncompressed[piece] = None
        self._pieces.setdefault(name, []).append(piece)
        self.stored_bytes += len(data)

    def compress(self) -> None:
        """Compress the newest large increments, because a running task does not read them."""
        size_bytes = 0
        while self._uncompressed and size_bytes < STEP_BYTES:
            piece, _ = self._uncompressed.popitem()
            piece.compress()
            size_bytes += piece.size_bytes
            if piece.size_bytes >= LARGE_BYTES:
                # Each checkpoint has several temporary copies of such a piece.
                keep_large_buffers_apart()

    def remove(self, name: str) -> None:
        """Remove a part, if it exists."""
        self.stored_bytes -= self._forget(self._pieces.pop(name, []))

    def remove_first(self, name: str, count: int) -> None:
        """Remove the oldest pieces of a part."""
        self.stored_bytes -= self._forget(self._pieces[name][:count])
        del self._pieces[name][:count]

    def _forget(self, pieces: list[_Piece]) -> int:
        """Return their size."""
        for piece in pieces:
            self._uncompressed.pop(piece, None)
        return _size_of(pieces)

    def copy(self) -> StoredParts:
        """Return parts that share the bytes, and change independently."""
        other = StoredParts()
        other._pieces = {name: list(pieces) for name, pieces in self._pieces.items()}
        other._uncompressed = dict(self._uncompressed)
        other.stored_bytes = self.stored_bytes
        return other
