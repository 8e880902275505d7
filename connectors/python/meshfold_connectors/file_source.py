"""A source that follows text files in a folder, like `tail -F`, and saves how far it has read each."""

import asyncio
import itertools
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.decoder import READ_BYTES_MAX, MessageDecoder
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.file_tracker import (
    ENDING_SPAN,
    FilePosition,
    FileTracker,
    SavedFiles,
    SavedFilesOfLevel4,
    ending_of,
    identity_of,
)
from meshfold_connectors.reading_buffer import READ_MAX
from meshfold_connectors.tables.columns import columns_of
from meshfold_connectors.tables.header import Header
from meshfold_connectors.tables.rows import ROW_BYTES_MAX, Row, RowFormat, RowParser
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.durations import Duration, positive_ns
from meshfold_core.errors import ConfigError
from meshfold_core.folder import open_to_read
from meshfold_core.ports.connectors import Reading, Readings, Setup
from meshfold_core.record_codec import EarlierShape, VersionedCodec

__all__ = ("FileSource",)

#: The header of a file must end within this many bytes.
HEADER_BYTES_MAX: Final = 256 * 1024
#: A row that has had no end for this many seconds is reported. If a quote keeps it open, it is rejected.
WAITING_S_MAX: Final = 60.0
_SAVED: Final = VersionedCodec(
    "file.positions", SavedFiles, since=5, earlier=[EarlierShape(3, SavedFilesOfLevel4)]
)


