"""Splits the bytes of a text file into rows: lines, or the records of CSV (RFC 4180)."""

import codecs
import contextlib
import csv
import functools
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from meshfold_connectors.tables.header import Columns, Header, Record, find_header, stated_header
from meshfold_connectors.tables.table import Table
from meshfold_core.errors import ConfigError
from meshfold_core.text import encoding_of

__all__ = ("ROW_BYTES_MAX", "Row", "RowFormat", "RowParser")

ROW_BYTES_MAX: Final = 1 << 20
#: The rows in this many bytes, at the start of a file and of each read, show how a column is spelled.
SAMPLE_BYTES: Final = 64 * 1024
#: After this many invalid records, a sample or the search for a header ends.
_FAULTS_MAX: Final = 5
#: The first line with which Excel can be told the separator.
_SEPARATOR_LINE: Final = re.compile(r'"?sep=([^"\r\n])"?\s*', re.IGNORECASE)


class RowFormat(NamedTuple):
    """The settings of `FileSource` that concern the content of a file."""

    is_csv: bool = True
    encoding: str = "utf-8"
    skip_lines: int = 0
    columns: Sequence[str] | None = None
    delimiter: str | None = None
    decimal_comma: Sequence[str] = ()
    null_values: Sequence[str] = ()

    def checked(self) -> RowFormat:
        """Return the settings with the usual name of the encoding. Raises `ConfigError` if one is invalid."""
        try:
            encoding = codecs.lookup(self.encoding).name
            encoding = {"utf-16": "utf-16-le", "utf-8-sig": "utf-8"}.get(encoding, encoding)
            is_usable = "\n".encode(encoding) in (b"\n", b"\n\0", b"\0\n")
        except LookupError:
            encoding = ""
            is_usable = False
        if not is_usable:
            raise ConfigError(f"the encoding {self.encoding!r:.40} is not supported", item="encoding")
        delimiter = "," if self.delimiter is None else self.delimiter
        if len(delimiter) != 1 or delimiter in '"\r\n' or self.skip_lines < 0:
            raise ConfigError(
                "delimiter must be one character, and skip_lines not negative", item="delimiter"
            )
        if not self.is_csv and (self.columns or delimiter != "," or self.decimal_comma):
            raise ConfigError(
                "only CSV has columns, delimiter and decimal_comma", fix='set format = "csv"', item="format"
            )
        if self.columns is not None and (isinstance(self.columns, str) or _has_duplicates(self.columns)):
            raise ConfigError("columns must be a list of distinct names", item="columns")
        if isinstance(self.decimal_comma, str):
            raise ConfigError("decimal_comma must be a list of columns", item="decimal_comma")
        try:
            null_values = [text.strip() for text in msgspec.convert(self.null_values, list[str])]
        except msgspec.ValidationError:
            fix = 'write them as in the file, such as ["", "NA", "-999"]'
            raise ConfigError("null_values must be a list of strings", fix=fix, item="null_values") from None
        if not self.is_csv and any(null_values):
            raise ConfigError("only CSV has null_values", fix='set format = "csv"', item="format")
        return self._replace(encoding=encoding, null_values=null_values)


class Row(NamedTuple):
    """A complete row."""

    #: its bytes in the file, with the end of its line
    raw: bytes
    #: the message for the decoder. None for a header or an empty line, or if it has an error
    message: bytes | None = None
    error: str = ""
    #: whether the error is that it has another encoding
    is_garbled: bool = False


class _Incomplete(Exception):
    """The data ends within a row."""


