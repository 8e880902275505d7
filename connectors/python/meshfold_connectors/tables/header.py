"""Finds the header of a table and its separator, and checks it against the columns that are read."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from meshfold_connectors.tables.cells import plain_number

__all__ = ("Columns", "Header", "Record", "find_header", "stated_header")

DELIMITERS: Final = ",;\t"
#: The header is among this many records at the start of a file.
RECORDS_MAX: Final = 50
_SHOWN_CHARS_MAX: Final = 200


class Columns(NamedTuple):
    """The columns that a reader uses. Their names match those of a header in any letter case."""

    names: Sequence[str] = ()
    #: No row can be read without these.
    required: frozenset[str] = frozenset()
    numbers: frozenset[str] = frozenset()
    times: frozenset[str] = frozenset()


class Record(NamedTuple):
    """The cells of a record without surrounding spaces, and the offset of its end."""

    cells: list[str]
    end: int


class Header:
    """A record that is taken as the header."""

    def __init__(self, record: Record, delimiter: str, columns: Columns) -> None:
        self.cells, self.end = record
        self.delimiter = delimiter
        self._columns = columns
        written = set(self.cells)
        unmatched = {name.casefold(): name for name in columns.names if name not in written}
        counts = Counter(cell.casefold() for cell in self.cells)
        #: the name of each column, as the reader spells it. A column without a name is not read
        self.names = [
            unmatched.get(cell.casefold(), cell)
            if counts[cell.casefold()] == 1 and cell not in columns.names
            else cell
            for cell in self.cells
        ]
        named = set(self.names) - {""}
        self.missing = [name for name in columns.names if name not in named]
        self._found = len(columns.names) - len(self.missing)
        self.filled = sum(map(bool, self.cells))
        self._has_duplicates = len(named) < self.filled
        #: whether a line above it looks like one of its rows
        self.follows_row = False

    @property
    def rank(self) -> tuple[bool, int, int]:
        """Whether it has the required columns, how many of the reader's it has, and how many in all."""
        return self._columns.required.isdisjoint(self.missing), self._found, self.filled

    def is_likely(self) -> bool:
        """Return whether no later record needs to be considered."""
        if not self._columns.names:
            return self.filled > 1
        return self.rank[0] and self._found > len(self.missing)

    @property
    def is_usable(self) -> bool:
        """Whether its rows can be read. Otherwise `problem` says why not."""
        has_columns = self.rank[0] and (self._found > 0 or not self._columns.names)
        return has_columns and not (self._has_duplicates or self.follows_row or self.is_garbled)

    @property
    def is_garbled(self) -> bool:
        """Whether a name that could not be decoded may be one that is read."""
        return any("\ufffd" in cell for cell in self.cells) and bool(self.missing or not self._columns.names)

    @property
    def problem(self) -> str:
        """What is wrong with it, or an empty string."""
        shown = repr(self.delimiter.join(self.cells)[:_SHOWN_CHARS_MAX])
        if self.is_garbled:
            return f"its header {shown} has another encoding"
        if self._has_duplicates:
            return f"its header {shown} has a name twice"
        if self.follows_row:
            return f"a line above its header {shown} looks like a row"
        if self.missing:
            return f"its header {shown} lacks {', '.join(map(repr, self.missing)):.{_SHOWN_CHARS_MAX}}"
        return ""


def find_header(
    records_of: Callable[[str], Iterator[Record]], delimiter: str | None, columns: Columns, *, has_title: bool
) -> Header | None:
    """Return the first record that has most of the columns. None if there is no complete record yet.

    :param records_of: splits the start of the file with a separator
    :param delimiter: the separator, if it is stated
    :param has_title: whether other lines may precede the header
    """
    candidates: list[tuple[Header, list[Record]]] = []
    for own in delimiter or DELIMITERS:
        records = (record for record in records_of(own) if any(record.cells))
        if candidate := _first_likely(
            itertools.islice(records, RECORDS_MAX if has_title else 1), own, columns
        ):
            candidates.append(candidate)
            if columns.names and not candidate[0].missing and len(candidate[0].cells) > 1:
                break
    if not candidates:
        return None
    header, above = max(candidates, key=lambda candidate: _preference(candidate[0]))
    header.follows_row = any(_is_like_row(record, header) for record in above)
    return header


def stated_header(
    names: Sequence[str],
    at: int,
    records_of: Callable[[str], Iterator[Record]],
    delimiter: str | None,
    columns: Columns,
) -> Header:
    """Return the header of a file that has none, and whose rows begin at an offset."""

    def fits(own: str) -> bool:
        return any(
            len(record.cells) >= len(names) for record in itertools.islice(records_of(own), RECORDS_MAX)
        )

    return Header(Record(list(names), at), delimiter or next(filter(fits, DELIMITERS), ","), columns)


def _preference(header: Header) -> tuple[bool, int, int, int]:
    """Of the separators that give the same columns, that of the earliest header wins."""
    has_required, matches, filled = header.rank
    return has_required, matches, -header.end if header.is_likely() else -(2**63), filled


def _first_likely(
    records: Iterable[Record], delimiter: str, columns: Columns
) -> tuple[Header, list[Record]] | None:
    """Return the best header for one separator, and the records above it."""
    seen: list[Record] = []
    headers: list[Header] = []
    for record in records:
        header = Header(record, delimiter, columns)
        if header.is_likely():
            if columns.names or not seen or not any(map(_is_number, record.cells)):
                return header, seen
            break
        seen.append(record)
        headers.append(header)
    if not headers:
        return None
    # The header that is shown for a file without any of the columns should not be its title.
    index = max(range(len(headers)), key=lambda at: headers[at].rank) if columns.names else 0
    return headers[index], seen[:index]


def _is_number(cell: str) -> bool:
    return plain_number(cell, lambda: ".").lstrip("+-").replace(".", "", 1).isdigit()


def _is_like_row(record: Record, header: Header) -> bool:
    filled = [cell for cell in record.cells if cell]
    return len(filled) == header.filled and any(map(_is_number, filled))
