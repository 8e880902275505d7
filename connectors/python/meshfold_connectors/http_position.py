"""How far an HTTP source has read.

Invariant: the cursor changes only with the last page of a poll, so all pages belong to the same query.
"""

import contextlib
import itertools
from collections.abc import Sequence
from datetime import datetime
from decimal import Decimal

import msgspec

from meshfold_core.ports.connectors import Reading

__all__ = ("HttpPoll", "HttpPosition")


class HttpPoll(msgspec.Struct, array_like=True):
    """A poll that has begun."""

    time_ns: int
    #: a checksum of the settings to which `page` applies
    settings: int
    #: the URL of the next page, or the value of `{page}`. None for the first page
    page: str | None = None
    #: the cursor for the next poll, according to the pages so far
    cursor: str | None = None
    is_newest_first: bool = False
    has_readings: bool = False

    def record_page(self, cursor: str | None, readings: Sequence[Reading]) -> None:
        """Keep the cursor of the newest record."""
        self.has_readings |= bool(readings)
        if cursor is None:
            return
        if self.cursor is None:
            self.cursor = cursor
            # A later page can then name a record that was added during the poll, and is on none of its pages.
            self.is_newest_first = _is_newest_first(cursor, readings)
        elif not self.is_newest_first and not _is_greater(self.cursor, cursor):
            self.cursor = cursor


class HttpPosition(msgspec.Struct, array_like=True):
    """The offset of a source."""

    cursor: str | None
    #: when the last complete poll began
    last_poll_ns: int
    #: the most records that a response has had, which may be the server's limit
    records_max: int = 0
    poll: HttpPoll | None = None


def _is_greater(first: object, second: object) -> bool | None:
    """Compare two numbers, or two times in ISO 8601. Return None for anything else."""
    with contextlib.suppress(ArithmeticError):
        return Decimal(str(first)) > Decimal(str(second))
    with contextlib.suppress(ValueError, TypeError):
        return datetime.fromisoformat(str(first)) > datetime.fromisoformat(str(second))
    return None


def _descends(values: Sequence[object]) -> bool:
    return bool(_is_greater(values[0], values[-1])) and not any(
        _is_greater(second, first) for first, second in itertools.pairwise(values)
    )


def _is_newest_first(cursor: str, readings: Sequence[Reading]) -> bool:
    if not readings:
        return False
    # If ids descend by chance, the next poll repeats some records, which these ids then remove.
    if readings[0].id is not None and (
        _descends([item.id for item in readings]) or _descends([item.time for item in readings])
    ):
        return True
    if _is_greater(cursor, cursor) is not None:
        return False
    quoted = f'"{cursor}"'.encode()
    return quoted in (readings[0].raw or b"") and quoted not in (readings[-1].raw or b"")