class RowParser:
    """The parser of one file.

    :param start: the first bytes of the file, which should include its byte order mark and its header
    :param columns: those that are read, if it is CSV
    """

    def __init__(self, form: RowFormat, start: bytes, columns: Columns) -> None:
        self._form = form
        self._start = start
        self._columns = columns._replace(names=[*dict.fromkeys([*columns.names, *form.decimal_comma])])
        self._encoding = encoding_of(start, form.encoding)
        end = "\n".encode(self._encoding)
        carriage_return = "\r".encode(self._encoding)
        text = rb"[^\r\n]*+" if len(end) == 1 else rb"(?s:..)*?"
        # If a line feed arrives later than its carriage return, it is an empty line.
        self._line = re.compile(b"%b(?:(?:%b){0,2}%b|%b)" % (text, carriage_return, end, carriage_return))
        self._ends = (end, carriage_return)
        #: the end of the last line of a record that has failed, and its error
        self._failure: tuple[int, Exception] | None = None
        self.header: Header | None = None
        #: where the rows begin. None if the header is not complete yet
        self.rows_at: int | None = None
        # The start of a byte order mark looks like a row.
        if len(start) >= len(codecs.BOM_UTF8) or start.endswith(self._ends) or start.isascii():
            with contextlib.suppress(_Incomplete):
                self.rows_at = self._read_start()

    def _read_start(self) -> int:
        """Find the header, and return the offset after it."""
        form = self._form
        start = self._start
        mark = "\ufeff".encode(self._encoding, "ignore")
        at = len(mark) if start.startswith(mark) else 0
        for _ in range(form.skip_lines):
            at = self._end_of_line(start, at)
        if not form.is_csv:
            return at
        delimiter = form.delimiter
        end = self._end_of_line(start, at)
        if stated := _SEPARATOR_LINE.fullmatch(start[at:end].decode(self._encoding, "replace")):
            delimiter, at = delimiter or stated[1], end
        records_of = functools.partial(self._records, start, at)
        if form.columns:
            self.header = stated_header(form.columns, at, records_of, delimiter, self._columns)
        else:
            self.header = find_header(records_of, delimiter, self._columns, has_title=not form.skip_lines)
        if self.header is None:
            raise _Incomplete
        return self.header.end

    def _records(self, data: bytes, at: int, delimiter: str) -> Iterator[Record]:
        """Yield the valid records of some data, whatever their encoding."""
        faults = 0
        while faults < _FAULTS_MAX:
            try:
                record = self._record(data, at, delimiter, "replace")
            except _Incomplete:
                return
            except csv.Error:
                at = self._end_of_line(data, at)
                faults += 1
            else:
                yield record
                at = record.end

    def _end_of_line(self, data: bytes, at: int) -> int:
        if (line := self._line.match(data, at)) is None:
            raise _Incomplete
        return line.end()

    def _record(self, data: bytes, at: int, delimiter: str, errors: str) -> Record:
        """Split the record at an offset. Only the strict reading of rows remembers a failure."""
        failure = self._failure if errors == "strict" else None
        first = at

        def lines() -> Iterator[str]:
            nonlocal at
            while True:
                begin, at = at, self._end_of_line(data, at)
                line = data[begin:at].decode(self._encoding, errors)
                is_padded = '" ' in line and delimiter != " "
                yield _unpadded(line, delimiter, is_in_quotes=begin > first) if is_padded else line
                if failure is not None and at < failure[0]:
                    # The failed record also had an open quote here, so the same lines would fail again.
                    raise failure[1].with_traceback(None)

        try:
            reader = csv.reader(lines(), delimiter=delimiter, skipinitialspace=delimiter != " ", strict=True)
            cells = next(reader)
        except (_Incomplete, csv.Error, UnicodeError) as error:
            if errors == "strict" and (failure is None or at > failure[0]):
                self._failure = at, error
            raise
        return Record([cell.strip() for cell in cells], at)

    def _table(self, header: Header, data: bytes) -> Table:
        def sample() -> Iterator[list[str]]:
            for part in (self._start[header.end :], data):
                yield from (cells for cells, _ in self._records(part[:SAMPLE_BYTES], 0, header.delimiter))

        return Table(header, self._columns, self._form.decimal_comma, self._form.null_values, sample)

    def count_lines(self, data: bytes) -> int:
        """Return how many lines end in some data of the file."""
        line_feed, carriage_return = self._ends
        return data.count(line_feed if line_feed in self._start else carriage_return)

    def complete_size(self, data: bytes) -> int:
        """Return the size of the complete lines of some data."""
        return max((data.rfind(end) + len(end) for end in self._ends if end in data), default=0)

    def rows(self, data: bytes, before: bytes, *, is_final: bool, is_stuck: bool) -> Iterator[Row]:
        """Yield the complete rows of some data.

        :param before: the bytes of the file that precede it, which are empty for the first row
        :param is_final: the end of the data is also the end of a row
        :param is_stuck: the first row has been incomplete for too long to be a cell with several lines
        """
        size = len(data)
        self._failure = None
        if is_final and not data.endswith(self._ends):
            data += self._ends[0]
        table = None if self.header is None else self._table(self.header, data)
        at = 0
        while at < size:
            try:
                is_rest = not at and before and not before.endswith(self._ends)
                row, end = self._rest(data) if is_rest else self._row(data, at, table)
            except _Incomplete:
                has_stray_quote = is_stuck and not at and self._line.match(data) is not None
                if not is_final and not has_stray_quote and size - at < ROW_BYTES_MAX:
                    return
                row, end = self._failed(data, at, "its quotes are not closed, or it is longer than 1 MiB")
            except csv.Error as error:
                row, end = self._failed(data, at, str(error))
            except UnicodeError:
                row, end = self._failed(data, at, f"it is not {self._encoding.upper()} text")
                row = row._replace(is_garbled=True)
            yield row._replace(raw=data[at : min(end, size)])
            at = end

    def _failed(self, data: bytes, at: int, error: str) -> tuple[Row, int]:
        """Reject only the first line, because the following ones may be rows of their own."""
        line = self._line.match(data, at)
        return Row(b"", error=error), len(data) if line is None else line.end()

    def _rest(self, data: bytes) -> tuple[Row, int]:
        """The rest of a line whose start was too long, or was taken as complete."""
        end = self._end_of_line(data, 0)
        is_blank = not data[:end].decode(self._encoding).strip()
        return Row(b"", error="" if is_blank else "it is the rest of an earlier row"), end

    def _row(self, data: bytes, at: int, table: Table | None) -> tuple[Row, int]:
        if table is None:
            end = self._end_of_line(data, at)
            # A writer that keeps its position leaves zeros in a file that was truncated.
            text = data[at:end].decode(self._encoding).lstrip("\0").rstrip("\r\n")
            return Row(b"", text.encode() if text.strip() else None), end
        cells, end = self._record(data, at, table.delimiter, "strict")
        try:
            named = table.row(cells)
        except ValueError as error:
            return Row(b"", error=str(error)), end
        return Row(b"", None if named is None else msgspec.json.encode(named)), end


def _has_duplicates(columns: Sequence[str]) -> bool:
    names = [name for name in columns if name]
    return len(set(names)) < len(names)


def _unpadded(line: str, delimiter: str, *, is_in_quotes: bool) -> str:
    """Remove the spaces after the closing quotes of a line, which `csv` rejects."""
    parts = line.split('"')
    for index in range(1 if is_in_quotes else 2, len(parts), 2):
        if (rest := parts[index].lstrip(" ")).startswith((delimiter, "\r", "\n")):
            parts[index] = rest
    return '"'.join(parts)
