"""`HistoryWait`: keeps the results of an origin open for the history that follows its snapshot.

During a wait, the events of the origin do not advance its watermark. A report does that afterwards.

Invariant: no event advances a watermark past history that is expected or has arrived, unless that is a gap.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from meshfold_core.ports.connectors import Reading
from meshfold_mesh.connectors.source_gaps import SourceGaps
from meshfold_mesh.durable.writing.writer_clock import origin_number
from meshfold_native import Report

__all__ = ("HOLDING_LEVEL", "HistoryWait", "origin_of")

#: The seconds for which history is awaited after a snapshot, and after other history.
WAIT_S: Final = 15.0
#: A peer that keeps reconnecting must not hold its results for ever.
WAIT_S_MAX: Final = 600.0
#: The origins whose times are remembered between their waits.
ORIGINS_MAX: Final = 65_536
#: So many origins fit into one report.
REPORT_ORIGINS_MAX: Final = 4096
#: The format level from which an event can leave the watermark as it is.
HOLDING_LEVEL: Final = 5


def origin_of(reading: Reading) -> str:
    """Return the name of the origin of a reading, in a source that has history."""
    return (reading.key or "") if reading.partition is None else reading.partition


@dataclass(slots=True)
class _Wait:
    began_s: float
    until_s: float
    #: the latest time of its events
    newest_ns: int = -1


class HistoryWait:
    """The waits of one source. Times in seconds are those of `now`."""

    def __init__(self, now: Callable[[], float], gaps: SourceGaps) -> None:
        self._now = now
        self._gaps = gaps
        self._waits: dict[str, _Wait] = {}
        #: the watermark of each origin, and a time that no other origin has passed
        self._passed_ns: dict[str, int] = {}
        self.unknown_ns = 0

    def expect(self, reading: Reading) -> None:
        """Begin a wait with a snapshot, or prolong one with history."""
        now_s = self._now()
        if (wait := self._waits.get(origin_of(reading))) is not None:
            wait.until_s = now_s + WAIT_S
        elif reading.kind == "snapshot":
            self._waits[origin_of(reading)] = _Wait(now_s, now_s + WAIT_S)

    def record(self, reading: Reading, time_ns: int, *, can_hold: bool) -> bool:
        """Record an event. Return whether it must leave the watermark as it is."""
        name = origin_of(reading)
        passed_ns = self._passed_ns.get(name, self.unknown_ns)
        wait = self._waits.get(name)
        if reading.kind == "history" and time_ns < passed_ns:
            self._gaps.add("source", time_ns, time_ns, reading.key)
        if wait is not None and can_hold:
            wait.newest_ns = max(wait.newest_ns, time_ns)
            return True
        if wait is not None and reading.kind == "snapshot" and 0 < passed_ns < time_ns:
            self._gaps.add("source", passed_ns, time_ns, reading.key)
        self._advance(name, time_ns)
        return False

    def _advance(self, name: str, time_ns: int) -> None:
        if name not in self._passed_ns and len(self._passed_ns) >= ORIGINS_MAX:
            self.unknown_ns = max(self.unknown_ns, *self._passed_ns.values())
            self._passed_ns.clear()
        self._passed_ns[name] = max(time_ns, self._passed_ns.get(name, self.unknown_ns))

    def _over(self) -> list[str]:
        now_s = self._now()
        return [
            name
            for name, wait in self._waits.items()
            if now_s >= min(wait.until_s, wait.began_s + WAIT_S_MAX)
        ]

    @property
    def is_due(self) -> bool:
        """Whether a wait is over."""
        return bool(self._over())

    def end(self, source: int) -> Report | None:
        """End the waits that are over, and return the report that has to follow their events.

        If history is still arriving, the time that it may have is a gap.
        """
        reached: list[tuple[str, int]] = []
        for name in self._over()[:REPORT_ORIGINS_MAX]:
            wait = self._waits.pop(name)
            since_ns = self._passed_ns.get(name, self.unknown_ns)
            if wait.until_s > self._now() and since_ns < wait.newest_ns:
                self._gaps.add("source", since_ns or None, wait.newest_ns)
            if wait.newest_ns >= 0:
                reached.append((name, wait.newest_ns))
        if not reached:
            return None
        report = Report()
        self._gaps.move_to(report, source)
        for name, time_ns in reached:
            self._advance(name, time_ns)
            report.reached(origin_number(name), time_ns, source)
        return report
