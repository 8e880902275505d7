"""Parquet files in a folder, with the writer of `meshfold route export`.

A file is written under a hidden name. Then the position is saved, together with that name, and then the file gets its real name.
So the position alone decides what was written, and whoever takes finished files away changes nothing.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from meshfold.connectors.endpoint import Reach
from meshfold.core import Event
from meshfold.core.concurrency.tasks import uninterrupted
from meshfold.core.errors import DecodeError, Rejected
from meshfold.core.history.arrow_files import ParquetFile
from meshfold.core.history.layout import Layout
from meshfold.core.ports.connectors import Setup

__all__ = ("Parquet",)


class _Written(msgspec.Struct):
    position: bytes
    #: the name of the last file
    file: str


class Parquet:
    """Writes a file for each batch, exactly once. A file has its name `NAME-TIME-RANDOM.parquet` only when it is complete.

    The columns are those of `meshfold route export`. Finished files may be moved away. Leave the hidden ones, which have the
    position. Only the node's user and group can read the files. By default a batch has 65,536 events or five minutes.
    Needs the extra `arrow`.

    >>> from meshfold.connectors import Parquet
    >>> Parquet("/data/means").reaches
    [Reach(effect='files', target='/data/means')]

    :param folder: it is created if its parent exists
    """

    batch = 65_536
    linger = "5m"

    def __init__(self, folder: Path | str) -> None:
        self._folder = Path(folder).absolute()
        self.reaches = [Reach("files", str(self._folder))]
        #: a write that was given up may still run in its thread
        self._lock = threading.Lock()

    async def open(self, setup: Setup) -> bytes | None:
        """See `Sink.open`."""
        self._name = setup.name
        self._schema = setup.route.schema
        self._hidden = f".{setup.name}-{setup.route.tag.hex()}"
        return await asyncio.to_thread(self._recover)

    def _path(self, ending: str) -> Path:
        return self._folder / f"{self._hidden}.{ending}"

    def _recover(self) -> bytes | None:
        with self._lock:
            self._folder.mkdir(mode=0o750, exist_ok=True)
            try:
                written = msgspec.json.decode(self._path("position").read_bytes(), type=_Written)
            except FileNotFoundError:
                written = None
            if written is not None and self._path(f"{written.file}.part").exists():
                self._reveal(written.file)
            for unfinished in self._folder.glob(f"{self._hidden}.*.part"):
                unfinished.unlink()
            return None if written is None else written.position

    async def write(self, events: Sequence[Event[Any]], position: bytes) -> None:
        """See `Sink.write`."""
        await uninterrupted(asyncio.to_thread(self._write, events, position))

    def _write(self, events: Sequence[Event[Any]], position: bytes) -> None:
        name = f"{self._name}-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}-{os.urandom(4).hex()}.parquet"
        part = self._path(f"{name}.part")
        with self._lock:
            try:
                with open(part, "xb", opener=_for_the_group) as file:
                    rows = ParquetFile(file, Layout(self._schema, events[0]))
                    try:
                        rows.write(events)
                    finally:
                        rows.finish(())
                    file.flush()
                    os.fsync(file.fileno())
            except DecodeError as error:
                part.unlink()
                raise Rejected(error.what) from None
            with open(self._path("position.part"), "wb", opener=_for_the_group) as note:
                note.write(msgspec.json.encode(_Written(position, name)))
                note.flush()
                os.fsync(note.fileno())
            self._sync_folder()
            self._path("position.part").replace(self._path("position"))
            self._sync_folder()
            self._reveal(name)

    def _reveal(self, name: str) -> None:
        self._path(f"{name}.part").rename(self._folder / name)
        self._sync_folder()

    def _sync_folder(self) -> None:
        descriptor = os.open(self._folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    async def close(self) -> None:
        """Do nothing: no file stays open."""


def _for_the_group(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o640)
