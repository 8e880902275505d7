"""A sink that writes Parquet files to a folder, with the same writer as `meshfold route export`.

A commit has three steps: the file is written under a hidden name, the offset is saved together with that
name, and the file is renamed. The saved offset alone therefore determines what was written, and moving
finished files elsewhere has no effect. Other processes may write to the folder, so the saved name is used
only if this sink could have generated it.

An event that a file already has, in any version, is replaced there before the commit. Repeating that changes
nothing.
"""

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import msgspec

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.parquet_files import (
    FILE_ACCESS,
    WrittenFiles,
    array_of,
    compute,
    in_microseconds,
    joined,
    write_table,
)
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.errors import ConfigError, DecodeError, Rejected, StoreDamaged
from meshfold_core.folder import Folder
from meshfold_core.history.layout import Layout, sample_of
from meshfold_core.history.table import row_counts, table_of
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.versions import first_id, last_versions
from meshfold_core.ports.connectors import Setup
from meshfold_core.record_codec import Codec
from meshfold_native import correction_indices

__all__ = ("Parquet",)

_OFFSET_BYTES_MAX: Final = 64 << 20
_FOLDER_ACCESS: Final = 0o750

#: The device and the id of a row.
type _RowKey = tuple[str | None, str]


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

    The folder has each event once, in its current version. For a correction, the sink replaces the
    affected file atomically, and a row keeps the `id` of its first version.

    You can move or delete finished files. A correction of their rows then becomes a dead letter. Leave the
    hidden files in place, because they store the sink's offset.

    Requires the `arrow` extra.

    >>> from meshfold.connectors import Parquet
    >>> Parquet("/data/means").reaches
    [Reach(effect='files', target='/data/means')]

    :param folder: the output folder. It is created if its parent exists
    """

    connection_settings = ()
    batch = 65_536
    linger = "5m"
    corrections = True

    def __init__(self, folder: PathSetting) -> None:
        self._folder = AllowedPath.of(folder)
        self.reaches = [Reach("files", str(self._folder))]
        #: a write that timed out may still run in its thread
        self._lock = threading.Lock()
        #: the files that are gone, and that it would have had to change
        self._outdated = frozenset[str]()

    async def open(self, setup: Setup) -> bytes | None:
        """See `Sink.open`. Raises `StoreDamaged` if this sink has not written the file with its offset."""
        self._name = setup.name
        self._schema = setup.route.schema
        self._hidden = f".{setup.name}-{setup.route.tag.hex()}"
        self._setup = setup
        return await asyncio.to_thread(self._recover)

    def _recover(self) -> bytes | None:
        with self._lock:
            self._files = WrittenFiles(self._name, self._hidden)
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
        if written is None or not self._files.is_own(written.file):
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
        await self._change(partial(self._write, last_versions(events), offset))

    async def _change[T](self, change: Callable[[Folder], T]) -> T:
        def run() -> T:
            with self._lock, Folder(self._folder.folder()) as folder:
                return change(folder)

        try:
            return await uninterrupted(asyncio.to_thread(run))
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES):
                raise
            fix = "check the free space and the permissions"
            raise ConfigError(
                f"cannot write to {self._folder}: {error.strerror}", fix=fix, item="folder"
            ) from None
        finally:
            if self._outdated:
                self._setup.problems.report(
                    "gone",
                    f"files that were moved or deleted may have outdated rows: {len(self._outdated)},"
                    f" such as {min(self._outdated)}",
                    fix="put them back into the folder, and rewind the sink",
                    severity="warning",
                )
            else:
                self._setup.problems.clear("gone")

    def _write(self, events: Sequence[Event[Any]], offset: bytes, folder: Folder) -> None:
        rows = self._rows_of([event for event in events if not event.withdrawn])
        times_us = sorted({event.time // 1000 for event in events})
        if times_us and (names := self._files.at(folder, times_us)):
            for name, keys in self._find(folder, names, events).items():
                rows = self._replace(folder, name, keys, rows)
        name = f"{self._name}-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}-{os.urandom(4).hex()}.parquet"
        note = self._part("offset")
        if len(rows):
            write_table(folder, self._part(name), rows)
        folder.remove(note)
        with folder.open(note, "xb", access=FILE_ACCESS) as file:
            file.write(_COMMIT.encode(_Commit(offset, name)))
            file.flush()
            os.fsync(file.fileno())
        folder.sync()
        folder.replace(note, f"{self._hidden}.offset")
        if len(rows):
            folder.replace(self._part(name), name)
            self._files.add(folder, name, rows)

    def _rows_of(self, events: list[Event[Any]]) -> Any:
        layout = Layout(self._schema, sample_of(events))
        # This sink gets only final results.
        layout.provisional = None
        layout.state_early = layout.state_partial and layout.free_name("state_early")
        try:
            rows = in_microseconds(table_of(layout, events))
        except DecodeError as error:
            raise Rejected(error.what) from None
        if correction_indices(events):
            counts = zip(events, row_counts(layout, events), strict=True)
            ids = [first_id(event) for event, count in counts for _ in range(count)]
            rows = rows.set_column(rows.num_columns - 1, layout.id, [ids])
        return rows

    def _find(
        self, folder: Folder, names: list[str], events: Sequence[Event[Any]]
    ) -> dict[str, set[_RowKey]]:
        """Return the events that each file already has a version of.

        :raises Rejected: if the earlier version of a correction may be in a file that is gone
        """
        wanted = {(event.device, first_id(event)) for event in events}
        ids = array_of(event_id for _, event_id in wanted)
        by_file: dict[str, set[_RowKey]] = {}
        gone: set[str] = set()
        for name in names:
            if (table := self._files.read(folder, name, 1, -1)) is None:
                gone.add(name)
                continue
            self._outdated -= {name}
            table = table.filter(compute("is_in", table[1], ids))
            if keys := wanted.intersection(zip(table[0].to_pylist(), table[1].to_pylist(), strict=True)):
                by_file[name] = keys
        lacking = wanted.difference(*by_file.values())
        for event in events if gone else ():
            if event.replaces and (event.device, event.replaces) in lacking:
                self._report_gone(event, gone.intersection(self._files.at(folder, [event.time // 1000])))
        self._setup.outcomes.raise_if_rejected(events)
        return by_file

    def _report_gone(self, correction: Event[Any], names: set[str]) -> None:
        if Taint.DELIVERY_DUPLICATED in correction.taints:
            # A rewind or a redrive asks for its row, also if the file is gone for good.
            self._outdated |= names
        elif names:
            reason = (
                f"the row that it corrects was in {min(names)}, which is gone; put that back, and redrive"
            )
            self._setup.outcomes.rejected(correction, reason)

    def _replace(self, folder: Folder, name: str, keys: set[_RowKey], rows: Any) -> Any:
        """Replace some events of a file by their new rows, if they have any. Return the other new rows."""
        if (stored := self._files.read(folder, name)) is None:
            raise FileNotFoundError(name)
        earlier, kept = _split(stored, keys)
        new, others = _split(rows, keys)
        if earlier.equals(new):
            return others
        table = joined(kept, new) if len(new) else None
        self._files.rewrite(folder, name, kept if table is None else table)
        return rows if table is None else others

    async def close(self) -> None:
        """Do nothing: no file stays open."""


def _split(table: Any, keys: set[_RowKey]) -> tuple[Any, Any]:
    """Return the rows of some events, and the others."""
    is_named = [key in keys for key in zip(table[1].to_pylist(), table[-1].to_pylist(), strict=True)]
    if not is_named:
        return table, table
    return table.filter(is_named), table.filter([not named for named in is_named])
