"""Sources of chunks: a file, and bytes in memory."""

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from meshfold_core.errors import PayloadGone
from meshfold_core.model.route import Route
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, ChunkIndex
from meshfold_core.payloads.declared_size import check_declared_size

__all__ = ("FileSource", "chunk_of", "chunks_of")


class FileSource:
    """A file as a source of chunks. Creating it reads the file once, to hash it.

    :raises PayloadGone: if the file cannot be read
    :raises TooLarge: if it has more than 256 GiB
    """

    def __init__(self, path: Path, route: Route[Any]) -> None:
        self._path = path.absolute()
        self._route = route.text
        try:
            check_declared_size(route, path.stat().st_size)
            if not path.is_file():
                raise OSError(0, "Not a regular file")
            with path.open("rb") as file:
                self.index = ChunkIndex.of(iter(partial(file.read, CHUNK_BYTES), b""), os.urandom(16))
        except OSError as error:
            raise self._gone(str(path), error) from None

    def __call__(self, number: int) -> bytes:
        if number == INDEX:
            return self.index.raw
        start = number * CHUNK_BYTES
        try:
            with self._path.open("rb") as file:
                file.seek(start)
                return file.read(min(CHUNK_BYTES, self.index.size - start))
        except OSError as error:
            # Without the path, because readers on other nodes get this message.
            raise self._gone(f"the file of a payload of {self._route}", error) from None

    def _gone(self, what: str, error: OSError) -> PayloadGone:
        return PayloadGone(
            f"{what} cannot be read: {error.strerror}",
            fix="keep a published file until its readers have opened it",
            event="",
            route=self._route,
        )


def chunk_of(data: bytes, number: int) -> bytes:
    """Return a chunk, or the index, of a payload in memory."""
    if number != INDEX:
        return data[number * CHUNK_BYTES : (number + 1) * CHUNK_BYTES]
    return ChunkIndex.of(chunks_of(data)).raw


def chunks_of(data: bytes) -> Iterator[memoryview]:
    """Iterate over the chunks of a payload in memory."""
    view = memoryview(data)
    return (view[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES))
