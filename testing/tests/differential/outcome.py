"""`Outcome`: what a run has stored, and how that differs from the oracle."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

import meshfold as mf
from meshfold_native import Gap, split_key
from testing.tests.differential import allowances
from testing.tests.differential.allowances import (
    Span,
    affected,
    due_s,
    may_be_early,
    may_be_too_early,
    never_announced,
    unannounced,
)
from testing.tests.differential.oracle import SECOND, Row, Stage, results
from testing.tests.differential.pipelines import TIME_WINDOWS, TIMERS
from testing.tests.differential.plan import Plan, Reading

#: The name of the consumer that starts after the last event, and has all stages without routes between them.
REPLAY: Final = "replay"
#: The same for one that runs from the start, and has no faults.
PROMPT: Final = "prompt"
_PARTIAL: Final = "STATE_PARTIAL"
_EARLY: Final = "STATE_EARLY"
#: The taints that do not say that a value may differ.
_HARMLESS: Final = ("LINEAGE", "TIME", "DELIVERY_COALESCED", "DELIVERY_SAMPLED")
_ROWS_SHOWN: Final = 6


def consumer_name(number: int) -> str:
    return f"live-{number}"


@dataclass
class Outcome:
    plan: Plan
    #: the rows of both inputs, in the order in which they were published
    inputs: tuple[list[Row], list[Row]] = field(default_factory=lambda: ([], []))
    #: by consumer: the events in its output route
    stored: dict[str, list[mf.Event[Any]]] = field(default_factory=dict[str, list[mf.Event[Any]]])
    #: the same for its gaps
    gaps: dict[str, list[Gap]] = field(default_factory=dict[str, list[Gap]])
    #: the consumers that have reported late events
    late: set[str] = field(default_factory=set[str])
    #: when each final result of `PROMPT` has appeared
    appeared: dict[Row, int] = field(default_factory=dict[Row, int])
    #: what else is wrong
    problems: list[str] = field(default_factory=list[str])

    def record(self, reading: Reading, time_ns: int) -> None:
        device = reading.device if self.plan.layout == "fleet" else None
        if reading.side < len(self.inputs):
            self.inputs[reading.side].append(Row(device, reading.key, time_ns, float(reading.value)))

    def record_result(self, event: mf.Event[Any], time_ns: int) -> None:
        if not event.provisional:
            self.appeared.setdefault(_row(event), time_ns)

    def expected(self, name: str) -> Counter[Row]:
        """Return the rows that a consumer must have made final."""
        return self._due(results(self._stages(name), *self.inputs))

    def _stages(self, name: str) -> list[Stage]:
        consumers = self.plan.consumers
        count = len(consumers) if name in (REPLAY, PROMPT) else int(name.rpartition("-")[2]) + 1
        return [stage for consumer in consumers[:count] for stage in consumer.stages]

    def final(self, name: str) -> Counter[Row]:
        return self._due(_row(event) for event in self.stored[name] if not event.provisional)

    def differences(self) -> list[str]:
        return [
            *self.problems,
            *(f"{name}: {text}" for name in self.stored for text in self._differences(name)),
        ]

    def _differences(self, name: str) -> Iterator[str]:
        events = self.stored[name]
        taints = {taint for event in events for taint in event.taints if not taint.startswith(_HARMLESS)}
        taints -= {_PARTIAL, _EARLY, *(["STATE_RECOMPUTED"] if self.plan.rewinds and name != REPLAY else [])}
        for what, rows in self._wrong_rows(name).items():
            if rows:
                first = sorted(rows, key=lambda row: row.time)[:_ROWS_SHOWN]
                texts = ", ".join(map(self._text, first))
                yield f"{len(rows)} of {self.expected(name).total()} {what}: {texts}"
        if taints:
            yield f"tainted {', '.join(sorted(taints))}"

    def _wrong_rows(self, name: str) -> dict[str, list[Row]]:
        plan = self.plan
        stages = self._stages(name)
        events = self.stored[name]
        expected = self.expected(name)
        gaps = affected(plan, stages, allowances.gaps(plan))
        # A replay knows all origins from its start.
        is_reported = name in self.late if name in (PROMPT, REPLAY) else bool(self.late - {PROMPT, REPLAY})
        late = affected(plan, stages, unannounced(plan, stages)) if is_reported and name != REPLAY else []
        late += gaps if is_reported and plan.loss == "step clock" else []
        partial, early = (
            self._due(_row(event) for event in events if taint in event.taints and not event.provisional)
            for taint in (_PARTIAL, _EARLY)
        )
        exempt = late + affected(plan, stages, never_announced(plan))
        last = {(event.producer, event.result_id): event for event in events if event.result_id is not None}
        marked = {row[:3] for row in partial}

        def is_exact(row: Row) -> bool:
            return not self._is_in(exempt, row) and not may_be_too_early(plan, stages, _device(row))

        def is_unexplained(row: Row) -> bool:
            return not (row[:3] in marked or any(_covers(gap, row) for gap in self.gaps.get(name, ())))

        # A provisional result has no final one if all its input has moved to another key.
        is_moving = len(stages) > 2 and stages[-3].kind in TIME_WINDOWS and stages[-2].by == "parity"
        windows = {row[:3] for row in expected if is_exact(row) and is_unexplained(row)}
        wrong = self.final(name) - partial - expected
        is_last = [stage.kind in TIMERS for stage in stages] == [False] * (len(stages) - 1) + [True]
        return {
            "missing": [row for row in expected - self.final(name) if is_exact(row) and is_unexplained(row)],
            "wrong or repeated": [row for row in wrong if is_exact(row)],
            "wrong, and not marked as early": [
                row for row in wrong - early if is_last and not is_exact(row) and not self._is_in(exempt, row)
            ],
            "tainted outside a gap": [row for row in partial if not self._is_in(gaps + late, row)],
            "early": [row for row in early if not may_be_early(plan, stages, _device(row))],
            "still provisional": [
                row
                for row in self._due(_row(event) for event in last.values() if event.provisional)
                if row[:3] in windows or not is_moving
            ],
            "overdue": [row for row, (at_s, due) in self.timed().items() if at_s > due]
            if name == PROMPT
            else [],
        }

    def timed(self) -> dict[Row, tuple[float, float]]:
        """Return when each result of `PROMPT` has appeared and was due, if it has such a time."""
        due = {row: due_s(self.plan, _device(row), self._seconds(row.time)) for row in self.appeared}
        return {row: (self._seconds(self.appeared[row]), at_s) for row, at_s in due.items() if at_s < inf}

    def _seconds(self, time_ns: int) -> float:
        return (time_ns - self.plan.start_ns) / SECOND

    def _is_in(self, spans: Iterable[Span], row: Row) -> bool:
        return any(span.has(_device(row), self._seconds(row.time)) for span in spans)

    def _due(self, rows: Iterable[Row]) -> Counter[Row]:
        return Counter(row for row in rows if row.time < self.plan.time_ns(self.plan.horizon_s))

    def _text(self, row: Row) -> str:
        key = "/".join(filter(None, (row.device, row.key)))
        return f"{key}@{(row.time - self.plan.start_ns) / SECOND:.3f}={row.value:g}"


def _device(row: Row) -> str | None:
    return row.device or (row.key[: len("truck-1")] if row.key and row.key.startswith("truck") else None)


def _covers(gap: Gap, row: Row) -> bool:
    device, key = split_key(gap.key)
    has_key = {"key": (device, key) == row[:2], "device": device == row.device}.get(gap.scope, True)
    return has_key and (gap.since_ns or 0) <= row.time <= (gap.until_ns or inf)


def _row(event: mf.Event[Any]) -> Row:
    return Row(event.device, event.key, event.time, event.value)
