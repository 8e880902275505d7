"""The payloads of one route on disk, within a size limit.

Each payload is one file, `NUMBER-NAME`, with its index and then its chunks. The number gives the order in
which they are evicted. A chunk that does not match the index counts as absent, so a file may have gaps, and a
write that a crash has interrupted needs no recovery.
"""

import contextlib
import errno
import hashlib
import os
import re
import threading
from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_core.errors import StoreUnavailable
from meshfold_core.files import sync_path
from meshfold_core.model.arguments import check_size
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, index_bytes

__all__ = ("PayloadStore",)

#: A file is charged at least this size, which also limits the number of files.
FILE_BYTES_MIN: Final = 4096
_FILE_NAME: Final = re.compile(r"([0-9]{20})-([0-9a-f]{32})")
_UNFINISHED: Final = "unfinished"


class _File(NamedTuple):
    path: Path
    size_bytes: int


class PayloadStore:
    """Stores payloads by producer and reference. A new one evicts the oldest until it fits.

    :param folder: returns the folder, which is created by the first write
    """

    def __init__(self, route: str, folder: Callable[[], Path], max_bytes: int) -> None:
        self._route = route
        self._folder = folder
        self._max_bytes = max_bytes
        self._lock = threading.RLock()
        #: by name, oldest first. None until the folder has been read
        self._loaded: dict[str, _File] | None = None
        self._number = 0
        self.size_bytes = 0

    def has(self, producer: bytes, reference: str) -> bool:
        """Return whether a payload has a file."""
        return _name(producer, reference) in self._files()

    def fits(self, index: bytes) -> bool:
        """Return whether the payload with this index is within the size limit."""
        return _file_bytes(index) <= self._max_bytes

    def add(self, producer: bytes, reference: str, index: bytes, chunks: Iterable[bytes] = ()) -> None:
        """Store an index and the first chunks. They are on disk when this returns.

        :raises TooLarge: if the payload exceeds the size limit
        :raises StoreUnavailable: if the file cannot be written
        """
        size_bytes = _file_bytes(index)
        fix = "raise store_bytes in the payload policy"
        check_size(f"a payload on {self._route}", size_bytes, self._max_bytes, fix, self._route)
        with self._lock, self._using_disk():
            files = self._files()
            name = _name(producer, reference)
            self._remove(name)
            while self.size_bytes + size_bytes > self._max_bytes:
                self._remove(next(iter(files)))
            self._number += 1
            path = self._folder() / f"{self._number:020}-{name}"
            _write(path, index, chunks)
            files[name] = _File(path, size_bytes)
            self.size_bytes += size_bytes

    def put(self, producer: bytes, reference: str, number: int, chunk: bytes) -> None:
        """Add a chunk to a payload, unless that has no file.

        :raises StoreUnavailable: if the file cannot be written
        """
        if (stored := self._files().get(_name(producer, reference))) is not None:
            with self._using_disk(), contextlib.suppress(FileNotFoundError), stored.path.open("r+b") as file:
                file.seek(index_bytes(int.from_bytes(file.read(8))) + number * CHUNK_BYTES)
                file.write(chunk)

    def get(self, producer: bytes, reference: str, number: int) -> bytes | None:
        """Return a chunk or the index, or None if it is not stored.

        :raises StoreUnavailable: if the file cannot be read
        """
        if (stored := self._files().get(_name(producer, reference))) is None:
            return None
        with self._using_disk(), contextlib.suppress(FileNotFoundError), stored.path.open("rb") as file:
            size = int.from_bytes(file.read(8))
            if size > stored.size_bytes:
                return None
            if number == INDEX:
                file.seek(0)
                return file.read(index_bytes(size))
            start = number * CHUNK_BYTES
            # The hash of a chunk follows the index of the data before it.
            file.seek(index_bytes(start))
            digest = file.read(hashlib.sha256().digest_size)
            file.seek(index_bytes(size) + start)
            chunk = file.read(CHUNK_BYTES)
            return chunk if hashlib.sha256(chunk).digest() == digest else None
        return None

    def evict(self, producer: bytes, reference: str) -> None:
        """Remove a payload. Idempotent."""
        with self._lock, self._using_disk():
            self._remove(_name(producer, reference))

    def _remove(self, name: str) -> None:
        files = self._files()
        if name in files:
            files[name].path.unlink(missing_ok=True)
            self.size_bytes -= files.pop(name).size_bytes

    def _files(self) -> dict[str, _File]:
        if self._loaded is None:
            with self._lock, self._using_disk():
                self._loaded = self._load() if self._loaded is None else self._loaded
        return self._loaded

    def _load(self) -> dict[str, _File]:
        folder = self._folder()
        files: dict[str, _File] = {}
        for path in sorted(folder.iterdir()) if folder.is_dir() else ():
            if match := _FILE_NAME.fullmatch(path.name):
                self._number = int(match[1])
                files[match[2]] = _File(path, max(FILE_BYTES_MIN, path.stat().st_size))
        self.size_bytes = sum(file.size_bytes for file in files.values())
        return files

    @contextlib.contextmanager
    def _using_disk(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            # Without the path, because readers on other nodes get this message.
            raise StoreUnavailable(
                f"the payload store of {self._route} cannot be used: {error.strerror}",
                fix="check the disk, or lower store_bytes in the payload policy",
                path=self._route,
                because="full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "unreadable",
            ) from None


def _name(producer: bytes, reference: str) -> str:
    return hashlib.sha256(producer + reference.encode()).hexdigest()[:32]


def _file_bytes(index: bytes) -> int:
    return max(FILE_BYTES_MIN, len(index) + int.from_bytes(index[:8]))


def _write(path: Path, index: bytes, chunks: Iterable[bytes]) -> None:
    folder = path.parent
    for level in (folder.parent, folder):
        if not level.is_dir():
            level.mkdir(0o700, parents=True, exist_ok=True)
            sync_path(level.parent)
    unfinished = folder / _UNFINISHED
    try:
        with unfinished.open("wb") as file:
            file.write(index)
            file.writelines(chunks)
            file.truncate(len(index) + int.from_bytes(index[:8]))
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(path)
    finally:
        unfinished.unlink(missing_ok=True)
    sync_path(folder)
