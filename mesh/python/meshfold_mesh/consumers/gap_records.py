"""`GapRecords`: what the results of a task lack, until that is repaired or accepted, or they have expired.

The records only inform the operator. The engine has its own gaps, by which it taints results. This module
uses no network and no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.protocol.gaps import ROUTES_NAMED_MAX, TaskGaps
from meshfold_native import Gap

__all__ = ("GapRecords",)

#: Beyond so many records, the older half is merged by cause.
RECORDS_MAX: Final = 256
#: What precedes a start is no fault, and a tainted result has another gap as its cause.
_UNREPORTED: Final = ("before_start", "tainted")
#: Results have become final during such a gap, so they still lack the events that have filled it.
_GIVEN_UP: Final = ("offline", "behind")
#: Such a gap cannot occur twice, but a pipeline upstream states it again when a rewind replays it.
_RESTATED: Final = ("retired", "repeat", "clock_step")
_KEPT: Final = "kept"


class _Record(msgspec.Struct, array_like=True):
    cause: str
    route: str
    #: event times; 0 and `END_OF_TIME_NS` if they are not known
    since_ns: int
    until_ns: int
    #: when it was last seen, by the wall clock
    seen_ns: int
    is_accepted: bool = False

    @property
    def is_needed(self) -> bool:
        """Whether it is reported, or its producer may repeat it, as it does with a gap without an end."""
        return not self.is_accepted or self.until_ns == END_OF_TIME_NS or self.cause in _RESTATED


class GapRecords(msgspec.Struct, array_like=True):
    """The records of one task. They are saved with its checkpoint."""

    records: dict[bytes, _Record] = {}
    #: how many missed events are no longer reported
    accepted_missed: int = 0

    def add(self, name: bytes, route: str, gap: Gap, now_ns: int) -> None:
        """Add, change or remove a gap.

        :param name: identifies its route and its producer
        """
        if gap.cause in _UNREPORTED:
            return
        name += gap.id.to_bytes(8)
        known = self.records.pop(name, None)
        if gap.is_filled and (gap.cause not in _GIVEN_UP or known is None):
            return
        until_ns = END_OF_TIME_NS if gap.until_ns is None else gap.until_ns
        record = _Record(gap.cause, route, max(0, gap.since_ns or 0), max(0, until_ns), now_ns)
        if known is not None:
            record.since_ns = min(record.since_ns, known.since_ns)
            record.is_accepted = known.is_accepted and until_ns <= known.until_ns
        if record.is_needed:
            self.records[name] = record
        self._merge()

    def include(self, others: Iterable[GapRecords]) -> None:
        """Take over the records of the tasks whose keys this one may get."""
        for other in others:
            self.records |= other.records
            self.accepted_missed = max(self.accepted_missed, other.accepted_missed)
            self._merge()

    def _merge(self) -> None:
        while len(self.records) > RECORDS_MAX:
            older = [self.records.pop(name) for name in list(self.records)[: RECORDS_MAX // 2]]
            for record in (record for record in older if not record.is_accepted):
                merged = self.records.setdefault(record.cause.encode(), record)
                merged.route = merged.route if merged.route == record.route else ""
                merged.since_ns = min(merged.since_ns, record.since_ns)
                merged.until_ns = max(merged.until_ns, record.until_ns)
                merged.seen_ns = max(merged.seen_ns, record.seen_ns)

    def recompute(self, since_ns: int) -> None:
        """Record that the results from an event time on are computed again. The replay finds what remains."""
        self.records = {name: record for name, record in self.records.items() if record.since_ns < since_ns}
        for record in self.records.values():
            record.until_ns = min(record.until_ns, since_ns - 1)

    def keep_late(self, since_ns: int, expired_ns: int) -> list[tuple[int, int]]:
        """Return the times of the late events from a time on. No rewind corrects those that have expired."""
        late = [own for own in self.records.values() if own.cause == "late" and own.until_ns >= since_ns]
        for record in late:
            record.cause = _KEPT if record.seen_ns <= expired_ns else record.cause
        return [(record.since_ns, record.until_ns) for record in late]

    def remove_late(self, since_ns: int, until_ns: int) -> None:
        """Stop reporting the late events from one time to before another."""
        for name, own in list(self.records.items()):
            if own.cause == "late" and since_ns <= own.since_ns and own.until_ns < until_ns:
                del self.records[name]

    def add_kept(self, route: str, since_ns: int, until_ns: int, now_ns: int) -> None:
        """Record a window on an output that a rewind could not correct."""
        new = _Record(_KEPT, route, max(0, since_ns), max(0, until_ns), now_ns)
        name = f"{_KEPT} {route}".encode()
        known = self.records.get(name, new)
        new.since_ns, new.until_ns = min(new.since_ns, known.since_ns), max(new.until_ns, known.until_ns)
        self.records[name] = new

    def accept(self, is_selected: Callable[[str], bool]) -> bool:
        """Stop reporting the gaps on some routes. Return whether there were any."""
        selected = [
            name for name, own in self.records.items() if not own.is_accepted and is_selected(own.route)
        ]
        for name in selected:
            self.records[name].is_accepted = True
            if not self.records[name].is_needed:
                del self.records[name]
        return bool(selected)

    def missed(self, counters: Mapping[str, int]) -> int:
        """Return the missed events that are neither recovered nor accepted."""
        return max(0, counters.get("missed", 0) - counters.get("recovered", 0) - self.accepted_missed)

    def summary(self, expired_ns: int, *, has_missed: bool, lookahead_ns: int = 0) -> TaskGaps | None:
        """Return what is to be reported, if anything.

        :param expired_ns: the results from before this time have expired
        :param lookahead_ns: by how much a result can be earlier than an event that it depends on
        """
        shown = [
            own
            for own in self.records.values()
            if not own.is_accepted and max(own.seen_ns, own.until_ns) > expired_ns
        ]
        if not shown:
            return TaskGaps(["lost"]) if has_missed else None
        since_ns = min(own.since_ns for own in shown)
        until_ns = max(own.until_ns for own in shown)
        return TaskGaps(
            sorted({own.cause for own in shown} | ({"lost"} if has_missed else set())),
            sorted({own.route for own in shown} - {""})[: ROUTES_NAMED_MAX + 1],
            since_ns,
            None if until_ns == END_OF_TIME_NS else until_ns,
            max(0, since_ns - lookahead_ns),
        )
