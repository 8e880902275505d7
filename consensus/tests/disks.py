"""Faults of the disk under a `LogStore`: see `FaultyDisk`."""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from meshfold_consensus import log_database
from meshfold_consensus.commit_marker import SLOT_BYTES, Commit, CommitMarker
from meshfold_consensus.log_database import LogDatabase, WriteRefused
from meshfold_consensus.log_store import DATABASE, MARKER

__all__ = ("WAL", "FaultyDisk", "PowerCut", "flipped", "read_files", "write_files")

WAL = f"{DATABASE}-wal"
SECTOR_BYTES = 512
Files = dict[str, bytes]


class PowerCut(Exception):
    """Raised when the machine loses power during a call."""


def read_files(folder: Path) -> Files:
    """Return the files of a log. If it is open, they are what a crash would leave."""
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def write_files(folder: Path, files: Files) -> Path:
    """Replace the content of a folder."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return folder


def flipped(files: Files, samples: int) -> Iterator[Files]:
    """Yield copies with one flipped bit: in each byte of the marker, and in samples of the database."""
    rng = random.Random(1)
    places = [(MARKER, slot + offset) for slot in (0, SLOT_BYTES) for offset in range(29)]
    for name in sorted(files.keys() & {DATABASE, WAL}):
        size = len(files[name])
        places += [(name, place) for place in rng.sample(range(size), min(samples, size))]
    for name, place in places:
        content = bytearray(files[name])
        content[place] ^= 1 << place % 8
        yield {**files, name: bytes(content)}


class FaultyDisk:
    """Interferes with the log in a folder.

    `on_step` may block or raise. It is called with "write" before a transaction, with "commit" in place of
    the sync of the transaction, and with "mark" in place of the sync of the marker.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.is_full = False
        self.on_step: Callable[[str], None] = lambda step: None
        self._synced: Files = {}
        self._written: Files = {}
        write_database = LogDatabase.write
        write_marker = CommitMarker.write

        def commit(database: LogDatabase, *arguments: Any, **options: Any) -> None:
            if database.path.parent == folder:
                self.on_step("write")
                if self.is_full:
                    raise WriteRefused(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._step("commit", database.path, lambda: write_database(database, *arguments, **options))

        def mark(marker: CommitMarker, acknowledged: Commit) -> None:
            self._step("mark", marker.path, lambda: write_marker(marker, acknowledged))

        monkeypatch.setattr(LogDatabase, "write", commit)
        monkeypatch.setattr(CommitMarker, "write", mark)
        # The write-ahead log is then overwritten even in a short test.
        settings = log_database._SETTINGS + "PRAGMA wal_autocheckpoint = 16;"
        monkeypatch.setattr(log_database, "_SETTINGS", settings)

    def _step(self, step: str, path: Path, write: Callable[[], None]) -> None:
        if path.parent != self.folder:
            write()
            return
        self._synced = read_files(self.folder)
        write()
        self._written = read_files(self.folder)
        self.on_step(step)

    def cut_power_after(self, steps: int) -> None:
        """Raise `PowerCut` in place of a sync."""

        def count(step: str) -> None:
            nonlocal steps
            if step != "write":
                steps -= 1
                if steps <= 0:
                    raise PowerCut(step)

        self.on_step = count

    def crash(self, rng: random.Random) -> None:
        """Put back what was on the disk at the power cut. Close the log first.

        Each sector that was not synced has its old content, its new content, or garbage.
        """
        files = dict(self._written)
        # SQLite changes the main file only after it has synced the write-ahead log.
        torn = (WAL, MARKER) if files[DATABASE] == self._synced[DATABASE] else ()
        for name in torn:
            old = self._synced.get(name, b"")
            new = files.get(name, b"")
            content = bytearray(new)
            for start in range(0, len(new), SECTOR_BYTES):
                end = min(start + SECTOR_BYTES, len(new))
                if new[start:end] != old[start:end] and rng.random() < 0.4:
                    # As SQLite does, assume that a write never damages bytes outside of its range.
                    garbage = name == MARKER and rng.random() < 0.5
                    before = old[start:end].ljust(end - start, b"\0")
                    content[start:end] = rng.randbytes(end - start) if garbage else before
            files[name] = bytes(
                content[: rng.choice((len(new), rng.randint(len(old), max(len(old), len(new)))))]
            )
        write_files(self.folder, files)
        self.on_step = lambda step: None
