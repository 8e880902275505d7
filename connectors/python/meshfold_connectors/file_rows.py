"""Splits the bytes of a text file into rows: lines, or the records of CSV (RFC 4180). It opens no file."""

import codecs
import csv
import functools
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from meshfold_core.errors import ConfigError

__all__ = ("ROW_BYTES_MAX", "Row", "RowFormat", "RowParser")

ROW_BYTES_MAX: Final = 1 << 20
_MARKS: Final = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
_DECIMAL_COMMA: Final = re.compile(r"\s*[-+]?(\d+|[1-9]\d{0,2}(\.\d{3})+)(,\d+([eE][-+]?\d+)?)?\s*")


class RowFormat(NamedTuple):
    """The settings of `FileSource` that concern the content of a file."""

    is_csv: bool
    encoding: str
    skip_lines: int
    columns: Sequence[str] | None
    delimiter: str
    decimal_comma: Sequence[str]
    null_values: Sequence[str]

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
        if len(self.delimiter) != 1 or self.delimiter in '"\r\n' or self.skip_lines < 0:
            raise ConfigError(
                "delimiter must be one character, and skip_lines not negative", item="delimiter"
            )
        if not self.is_csv and (self.columns or self.delimiter != "," or self.decimal_comma):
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


class _Header(NamedTuple):
    """What each row needs of the header, which can be far longer than a row."""

    columns: list[str]
    #: the number of cells up to the last column that has a name
    width: int
    has_duplicates: bool


class _Incomplete(Exception):
    """The data ends within a row."""


class RowParser:
    """The parser of one file.

    :param start: the first bytes of the file, which should include its byte order mark and its header
    """

    def __init__(self, form: RowFormat, start: bytes) -> None:
        self._form = form
        mark = next((mark for mark in _MARKS if start.startswith(mark)), b"")
        self._encoding = _MARKS.get(mark, form.encoding)
        end = "\n".encode(self._encoding)
        carriage_return = "\r".encode(self._encoding)
        text = rb"[^\r\n]*+" if len(end) == 1 else rb"(?s:..)*?"
        # If a line feed arrives later than its carriage return, it is an empty line.
        self._line = re.compile(b"%b(?:(?:%b){0,2}%b|%b)" % (text, carriage_return, end, carriage_return))
        self._ends = (end, carriage_return)
        self._columns = form.columns
        #: the end of the last line of a record that has failed, and its error
        self._failure: tuple[int, Exception] | None = None
        #: where the rows begin. None if the header is not complete yet
        self.rows_at: int | None = None
        at = len(mark)
        try:
            for _ in range(form.skip_lines):
                at = self._end_of_line(start, at)
            while form.is_csv and not self._columns:
                cells, at = self._record(start, at, errors="replace")
                self._columns = [cell.strip() for cell in cells]
        except _Incomplete:
            return
        except csv.Error:
            self._columns, at = [], self._end_of_line(start, at)
        # The start of a byte order mark looks like a row.
        self.rows_at = (
            at
            if len(start) >= len(codecs.BOM_UTF8) or start.endswith(self._ends) or start.isascii()
            else None
        )

    def _end_of_line(self, data: bytes, at: int) -> int:
        if (line := self._line.match(data, at)) is None:
            raise _Incomplete
        return line.end()

    def _record(self, data: bytes, at: int, errors: str = "strict") -> tuple[list[str], int]:
        def lines() -> Iterator[str]:
            nonlocal at
            while True:
                begin, at = at, self._end_of_line(data, at)
                yield data[begin:at].decode(self._encoding, errors)
                if self._failure is not None and at < self._failure[0]:
                    # The failed record also had an open quote here, so the same lines would fail again.
                    raise self._failure[1].with_traceback(None)

        try:
            cells = next(csv.reader(lines(), delimiter=self._form.delimiter, strict=True))
        except (_Incomplete, csv.Error, UnicodeError) as error:
            if self._failure is None or at > self._failure[0]:
                self._failure = at, error
            raise
        return cells, at

    @functools.cached_property
    def _header(self) -> _Header:
        columns = list(self._columns or ())
        width = max((index + 1 for index, name in enumerate(columns) if name), default=0)
        return _Header(columns, width, _has_duplicates(columns))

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
        at = 0
        while at < size:
            try:
                is_rest = not at and before and not before.endswith(self._ends)
                row, end = self._rest(data) if is_rest else self._row(data, at)
            except _Incomplete:
                has_stray_quote = is_stuck and not at and self._line.match(data) is not None
                if not is_final and not has_stray_quote and size - at < ROW_BYTES_MAX:
                    return
                row, end = self._failed(data, at, "its quotes are not closed, or it is longer than 1 MiB")
            except (csv.Error, UnicodeError) as error:
                row, end = self._failed(data, at, str(error))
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

    def _row(self, data: bytes, at: int) -> tuple[Row, int]:
        if not self._form.is_csv:
            end = self._end_of_line(data, at)
            # A writer that keeps its position leaves zeros in a file that was truncated.
            text = data[at:end].decode(self._encoding).lstrip("\0").rstrip("\r\n")
            return Row(b"", text.encode() if text.strip() else None), end
        cells, end = self._record(data, at)
        columns, width, has_duplicates = self._header
        if not any(cell.strip() for cell in cells) or [cell.strip() for cell in cells] == columns:
            return Row(b""), end
        if has_duplicates:
            return Row(b"", error="the header has a name twice; set columns and skip_lines"), end
        if any(cells[len(columns) :]) or len(cells) < width:
            return Row(b"", error=f"it has {len(cells)} columns instead of {len(columns)}"), end
        named = {name: cell for name, cell in zip(columns, cells, strict=False) if name}
        nulls = {name: None for name, cell in named.items() if cell.strip() in self._form.null_values}
        named |= {name: _with_point(named[name]) for name in self._form.decimal_comma if name in named}
        return Row(b"", msgspec.json.encode(named | nulls)), end


def _has_duplicates(columns: Sequence[str]) -> bool:
    names = [name for name in columns if name]
    return len(set(names)) < len(names)


def _with_point(cell: str) -> str:
    return cell.replace(".", "").replace(",", ".") if _DECIMAL_COMMA.fullmatch(cell) else cell
