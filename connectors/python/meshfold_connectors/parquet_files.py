"""The finished files of a Parquet sink: which times each one has, and how its rows are changed.

A hidden list keeps the times of the files that were moved away, so that the sink knows when it cannot
correct a row. In each file, the first column is the time, the second the device, and the last the id.
"""

import contextlib
import os
import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from meshfold_core.folder import Folder
from meshfold_core.record_codec import Codec
from meshfold_core.schema.codec import missing

try:
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.parquet as pq
except ImportError:
    raise missing("pyarrow", "a file of Parquet or Arrow") from None

__all__ = ("FILE_ACCESS", "WrittenFiles", "array_of", "compute", "in_microseconds", "joined", "write_table")

#: Only the node's user and group can read the files.
FILE_ACCESS: Final = 0o640
#: What follows the name of the sink in that of a file.
_ENDING: Final = r"-[0-9]{8}T[0-9]{6}\.[0-9]{6}Z-[0-9a-f]{8}\.parquet"
#: So much of the end of the list is read, which covers about a million files.
_LIST_BYTES_MAX: Final = 128 << 20


class _File(msgspec.Struct, array_like=True):
    name: str
    #: the inclusive bounds of its event times
    first_us: int
    last_us: int


_FILE: Final = Codec("parquet.file", _File, "json", since=5)


def compute(function: str, *arguments: Any, **options: Any) -> Any:
    """Call a function of `pyarrow.compute`, which has no type annotations."""
    return getattr(pc, function)(*arguments, **options)


def array_of(ids: Iterable[str]) -> Any:
    """Return ids as a column."""
    return pa.array(list(ids), pa.string())


def in_microseconds(table: Any) -> Any:
    """Return a table whose time columns are as `write_table` stores them."""
    fields = [
        field.with_type(pa.timestamp("us", field.type.tz)) if pa.types.is_timestamp(field.type) else field
        for field in table.schema
    ]
    return table.cast(pa.schema(fields), safe=False)


def joined(kept: Any, added: Any) -> Any | None:
    """Return the rows of both tables, or None if their columns cannot be unified."""
    first, second, *_, last = kept.column_names
    if [first, second, last] != [*added.column_names[:2], added.column_names[-1]]:
        return None
    try:
        table = pa.concat_tables([kept, added], promote_options="permissive")
    except pa.ArrowException:
        return None
    return table.select([*(name for name in table.column_names if name != last), last])


def write_table(folder: Folder, name: str, table: Any) -> None:
    """Write a new file durably. Its times keep the unit of the first column."""
    unit = "us" if table.schema[0].type.unit == "us" else None
    with folder.open(name, "xb", access=FILE_ACCESS) as file:
        pq.write_table(
            table, file, compression="zstd", coerce_timestamps=unit, allow_truncated_timestamps=True
        )
        file.flush()
        os.fsync(file.fileno())


class WrittenFiles:
    """The files of one sink, as of its connection.

    :param hidden: the start of the names of its hidden files
    """

    def __init__(self, sink: str, hidden: str) -> None:
        self._pattern = re.compile(re.escape(sink) + _ENDING)
        self._list = f"{hidden}.files"
        self._part = f"{hidden}.rewritten.part"
        self._files: dict[str, _File] | None = None

    def is_own(self, name: str) -> bool:
        """Return whether the sink could have chosen a name."""
        return self._pattern.fullmatch(name) is not None

    def _load(self, folder: Folder) -> dict[str, _File]:
        if self._files is None:
            self._files = {file.name: file for file in self._listed(folder) if self.is_own(file.name)}
            try:
                for name in filter(self.is_own, folder.names()):
                    if name not in self._files and (times := self.read(folder, name, 0)) is not None:
                        self.add(folder, name, times)
            except BaseException:
                self._files = None
                raise
        return self._files

    def _listed(self, folder: Folder) -> list[_File]:
        files: list[_File] = []
        with contextlib.suppress(FileNotFoundError), folder.open(self._list, "rb") as lines:
            lines.seek(max(0, lines.seek(0, os.SEEK_END) - _LIST_BYTES_MAX))
            for line in lines.read(_LIST_BYTES_MAX).splitlines():
                # A crash can cut a line short.
                with contextlib.suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
                    files.append(_FILE.decode(line))
        return files

    def add(self, folder: Folder, name: str, table: Any) -> None:
        """Record a finished file with these rows."""
        if len(table) and pa.types.is_timestamp(table.schema[0].type):
            bounds = compute("min_max", in_microseconds(table.select([0]))[0].cast(pa.int64())).as_py()
            file = self._load(folder)[name] = _File(name, bounds["min"] or 0, bounds["max"] or 0)
            with folder.open(self._list, "a+b", access=FILE_ACCESS) as lines:
                lines.write(b"\n" + _FILE.encode(file))

    def since(self, folder: Folder, time_us: int) -> list[str]:
        """Return the files that may have a row from this time on."""
        return [file.name for file in self._load(folder).values() if file.last_us >= time_us]

    def at(self, folder: Folder, times_us: Sequence[int]) -> list[str]:
        """Return the files that may have a row with one of these sorted times."""
        files = self._load(folder)
        return [
            name
            for name in self.since(folder, times_us[0])
            if files[name].first_us <= times_us[-1]
            and times_us[bisect_left(times_us, files[name].first_us)] <= files[name].last_us
        ]

    @staticmethod
    def read(folder: Folder, name: str, *columns: int) -> Any | None:
        """Return some columns of a file, or all. None if it is gone, or is not a file of a sink any more."""
        try:
            with folder.open(name, "rb") as file:
                reader = pq.ParquetFile(file)
                if len(names := reader.schema_arrow.names) < 4:
                    return None
                return reader.read([names[index] for index in columns] or None, use_threads=False)
        except FileNotFoundError, pa.ArrowInvalid:
            return None

    def rewrite(self, folder: Folder, name: str, table: Any) -> None:
        """Replace a file atomically. Raises `FileNotFoundError` if it was moved away meanwhile."""
        folder.remove(self._part)
        write_table(folder, self._part, table)
        if folder.status(name) is None:
            raise FileNotFoundError(name)
        folder.replace(self._part, name)
