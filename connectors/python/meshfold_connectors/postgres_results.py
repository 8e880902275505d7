"""Decides which rows of a PostgreSQL table the updates of window results replace.

Each row keeps the id of its first version. A provisional row is replaced by the next update of its result.
Only a correction replaces a final row, so the results of two producers that have the same `result_id` are
both kept.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.results import ResultKey

__all__ = ("FLAG_COLUMN", "StoredRow", "changes", "signed")

#: The default applies to the rows that a table had before its first result.
FLAG_COLUMN: Final = "boolean NOT NULL DEFAULT false"


class StoredRow(NamedTuple):
    """A row of a result."""

    time: datetime
    id: str
    device: str | None
    result_id: int
    provisional: bool

    @property
    def event_id(self) -> str:
        """The id without the suffix that the further rows of one event have."""
        return self.id.partition("/")[0]


def signed(result_id: int | None) -> int | None:
    """Return the `bigint` with the same bits."""
    return None if result_id is None else (result_id + 2**63) % 2**64 - 2**63


def changes(
    events: Sequence[Event[Any]], stored: Iterable[StoredRow]
) -> tuple[list[Event[Any]], list[StoredRow]]:
    """Return the events to insert, and the rows that they replace.

    :param events: at most one provisional event for each result
    """
    rows = defaultdict[ResultKey, list[StoredRow]](list)
    for row in stored:
        rows[parse_event_id(row.event_id)[2], row.device, row.result_id % 2**64].append(row)
    inserted: list[Event[Any]] = []
    replaced: list[StoredRow] = []
    for event in events:
        key = parse_event_id(event.id)[2], event.device, event.result_id
        known = [row for row in rows.get(key, ()) if _is_of_same_site(row, event)]
        if not (event.provisional and any(_is_as_recent(row, event) for row in known)):
            inserted.append(event)
            replaced += (row for row in known if row.provisional)
    return inserted, replaced


def _is_of_same_site(row: StoredRow, event: Event[Any]) -> bool:
    """Routes of the same name have one tag at all sites, and the sinks of several may share a table."""
    if event.site is None or (event.device or "").partition("/")[0] == event.site:
        return True
    return parse_event_id(row.event_id)[0] == event.producer


def _is_as_recent(row: StoredRow, event: Event[Any]) -> bool:
    producer, incarnation, _, seq = parse_event_id(row.event_id)
    is_same_run = (producer, incarnation) == (event.producer, event.incarnation)
    return not row.provisional or (is_same_run and seq >= event.seq)
