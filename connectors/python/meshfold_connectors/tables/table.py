"""Converts the records below a header to named cells."""

import functools
from collections.abc import Callable, Collection, Iterable
from functools import partial

from meshfold_connectors.tables.cells import DateOrder, date_order, decimal_mark, plain_number, plain_time
from meshfold_connectors.tables.header import Columns, Header

__all__ = ("Table",)


class Table:
    """The rows of one file.

    :param decimal_comma: the columns that are stated to have decimal commas
    :param sample: returns some of its records, which show how a column is spelled
    """

    def __init__(
        self,
        header: Header,
        columns: Columns,
        decimal_comma: Collection[str],
        null_values: Collection[str],
        sample: Callable[[], Iterable[list[str]]],
    ) -> None:
        self._header = header
        self.delimiter = header.delimiter
        self._decimal_comma = decimal_comma
        self._null_values = null_values
        self._sample = functools.cache(lambda: list(sample()))
        names = header.names
        #: the number of cells up to the last column that has a name
        self._width = max((index + 1 for index, name in enumerate(names) if name), default=0)
        self._rewrites: dict[str, Callable[[str], str]] = {}
        for index, name in enumerate(names):
            if name in columns.times:
                self._rewrites[name] = partial(
                    plain_time, orders=functools.cache(partial(self._orders, index))
                )
            elif name in columns.numbers or name in decimal_comma:
                self._rewrites[name] = partial(
                    plain_number, marks=functools.cache(partial(self._marks, index))
                )

    def _cells(self, index: int) -> list[str]:
        return [cells[index] for cells in self._sample() if index < len(cells)]

    def _orders(self, index: int) -> set[DateOrder]:
        return {order for cell in self._cells(index) if (order := date_order(cell))}

    def _marks(self, index: int) -> set[str]:
        if self._header.names[index] in self._decimal_comma:
            return {","}
        cells = self._cells(index)
        marks = {mark for cell in cells if (mark := decimal_mark(cell))}
        # Spreadsheets separate cells by semicolons where the comma is the decimal mark.
        if self._header.delimiter == ";" and any("," in cell and not decimal_mark(cell) for cell in cells):
            marks.add(",")
        return marks

    def row(self, cells: list[str]) -> dict[str, str | None] | None:
        """Return the cells by name, or None for an empty row or a repeated header.

        :raises ValueError: if it does not fit the header, or a cell is ambiguous
        """
        names = self._header.names
        if not any(cells) or cells == self._header.cells:
            return None
        if len(cells) < self._width or any(cells[len(names) :]):
            raise ValueError(f"it has {len(cells)} columns instead of {len(names)}")
        row: dict[str, str | None] = {
            name: None if cell in self._null_values else cell
            for name, cell in zip(names, cells, strict=False)
            if name
        }
        for name, rewrite in self._rewrites.items():
            if cell := row[name]:
                row[name] = rewrite(cell)
        return row
