"""Reads files that users specify, and writes files that must survive a crash."""

import asyncio
import contextlib
import errno
import os
import threading
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from meshfold_core.errors import ConfigError, StoreUnavailable
from meshfold_core.files import replace_file
from meshfold_core.text import NotText, decode_text

__all__ = (
    "FileWriter",
    "as_config_error",
    "as_store_error",
    "read_named",
    "read_named_text",
    "resolves_outside",
    "write_private",
)

#: Seconds before `FileWriter` tries a failed write again.
RETRY_S: Final = 1.0


@contextlib.contextmanager
def as_config_error(action: str) -> Generator[None]:
    """Turn an `OSError` of the block into a `ConfigError` that names the action and the file."""
    try:
        yield
    except OSError as error:
        raise ConfigError(
            f"cannot {action}: {error.filename}: {error.strerror}", item=str(error.filename)
        ) from error


@contextlib.contextmanager
def as_store_error(action: str, folder: Path) -> Generator[None]:
    """Turn an `OSError` of a block that writes to a state directory into `StoreUnavailable`."""
    try:
        yield
    except OSError as error:
        if error.errno is None:
            raise
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        path = str(error.filename or folder)
        raise StoreUnavailable(
            f"cannot {action}: {path}: {error.strerror}",
            fix="free some space on that disk" if is_full else "check that disk, and the owner of the folder",
            path=path,
            because="full" if is_full else "unreadable",
        ) from error


def resolves_outside(path: Path, folder: Path) -> bool:
    """Return whether a path is outside a folder once all symbolic links are followed.

    It does not have to exist.
    """
    return not Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder))


def read_named(path: Path, bytes_max: int, item: str, *, fix: str = "") -> bytes:
    """Return the content of a file.

    The size is not checked in advance, because devices and pipes, such as `<(command)`, have none.

    :param bytes_max: a larger file is rejected without being read to its end
    :param item: the option, setting or variable that names the file
    :param fix: the advice to show if the file cannot be read
    :raises ConfigError: if the file cannot be read or is too large
    """
    try:
        with path.open("rb") as file:
            raw = file.read(bytes_max + 1)
    except (OSError, ValueError) as error:
        # ValueError means that the name contains a NUL character.
        why = getattr(error, "strerror", None) or error
        raise ConfigError(f"cannot read {path}: {why}", fix=fix, item=item) from None
    if len(raw) > bytes_max:
        raise ConfigError(
            f"{path} has more than {bytes_max} bytes", fix="check that it is the right file", item=item
        )
    return raw


def read_named_text(path: Path, bytes_max: int, item: str) -> str:
    """Return the content of a text file: UTF-8, or UTF-16 with a byte order mark.

    :raises ConfigError: the same as for `read_named`, and if it is not UTF-8
    """
    try:
        return decode_text(read_named(path, bytes_max, item))
    except NotText as error:
        raise ConfigError(f"{path}:{error.line}: this is not UTF-8 text", item=item) from None


def write_private(path: Path, data: bytes) -> None:
    """Call `replace_file` with the mode 0600."""
    replace_file(path, data, 0o600)


class FileWriter:
    """Modifies files in a dedicated thread, so that a slow disk blocks no caller.

    If several changes to one path are queued, only the newest is applied. A failed change is retried every
    `RETRY_S` until `close`.

    :param on_done: called in that thread after each attempt, with the error or None
    """

    def __init__(self, on_done: Callable[[Path, OSError | None], None]) -> None:
        self._on_done = on_done
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._waiting: dict[Path, Callable[[], object]] = {}
        self._thread = ThreadPoolExecutor(1, "meshfold-files")

    def put(self, path: Path, data: bytes) -> None:
        """Schedule a write with `write_private`.

        :raises RuntimeError: after `close`
        """
        self.run(path, partial(write_private, path, data))

    def run(self, path: Path, change: Callable[[], object]) -> None:
        """Schedule a change to a file or folder. After an `OSError`, the whole change is retried.

        :raises RuntimeError: after `close`
        """
        with self._lock:
            scheduled = path in self._waiting
            self._waiting[path] = change
        if not scheduled:
            self._thread.submit(self._run_next, path)

    async def settled(self) -> None:
        """Wait until every earlier change has completed or failed.

        :raises RuntimeError: after `close`
        """
        await asyncio.wrap_future(self._thread.submit(int))

    def _run_next(self, path: Path) -> None:
        with self._lock:
            change = self._waiting.pop(path)
        try:
            change()
        except OSError as error:
            self._on_done(path, error)
            if not self._closing.wait(RETRY_S):
                self._retry(path, change)
        else:
            self._on_done(path, None)

    def _retry(self, path: Path, change: Callable[[], object]) -> None:
        with self._lock:
            scheduled = path in self._waiting
            self._waiting.setdefault(path, change)
        if not scheduled:
            with contextlib.suppress(RuntimeError):  # closed meanwhile
                self._thread.submit(self._run_next, path)

    def close(self) -> None:
        """Wait until every change has completed or failed its last attempt. Idempotent."""
        self._closing.set()
        self._thread.shutdown()
