"""`StoredParts`: the parts of a checkpoint, as the commits have written them."""

from collections.abc import Iterator, Mapping

__all__ = ("StoredParts",)


class StoredParts(Mapping[str, bytes]):
    """Each part by its name, with all that was appended to it.

    Reading a part joins its pieces. So select parts by their names, and read a large one from `pieces`.
    """

    def __init__(self) -> None:
        self.pieces: dict[str, list[bytes]] = {}
        #: the size of all pieces
        self.stored_bytes = 0

    def __getitem__(self, name: str) -> bytes:
        return b"".join(self.pieces[name])

    def __contains__(self, name: object) -> bool:
        return name in self.pieces

    def __iter__(self) -> Iterator[str]:
        return iter(self.pieces)

    def __len__(self) -> int:
        return len(self.pieces)

    def length_of(self, name: str) -> int:
        """Return the size of a part, or 0 if there is none."""
        return sum(map(len, self.pieces.get(name, ())))

    def has(self, name: str, data: bytes) -> bool:
        """Return whether a part has this content. Asking again with the same object takes no time."""
        pieces = self.pieces.get(name)
        if pieces is None or self.length_of(name) != len(data) or self[name] != data:
            return False
        pieces[:] = [data]
        return True

    def append(self, name: str, data: bytes) -> None:
        """Append to a part, which need not exist."""
        self.pieces.setdefault(name, []).append(data)
        self.stored_bytes += len(data)

    def remove(self, name: str) -> None:
        """Remove a part, if it exists."""
        self.stored_bytes -= sum(map(len, self.pieces.pop(name, ())))

    def remove_first(self, name: str, count: int) -> None:
        """Remove the oldest pieces of a part."""
        self.stored_bytes -= sum(map(len, self.pieces[name][:count]))
        del self.pieces[name][:count]

    def copy(self) -> StoredParts:
        """Return parts that share the bytes, and change independently."""
        other = StoredParts()
        other.pieces = {name: list(pieces) for name, pieces in self.pieces.items()}
        other.stored_bytes = self.stored_bytes
        return other
