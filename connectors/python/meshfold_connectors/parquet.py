"""A sink that writes Parquet files to a folder, with the same writer as `meshfold route export`.

A commit has three steps: the file is written under a hidden name, the offset is saved together with that
name, and the file is renamed. The saved offset alone therefore determines what was written, and moving
finished files elsewhere has no effect. Other processes may write to the folder, so the saved name is used
only if this sink could have generated it.
"""

import asyncio
import errno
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
from meshfold_core.errors import ConfigError, DecodeError, Rejected, StoreDamaged
from meshfold_core.folder import Folder
from meshfold_core.history.arrow_files import ParquetFile
from meshfold_core.history.layout import Layout, sample_of
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Setup
from meshfold_core.record_codec import Codec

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


_COMMIT: Final = Codec("parquet.commit", _Commit, "json")


class Parquet:
    """A sink that writes one Parquet file for each batch, exactly once.

    A file appears under its final name, `NAME-TIME-RANDOM.parquet`, only when it is complete. It has the
    columns of `meshfold route export`, and for results also `state_early`. Times are in microseconds, because
    Spark rejects nanoseconds. Only the node's user and group can read it. By default, a batch ends after
    65,536 events or five minutes.

    You can move or delete finished files. Leave the hidden files in place, because they store the sink's
    offset.

    Requires the `arrow` extra.

    >>> from meshfold.connectors import Parquet
    >>> Parquet("/data/means").reaches
    [Reach(effect='files', target='/data/means')]

    :param folder: the output folder. It is created if its parent exists
    """

    connection_settings = ()
    batch = 65_536
    linger = "5m"

    def __init__(self, folder: PathSetting) -> None:
        self._folder = AllowedPath.of(folder)
        self.reaches = [Reach("files", str(self._folder))]
        #: a write that timed out may still run in its thread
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
            written = _COMMIT.decode(folder.read(name, _OFFSET_BYTES_MAX))
        except FileNotFoundError:
            return None
        except msgspec.MsgspecError, UnicodeError, RecursionError:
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
        try:
            await uninterrupted(asyncio.to_thread(self._write, events, offset))
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES):
                raise
            fix = "check the free space and the permissions"
            raise ConfigError(
                f"cannot write to {self._folder}: {error.strerror}", fix=fix, item="folder"
            ) from None

    def _write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        name = f"{self._name}-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}-{os.urandom(4).hex()}.parquet"
        part = self._part(name)
        note = self._part("offset")
        layout = Layout(self._schema, sample_of(events))
        # This sink gets only final results.
        layout.provisional = None
        layout.state_early = layout.state_partial and layout.free_name("state_early")
        with self._lock, Folder(self._folder.folder()) as folder:
            try:
                with folder.open(part, "xb", access=_FILE_ACCESS) as file:
                    rows = ParquetFile(file, layout, "us")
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
                file.write(_COMMIT.encode(_Commit(offset, name)))
                file.flush()
                os.fsync(file.fileno())
            folder.sync()
            folder.replace(note, f"{self._hidden}.offset")
            folder.replace(part, name)

    async def close(self) -> None:
        """Do nothing: no file stays open."""
