"""A table that fits the terminal, for live views."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from rich.console import Console, ConsoleOptions, RenderResult
from rich.text import Text

__all__ = ("Column", "Screen", "problem_notes", "reasons")

GAP: Final = 2
#: The head of the table, its rule, the line after it, and three lines for messages above the view.
FRAME_LINES: Final = 6
#: Problems that a live view shows, and the characters of each.
PROBLEMS_MAX: Final = 3
PROBLEM_CHARS_MAX: Final = 150


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a `Screen`.

    :param rank: on a narrow terminal the columns with the highest rank are hidden first
    :param least: the width to which its text may be truncated; None never truncates, which suits numbers
    """

    title: str
    rank: int
    least: int | None = None
    justify: Literal["left", "right"] = "right"
    style: str = ""


@dataclass(frozen=True, slots=True)
class Screen:
    """A table with status lines below it. If the terminal is too short, rows are dropped instead of those
    lines.
    """

    columns: Sequence[Column]
    rows: Sequence[Sequence[str]]
    notes: Sequence[Text]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        notes = [line for note in self.notes for line in _safe(note).wrap(console, options.max_width)]
        room = max(1, console.height - FRAME_LINES - len(notes))
        rows = [[_safe(Text(cell)) for cell in row] for row in self.rows[:room]]
        widths = self._widths(rows, options.max_width + GAP)
        head = self._line([Text(column.title, style="bold") for column in self.columns], widths)
        yield head
        yield Text(("-" if options.ascii_only else "─") * head.cell_len, style="dim")
        yield from (self._line(row, widths) for row in rows)
        yield Text(f"and {len(self.rows) - room} more rows" if len(self.rows) > room else "", style="dim")
        yield from notes

    def _line(self, cells: Sequence[Text], widths: Mapping[int, int]) -> Text:
        for place, width in widths.items():
            cells[place].truncate(width, overflow="ellipsis")
            cells[place].align(self.columns[place].justify, width)
            cells[place].stylize(self.columns[place].style)
        return Text(" " * GAP).join(cells[place] for place in widths)

    def _widths(self, rows: Sequence[Sequence[Text]], room: int) -> dict[int, int]:
        """Return the width of each column that fits, by its place. Columns without text are left out."""
        full: dict[int, int] = {}
        widths: dict[int, int] = {}
        for place, column in sorted(enumerate(self.columns), key=lambda pair: pair[1].rank):
            longest = max((row[place].cell_len for row in rows), default=1)
            full[place] = max(longest, len(column.title))
            least = min(full[place], column.least or full[place])
            if longest and least + GAP <= room:
                widths[place] = least
                room -= least + GAP
        for place, width in widths.items():
            widths[place] = min(full[place], width + room)
            room -= widths[place] - width
        return dict(sorted(widths.items()))


def problem_notes(errors: Sequence[str], warnings: Sequence[str]) -> list[Text]:
    """Return the notes of a live view for the first problems, and one that counts the others."""
    notes = [Text(f"problem: {line}", style="red") for line in errors]
    notes += [Text(f"warning: {line}", style="yellow") for line in warnings]
    for note in notes:
        note.truncate(PROBLEM_CHARS_MAX, overflow="ellipsis")
    if len(notes) > PROBLEMS_MAX:
        notes[PROBLEMS_MAX:] = [
            Text(f"and {len(notes) - PROBLEMS_MAX} more: see `meshfold status`", style="yellow")
        ]
    return notes


def reasons(dropped: Mapping[str, int]) -> str:
    """Return drop reasons with their counts, the most frequent first."""
    return ", ".join(f"{name} {count}" for name, count in sorted(dropped.items(), key=lambda pair: -pair[1]))


def _safe(text: Text) -> Text:
    """Replace control characters. Text of other nodes could contain terminal commands."""
    return Text(
        "".join(character if character.isprintable() else "?" for character in text.plain), style=text.style
    )
