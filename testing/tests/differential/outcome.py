"""`Outcome`: what a run has stored."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import meshfold as mf
from testing.tests.differential.oracle import Row
from testing.tests.differential.plan import Correction, Plan, Reading


class ReportedGap(NamedTuple):
    """A gap in an output. None stands for any device or key, and for no bound."""

    cause: str
    device: str | None
    key: str | None
    since_ns: int | None
    until_ns: int | None


def row_of(event: mf.Event[Any]) -> Row:
    return Row(event.device, event.key, event.time, event.value)


@dataclass
class Outcome:
    plan: Plan
    #: the readings in the order in which they were published, each with its row
    recorded: list[tuple[Reading, Row]] = field(default_factory=list[tuple[Reading, Row]])
    #: by consumer: the events in its output route, with all their versions
    stored: dict[str, list[mf.Event[Any]]] = field(default_factory=dict[str, list[mf.Event[Any]]])
    #: the same for its gaps
    gaps: dict[str, list[ReportedGap]] = field(default_factory=dict[str, list[ReportedGap]])
    #: the consumers that have reported late events
    late: set[str] = field(default_factory=set[str])
    #: when each final result of `PROMPT` has appeared
    appeared: dict[Row, int] = field(default_factory=dict[Row, int])
    #: the final results of `CLOSED` when its period was closed
    when_closed: list[mf.Event[Any]] = field(default_factory=list[mf.Event[Any]])
    #: the differences that it lists in the end, each as the stored and the recomputed row
    listed: list[tuple[Row | None, Row | None]] = field(default_factory=list[tuple[Row | None, Row | None]])
    #: when the earlier version of an edited consumer has stopped
    deployed_ns: int = 0
    #: what else is wrong
    problems: list[str] = field(default_factory=list[str])
    _places: dict[int, int] = field(default_factory=dict[int, int])

    def record(self, reading: Reading, time_ns: int) -> None:
        device = reading.device if self.plan.layout == "fleet" else None
        self._places.setdefault(id(reading), len(self._places))
        self.recorded.append((reading, Row(device, reading.key, time_ns, float(reading.value))))

    def correct(self, correction: Correction, time_ns: int) -> None:
        """A replacement has the place of its first version in the order of publication."""
        reading = correction.reading
        self.recorded = [pair for pair in self.recorded if pair[0] is not reading]
        if correction.value is not None:
            self.record(reading, time_ns)
            self.recorded[-1] = reading, self.recorded[-1][1]._replace(value=float(correction.value))
            self.recorded.sort(key=lambda pair: self._places[id(pair[0])])

    def content(self, name: str) -> list[mf.Event[Any]]:
        """Return the newest version of each final result of a consumer, unless that is a withdrawal."""
        events = self.stored[name]
        corrections = sorted((event for event in events if event.replaces), key=lambda event: event.version)
        newest = {event.replaces: event for event in corrections}
        current = [*(e for e in events if not e.replaces and e.id not in newest), *newest.values()]
        return [event for event in current if not (event.provisional or event.withdrawn)]

    def record_result(self, event: mf.Event[Any], time_ns: int) -> None:
        if not event.provisional:
            self.appeared.setdefault(row_of(event), time_ns)