class FileSource:
    """A source that reads the rows of the files that match a pattern, and then the rows that are appended.

    The position in each file is saved together with its readings, so each row is read once across restarts.
    Files are read in the order of their last change. A half-written row waits for the end of its line,
    which is a line feed, a carriage return, or both.

    A file is recognized by its content. If it is renamed within its folder, or copied to a name such as
    `data.csv.1` or `data.csv-20260302` and then truncated, its remaining rows are read from there, also if
    that has happened while the source did not run. A file whose content has changed is read from its start.
    The source never changes a file, and ignores symbolic links and compressed files. It reports a gap if a
    file with unread rows is removed or compressed, or is replaced while the source does not run or by one
    with the same first rows. It cannot know of rows that were added to a file and deleted with it between two
    polls.

    A file that is uploaded again under its name gives only its new rows, however long that takes. If rows
    return under another name or at another position, only `fields.id` removes them. Without that, the source
    warns if it recognizes such rows.

    >>> from meshfold.connectors import FileSource
    >>> FileSource("/var/log/press", pattern="*.csv", format="csv").reaches
    [Reach(effect='files', target='/var/log/press')]

    :param folder: the folder with the files
    :param pattern: their names, with wildcards as in a shell. `*/*.csv` and `**/*.csv` look in subfolders. At
        most 4,096 files may match
    :param format: with `lines`, each line is a message, such as a document of JSON Lines. With `csv`, each
        record (RFC 4180) is an object with the names of the header: see `docs/reference/tables.md`. A row
        can have up to 1 MiB
    :param fields: expressions that filter and convert rows into readings. See `docs/reference/messages.md`.
        `topic` has the parts of the file's path within the folder. By default, the whole row is the value
    :param key: the default key of the readings
    :param every: the interval at which it looks for changes, in seconds or as a string such as `"500ms"`
    :param since: with `now`, the first run skips the rows that exist already
    :param encoding: the encoding of files without a byte order mark, such as `latin-1` or `utf-16`
    :param skip_lines: the number of lines at the start of each file that precede the header or the rows. By
        default, a title above the header of CSV is skipped
    :param columns: the names of the columns, for CSV files without a header
    :param delimiter: the character between the columns. By default, the header shows whether it is a comma,
        a semicolon or a tab
    :param decimal_comma: the columns in which a cell such as `1,234` has a decimal comma, if their other
        cells do not show that
    :param null_values: the cells of CSV that are null, such as `["", "NA", "-999"]`. They are compared as
        text, without quotes and surrounding spaces. An empty cell is no number in any case
    :param complete_after: the last row needs no end of line once its file has not changed for this long
    :raises ConfigError: if an argument is invalid
    :raises WiringError: if a duration is invalid
    """

    connection_settings = ()
    replays = True
    #: whether the files have further rows
    holds_readings = True

    def __init__(
        self,
        folder: PathSetting,
        *,
        pattern: str,
        format: Literal["lines", "csv"] = "lines",
        fields: Mapping[str, Any] | None = None,
        key: str | None = None,
        every: Duration = "1s",
        since: Literal["first", "now"] = "first",
        encoding: str = "utf-8",
        skip_lines: int = 0,
        columns: Sequence[str] | None = None,
        delimiter: str | None = None,
        decimal_comma: Sequence[str] = (),
        null_values: Sequence[str] = (),
        complete_after: Duration | None = None,
    ) -> None:
        self._folder = AllowedPath.of(folder)
        self.reaches = [Reach("files", str(self._folder))]
        self._pattern = pattern.split("/")
        if not {"", ".", ".."}.isdisjoint(self._pattern) or self._pattern[-1] == "**":
            fix = 'write the names within the folder, such as "*.csv" or "**/*.log"'
            raise ConfigError(f"{pattern!r:.100} is not a pattern of files", fix=fix, item="pattern")
        if format not in ("lines", "csv") or since not in ("first", "now"):
            raise ConfigError("format must be lines or csv, and since must be first or now", item="format")
        self._form = RowFormat(
            format == "csv", encoding, skip_lines, columns, delimiter, decimal_comma, null_values
        ).checked()
        self._decoder = MessageDecoder(fields)
        self._has_ids = "id" in (fields or {})
        self._has_times = "time" in (fields or {})
        self._key = key
        self._every_s = positive_ns(every, "every") / 1e9
        self._skips_existing = since == "now"
        self._complete_s = (
            None if complete_after is None else positive_ns(complete_after, "complete_after") / 1e9
        )

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._decoder.bind(setup)
        self._setup = setup
        self.holds_readings = True
        self._offset = setup.offset
        # The clock of a file system is coarser.
        saved = _SAVED.decode(setup.offset) if setup.offset else SavedFiles(time.time_ns() - 10**7)
        self._tracker = FileTracker(self._pattern, saved, time.monotonic(), has_times=self._has_times)
        #: by name: the version of a file that ends within a row, and since when it has that version
        self._waiting: dict[str, tuple[object, float]] = {}
        #: by name: the offset of that row, and since when it is incomplete
        self._stuck: dict[str, tuple[int, float]] = {}
        self._columns = columns_of(self._decoder.fields, setup.route.schema)
        #: by name: what is wrong with the header of a file
        self._header_problems: dict[str, str] = {}
        #: by name: the inode of a file, an offset in it, and how many lines end before that
        self._counted: dict[str, tuple[int, int, int]] = {}
        self._gap = ""
        await uninterrupted(asyncio.to_thread(self._begin))

    def _begin(self) -> None:
        root = self._folder.folder()
        self._gap = self._tracker.scan(root, time.monotonic())
        if self._skips_existing and self._offset is None and not self._setup.is_probe:
            for name, position in self._tracker.positions.items():
                with open_to_read(root / name) as file:
                    parser = self._parser(file)
                    start = max(0, position.size - ROW_BYTES_MAX)
                    end = start + parser.complete_size(os.pread(file.fileno(), position.size - start, start))
                    if parser.rows_at is not None and end > parser.rows_at:
                        self._tracker.positions[name] = position.at(file, end, parser.rows_at)

    async def read(self) -> Readings:
        """See `Source.read`."""
        while True:
            items = await uninterrupted(asyncio.to_thread(self._collect))
            self.holds_readings = any(
                position.offset < position.size
                and name not in self._waiting
                and name not in self._tracker.unreadable
                for name, position in self._tracker.positions.items()
            )
            self._report()
            self._report_uploads()
            offset = _SAVED.encode(self._tracker.saved(), self._setup.format_level)
            if items or self._gap or offset != self._offset:
                break
            await asyncio.sleep(self._every_s)
        readings = Readings(items, offset, self._gap)
        self._offset = offset
        self._gap = ""
        return readings

    def _readings_of(self, name: str, row: Row) -> list[Reading]:
        if row.error:
            reason = row.error + ("; set encoding" if row.is_garbled else "")
            return [Reading(key=self._key, quality="refused", reason=reason, raw=row.raw)]
        if row.message is None:
            return []
        readings = self._decoder.decode(row.message, name, self._key)
        if row.message.startswith(b"[{") and not self._decoder.fields.settings["each"]:
            for reading in readings:
                reading.reason += "; to split a list, set fields.each" * (reading.quality == "refused")
        return readings

    def _line_at(self, file: BinaryIO, position: FilePosition, parser: RowParser, offset: int) -> int:
        """Return the number of the line that begins at an offset. Lines are counted only for errors."""
        inode, at, lines = self._counted.get(position.name, (0, 0, 0))
        if inode != position.inode or at > offset:
            at = lines = 0
        for begin in range(at, offset, ROW_BYTES_MAX):
            lines += parser.count_lines(os.pread(file.fileno(), min(ROW_BYTES_MAX, offset - begin), begin))
        self._counted[position.name] = position.inode, offset, lines
        return lines + 1

    def _collect(self) -> list[Reading]:
        tracker = self._tracker
        root = self._folder.folder()
        self._gap = tracker.scan(root, time.monotonic()) or self._gap
        self._waiting = {name: since for name, since in self._waiting.items() if name in tracker.positions}
        self._stuck = {name: since for name, since in self._stuck.items() if name in self._waiting}
        for known in (self._header_problems, self._counted):
            for name in known.keys() - tracker.positions.keys():
                del known[name]
        self._endings = tracker.endings()
        items: list[Reading] = []
        usage = self._decoder.usage
        end_bytes = usage.total_bytes() + READ_BYTES_MAX
        size_bytes = 0
        for name, position in tracker.positions.items():
            if len(items) >= READ_MAX or size_bytes >= ROW_BYTES_MAX or usage.total_bytes() >= end_bytes:
                break
            if position.offset >= position.size or name in tracker.unreadable:
                self._waiting.pop(name, None)
                continue
            try:
                with open_to_read(root / name) as file:
                    items += self._read_file(file, position)
            except OSError as error:
                tracker.unreadable[name] = "" if isinstance(error, FileNotFoundError) else str(error.strerror)
                continue
            size_bytes += tracker.positions[name].offset - position.offset
        return items

    def _parser(self, file: BinaryIO) -> RowParser:
        return RowParser(self._form, os.pread(file.fileno(), HEADER_BYTES_MAX, 0), self._columns)

    def _accepts(self, name: str, header: Header | None) -> bool:
        """Check a header. A file that cannot be read stays unread, so other settings can still read it."""
        if header is None:
            return True
        self._header_problems.pop(name, None)
        if not header.is_usable:
            advice = "encoding" if header.is_garbled else "fields, or skip_lines, columns or delimiter"
            self._tracker.unreadable[name] = f"{header.problem}; set {advice}"
            del self._waiting[name]
        elif header.problem:
            self._header_problems[name] = header.problem
        return header.is_usable

    def _read_file(self, file: BinaryIO, position: FilePosition) -> list[Reading]:
        """Return the readings of the next rows of a file, and advance its position."""
        name = position.name
        now_s = time.monotonic()
        version = self._tracker.versions.get(name)
        if self._waiting.get(name, (None,))[0] != version:
            self._waiting[name] = version, now_s
        if self._stuck.get(name, (None,))[0] != position.offset:
            self._stuck[name] = position.offset, now_s
        is_stuck = now_s - self._stuck[name][1] >= WAITING_S_MAX
        parser = self._parser(file)
        is_same = os.fstat(file.fileno()).st_ino == position.inode
        if parser.rows_at is None or not is_same or not self._accepts(name, parser.header):
            return []
        start = max(position.offset, parser.rows_at)
        before = (
            os.pread(file.fileno(), ENDING_SPAN, max(0, start - ENDING_SPAN))[:start]
            if start > parser.rows_at
            else b""
        )
        start = start if before else _after_zeros(file, start)
        data = os.pread(file.fileno(), 2 * ROW_BYTES_MAX, start)
        is_old = self._complete_s is not None and now_s - self._waiting[name][1] >= self._complete_s
        parsed = parser.rows(
            data, before, is_final=is_old and start + len(data) == position.size, is_stuck=is_stuck
        )
        identity = identity_of(name, self._pattern, file, parser.rows_at)
        offset = start

        def readings_of(row: Row) -> list[Reading]:
            nonlocal offset
            readings = self._readings_of(name, row)
            for reading in readings:
                reading.position = identity, offset
                if reading.quality == "refused":
                    line = self._line_at(file, position, parser, offset)
                    reading.reason = f"{name}, line {line}: {reading.reason}"
            offset += len(row.raw)
            return readings

        items, rows = self._decoder.decode_batch(itertools.islice(parsed, READ_MAX), readings_of)
        data = data[: sum(len(row.raw) for row in rows)]
        advanced = position.at(file, start + len(data), parser.rows_at) if data or not before else position
        # It may have been truncated while it was read. The next scan then finds out what it is now.
        if not position.continues_in(file) or os.pread(file.fileno(), len(data), start) != data:
            self._tracker.versions.pop(name, None)
            return []
        self._tracker.positions[name] = advanced
        if rows:
            del self._waiting[name]
        if not self._has_ids and self._repeats_file(position, before, rows):
            self._tracker.repeated = name
        return items

    def _repeats_file(self, position: FilePosition, before: bytes, rows: list[Row]) -> bool:
        """Return whether some rows include the last ones of another file."""
        if not position.replaced_ending and self._endings <= {position.ending}:
            return False
        for row in rows:
            before = (before + row.raw)[-ENDING_SPAN:]
            ending = ending_of(before)
            if ending == position.replaced_ending or (ending in self._endings and ending != position.ending):
                return True
        return False

    def _report_uploads(self) -> None:
        problems = self._setup.problems
        tracker = self._tracker
        limit_s = time.monotonic() - WAITING_S_MAX
        if stalled := [name for name, (_, since_s) in tracker.incomplete.items() if since_s < limit_s]:
            text = f"{stalled[0]} begins as before but is shorter, so it is not read until it is complete"
            problems.report("upload", text, severity="warning", fix="upload it again, or give it a new name")
        else:
            problems.clear("upload")
        if tracker.repeated and not self._has_ids:
            text = f"{tracker.repeated} has rows of an earlier file, so they were probably read twice"
            problems.report("duplicates", text, severity="warning", fix="set fields.id")

    def _report(self) -> None:
        problems = self._setup.problems
        tracker = self._tracker
        unreadable = [f"{name} ({reason})" for name, reason in tracker.unreadable.items() if reason]
        limit_s = time.monotonic() - WAITING_S_MAX - (self._complete_s or 0)
        waiting = [name for name, (_, since_s) in self._waiting.items() if since_s < limit_s]
        if unreadable:
            problems.report("files", f"files that cannot be read: {len(unreadable)}, such as {unreadable[0]}")
        else:
            problems.clear("files")
        for name, problem in itertools.islice(self._header_problems.items(), 1):
            fix = "correct the names in the file, in fields or in the schema"
            problems.report("header", f"{name}: {problem}", severity="warning", fix=fix)
        if not self._header_problems:
            problems.clear("header")
        if waiting:
            text = f"the last row of {waiting[0]} has no end, so it is not read"
            problems.report(
                "waiting", text, severity="warning", fix="if its file is finished, set complete_after"
            )
        else:
            problems.clear("waiting")
        saved = tracker.saved()
        if saved.positions or saved.lost or saved.removed or self._setup.counters["published"]:
            problems.clear("pattern")
        else:
            text = f"no file matches {Path(self._folder.path, *self._pattern)} yet"
            problems.report("pattern", text, severity="warning")

    async def ack(self) -> None:
        """Do nothing: the positions are saved with the readings."""

    async def close(self) -> None:
        """Do nothing: no file stays open."""


def _after_zeros(file: BinaryIO, start: int) -> int:
    """Skip the hole that a writer leaves if it keeps its position in a file that was truncated."""
    while (data := os.pread(file.fileno(), 1 << 16, start)) and data.count(0) == len(data) > 1:
        start += len(data)
    return start
