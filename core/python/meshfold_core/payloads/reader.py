"""File-like access to a payload, which fetches only what is read."""

import io
import os
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.files import sync_path
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, ChunkIndex, Fetch

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

__all__ = ("PayloadReader",)


class PayloadReader(io.RawIOBase):
    """A payload as a seekable binary file. Created by `graph.payloads.reader`, whose errors it also raises.

    A failed read does not move the position, so it can be retried. Use one reader for each thread.
    """

    def __init__(self, fetch: Fetch, route: str, opens: int) -> None:
        self._fetch = fetch
        self._opens = opens
        self._index = ChunkIndex.parse(fetch(INDEX), route)
        self._position = 0

    @property
    def size(self) -> int:
        """The size of the payload in bytes."""
        return self._index.size

    def readable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return True."""
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Move the position and return it. Nothing is fetched.

        :raises OSError: if the position would be negative, as with a file
        """
        position = offset + (0, self._position, self.size)[whence]
        if position < 0:
            raise OSError(f"cannot seek to the position {position}")
        self._position = position
        return position

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        """Fill a buffer and return the number of bytes read, which is short only at end of file."""
        view = memoryview(buffer).cast("B")
        wanted = min(len(view), self.size - self._position)
        done = 0
        while done < wanted:
            number, skip = divmod(self._position + done, CHUNK_BYTES)
            part = memoryview(self._fetch(number))[skip : skip + wanted - done]
            view[done : done + len(part)] = part
            done += len(part)
        self._position += done
        return done

    def readall(self) -> bytes:
        """Return the rest of the payload."""
        return self.read(max(0, self.size - self._position)) or b""

    def save(self, path: os.PathLike[str] | str, progress: Callable[[int], object] | None = None) -> None:
        """Write the whole payload to a file. When this returns, the file is complete and on disk.

        Until then the data is in a file whose name ends in `.part`. After an error or a crash, call this
        again: chunks that this file has already are verified and not fetched.

        :param progress: called after each chunk with the number of bytes that are done
        :raises OSError: if the file cannot be written
        """
        require_plain("save", progress)
        target = Path(path)
        unfinished = target.with_name(f"{target.name}.part")
        unfinished.touch(0o600)
        os.truncate(unfinished, min(self.size, unfinished.stat().st_size))
        self._complete(unfinished, progress or (lambda done: None))
        sync_path(unfinished)
        unfinished.replace(target)
        sync_path(target.parent)

    def _complete(self, path: Path, progress: Callable[[int], object]) -> None:
        from concurrent.futures import Future, ThreadPoolExecutor

        running: deque[Future[int]] = deque()
        with ThreadPoolExecutor(self._opens, "meshfold-payload") as pool:
            for number in range(self._index.count):
                running.append(pool.submit(self._complete_chunk, path, number))
                if len(running) == self._opens:
                    progress(running.popleft().result())
            for fetch in running:
                progress(fetch.result())

    def _complete_chunk(self, path: Path, number: int) -> int:
        """Write a chunk unless the file has it. Return where it ends."""
        with path.open("r+b") as file:
            file.seek(number * CHUNK_BYTES)
            if not self._index.matches(number, file.read(CHUNK_BYTES)):
                file.seek(number * CHUNK_BYTES)
                file.write(self._fetch(number))
            return file.tell()
