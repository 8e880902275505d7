"""`Outcome`: what a run has stored."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import meshfold as mf
from testing.tests.differential.oracle import Row
from testing.tests.differential.plan import Plan, Reading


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
    #: by consumer: the events in its output route
    stored: dict[str, list[mf.Event[Any]]] = field(default_factory=dict[str, list[mf.Event[Any]]])
    #: the same for its gaps
    gaps: dict[str, list[ReportedGap]] = field(default_factory=dict[str, list[ReportedGap]])
    #: the consumers that have reported late events
    late: set[str] = field(default_factory=set[str])
    #: the consumers that the test has rewound
    rewound: set[str] = field(default_factory=set[str])
    #: when each final result of `PROMPT` has appeared
    appeared: dict[Row, int] = field(default_factory=dict[Row, int])
    #: what else is wrong
    problems: list[str] = field(default_factory=list[str])

    def record(self, reading: Reading, time_ns: int) -> None:
        device = reading.device if self.plan.layout == "fleet" else None
        self.recorded.append((reading, Row(device, reading.key, time_ns, float(reading.value))))

    def record_result(self, event: mf.Event[Any], time_ns: int) -> None:
        if not event.provisional:
            self.appeared.setdefault(row_of(event), time_ns)
