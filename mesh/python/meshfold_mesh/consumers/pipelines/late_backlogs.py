"""`LateBacklogs`: the events that were late only because the results did not wait for their origin yet.

A backward seek adds them. From then on, every replay keeps those results open until it has read these events,
as it does for an origin that is offline.

This module uses no network and no clock.
"""

from __future__ import annotations

from typing import Final

import msgspec

__all__ = ("LateBacklog", "LateBacklogs")

#: Backlogs that are stored within one such period share a record. The oldest records are evicted.
PERIOD_NS: Final = 86_400 * 10**9
RECORDS_MAX: Final = 128


class LateBacklog(msgspec.Struct, array_like=True, frozen=True):
    """Some late events."""

    #: the earliest event time
    since_ns: int
    #: when the last one was stored
    stored_ns: int
    #: the name of the route of the earliest one
    route: str = ""


def _add(records: dict[int, LateBacklog], new: LateBacklog) -> None:
    period = new.stored_ns // PERIOD_NS
    known = records.get(period, new)
    earliest = new if new.since_ns < known.since_ns else known
    records[period] = LateBacklog(earliest.since_ns, max(new.stored_ns, known.stored_ns), earliest.route)
    if len(records) > RECORDS_MAX:
        del records[min(records)]


class LateBacklogs(msgspec.Struct, array_like=True):
    """The records of a task, by period. They are saved with its checkpoint."""

    #: those that its results lack, and those that a seek has added
    dropped: dict[int, LateBacklog] = {}
    added: dict[int, LateBacklog] = {}

    def record(self, backlog: LateBacklog) -> None:
        """Record that events were dropped."""
        _add(self.dropped, backlog)

    def include(self, other: LateBacklogs) -> None:
        """Take over the records of a task whose keys this one may get."""
        for own, others in ((self.dropped, other.dropped), (self.added, other.added)):
            for backlog in others.values():
                _add(own, backlog)

    def add_since(self, since_ns: int) -> None:
        """Record that the results from this time on are recomputed. The replay finds the rest again."""
        for backlog in self.dropped.values():
            _add(self.added, LateBacklog(max(since_ns, backlog.since_ns), backlog.stored_ns))
        self.dropped = {}

    def watermark_max_ns(self, stored_ns: int) -> int | None:
        """Return the limit for a replay that has read the events stored before this time."""
        return min(
            (own.since_ns - 1 for own in self.added.values() if stored_ns <= own.stored_ns), default=None
        )

    def earliest(self, stored_after_ns: int) -> LateBacklog | None:
        """Return the earliest of the dropped backlogs that were stored after a time."""
        recent = (backlog for backlog in self.dropped.values() if backlog.stored_ns > stored_after_ns)
        return min(recent, key=lambda backlog: backlog.since_ns, default=None)
