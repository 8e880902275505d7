"""Parquet files in a folder, with the writer of `meshfold route export`.

A file is written under a hidden name. Then the offset is saved, together with that name, and then the
file gets its real name. So the offset alone decides what was written, and whoever takes finished
files away changes nothing. Others may write to the folder, so the saved name is used only if this sink
could have made it.
"""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.endpoint import Reach
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.errors import DecodeError, Rejected, StoreDamaged
from meshfold_core.folder import Folder
from meshfold_core.history.arrow_files import ParquetFile
from meshfold_core.history.layout import Layout
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Setup

__all__ = ("Parquet",)

_OFFSET_BYTES_MAX: Final = 64 << 20
#: Only the node's user and group can read the files.
_FILE_ACCESS: Final = 0o640
_FOLDER_ACCESS: Final = 0o750
#: What follows the name of the sink in that of a file.
_ENDING: Final = r"-[0-9]{8}T[0-9]{6}\.[0-9]{6}Z-[0-9a-f]{8}\.parquet"


class _Commit(msgspec.Struct):
    offset: bytes
    #: the name of the last file
    file: str


class Parquet:
    """Writes a file for each batch, exactly once.

    A file has its name `NAME-TIME-RANDOM.parquet` only when it is complete.

    The columns are those of `meshfold route export`. Finished files may be moved away. Leave the hidden ones,
    which have the offset. Only the node's user and group can read the files. By default a batch has 65,536
    events or five minutes. Needs the extra `arrow`.

    >>> from meshfold.connectors import Parquet
    >>> Parquet("/data/means").reaches
    [Reach(effect='files', target='/data/means')]

    :param folder: it is created if its parent exists
    """

    batch = 65_536
    linger = "5m"

    def __init__(self, folder: PathSetting) -> None:
        self._folder = AllowedPath.of(folder)
        self.reaches = [Reach("files", str(self._folder))]
        #: a write that was given up may still run in its thread
        self._lock = threading.Lock()

    async def open(self, setup: Setup) -> bytes | None:
        """See `Sink.open`. Raises `StoreDamaged` if this sink has not written the file with its offset."""
        self._name = setup.name
        self._schema = setup.route.schema
        self._hidden = f".{setup.name}-{setup.route.tag.hex()}"
        return await asyncio.to_thread(self._recover)

    def _recover(self) -> bytes | None:
        with self._lock:
            path = self._folder.folder()
            with Folder(path.parent) as parent:
                parent.make_folder(path.name, access=_FOLDER_ACCESS)
            with Folder(path) as folder:
                written = self._written(folder)
                if written is not None and folder.status(self._part(written.file)) is not None:
                    folder.replace(self._part(written.file), written.file)
                for name in folder.names():
                    if name.startswith(f"{self._hidden}.") and name.endswith(".part"):
                        folder.remove(name)
            return None if written is None else written.offset

    def _part(self, name: str) -> str:
        return f"{self._hidden}.{name}.part"

    def _written(self, folder: Folder) -> _Commit | None:
        name = f"{self._hidden}.offset"
        try:
            written = msgspec.json.decode(folder.read(name, _OFFSET_BYTES_MAX), type=_Commit)
        except FileNotFoundError:
            return None
        except (msgspec.MsgspecError, UnicodeError, RecursionError):
            written = None
        if written is None or not re.fullmatch(re.escape(self._name) + _ENDING, written.file):
            raise StoreDamaged(
                f"{folder.path / name} is not an offset that this sink has written",
                fix="find out what else writes to the folder. If you remove the file,"
                " events may be written twice",
                path=str(folder.path / name),
                offset=0,
            )
        return written

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        await uninterrupted(asyncio.to_thread(self._write, events, offset))

    def _write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        name = f"{self._name}-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}-{os.urandom(4).hex()}.parquet"
        part = self._part(name)
        note = self._part("offset")
        with self._lock, Folder(self._folder.folder()) as folder:
            try:
                with folder.open(part, "xb", access=_FILE_ACCESS) as file:
                    rows = ParquetFile(file, Layout(self._schema, events[0]))
                    try:
                        rows.write(events)
                    finally:
                        rows.finish(())
                    file.flush()
                    os.fsync(file.fileno())
            except DecodeError as error:
                folder.remove(part)
                raise Rejected(error.what) from None
            folder.remove(note)
            with folder.open(note, "xb", access=_FILE_ACCESS) as file:
                file.write(msgspec.json.encode(_Commit(offset, name)))
                file.flush()
                os.fsync(file.fileno())
            folder.sync()
            folder.replace(note, f"{self._hidden}.offset")
            folder.replace(part, name)

    async def close(self) -> None:
        """Do nothing: no file stays open."""
