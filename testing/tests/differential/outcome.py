"""`Outcome`: what a run has stored, and how that differs from the oracle."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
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
    follows_store,
    may_be_early,
    may_be_too_early,
    never_announced,
    refilled,
    unannounced,
    unannounced_failures,
    unpaced,
)
from testing.tests.differential.oracle import SECOND, Row, Stage, results
from testing.tests.differential.pipelines import TIME_WINDOWS, TIMERS
from testing.tests.differential.plan import COPY, Plan, Reading

#: The name of the consumer that starts after the last event, and has all stages without routes between them.
REPLAY: Final = "replay"
#: The same for one that runs from the start, and has no faults.
PROMPT: Final = "prompt"
#: The lookup of the readings in the table of prices, at their own site and at that of the copy.
BILLS: Final = "bills-home"
BILLS_COPY: Final = "bills-far"
_RECOMPUTED: Final = "STATE_RECOMPUTED"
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
    #: by consumer: when it has last stored the end of a gap, in ns
    filled: dict[str, int] = field(default_factory=dict[str, int])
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
        count = len(consumers) if name in (REPLAY, PROMPT, COPY) else int(name.rpartition("-")[2]) + 1
        return [stage for consumer in consumers[:count] for stage in consumer.stages]

    def final(self, name: str) -> Counter[Row]:
        return self._due(_row(event) for event in self.stored[name] if not event.provisional)

    def differences(self) -> list[str]:
        names = [name for name in self.stored if name not in (BILLS, BILLS_COPY)]
        if self.plan.edit:
            # It is never rewound.
            names.remove(PROMPT)
        return [
            *self.problems,
            *(f"{name}: {text}" for name in names for text in self._differences(name)),
            *(f"{COPY}: {text}" for text in (self._differences_of_copy() if self.plan.link else ())),
            *(f"{BILLS_COPY}: {text}" for text in (self._differences_of_bills() if self.plan.link else ())),
        ]

    def _differences_of_copy(self) -> Iterator[str]:
        """The link loses no event and stays within `offline_max`, so it justifies no taint."""
        plan = self.plan
        last = len(plan.consumers) - 1
        # Whether an unknown origin is late depends on the order of the store. There is no such order between
        # two sites, a refill changes it, and a rewind adds what has arrived by then.
        has_one_order = not (plan.rewinds or plan.driver == "link" or any(refilled(plan)))
        late = [] if has_one_order else affected(plan, plan.stages, unannounced(plan, plan.stages))
        # A link that lags drops the reports that a later one replaces, and with them some early results.
        has_timer = any(stage.kind in TIMERS for stage in plan.consumers[last].stages)

        def may_differ(row: Row) -> bool:
            return self._is_in(late, row) or (has_timer and may_be_early(plan, plan.stages, _device(row)))

        texts = list(self._differences_from_home(COPY, consumer_name(last), may_differ))
        yield from texts
        if texts and COPY not in self.rewound and plan.rewinds:
            yield "has not reported that it needs a rewind"

    def _differences_of_bills(self) -> Iterator[str]:
        """Only the store knows the order between routes, so the oracle gives no prices."""
        spans = list(refilled(self.plan))
        yield from self._differences_from_home(BILLS_COPY, BILLS, lambda row: self._is_in(spans, row))
        billed = Counter(row[:3] for row in self.final(BILLS_COPY).elements())
        if not self.plan.loss and billed != Counter(row[:3] for row in self._due(self.inputs[0]).elements()):
            yield "does not have one result for each reading"

    def _differences_from_home(
        self, copy: str, home: str, may_differ: Callable[[Row], bool]
    ) -> Iterator[str]:
        """Compare the final rows, then their taints, and then the ids of their inputs."""
        aspects: dict[str, Callable[[mf.Event[Any]], frozenset[str]]] = {
            "rows": lambda _: frozenset(),
            "taints": lambda event: frozenset(event.taints) - {_RECOMPUTED},
            "parents": lambda event: frozenset(event.parents),
        }
        for aspect, details_of in aspects.items():
            here, there = (
                Counter(
                    (row, details_of(event))
                    for event in self.stored[name]
                    if not event.provisional and self._due([row := _row(event)]) and not may_differ(row)
                )
                for name in (copy, home)
            )
            for where, extra in (("here", here - there), (f"in {home}", there - here)):
                first = sorted(extra, key=lambda pair: pair[0].time)[:_ROWS_SHOWN]
                texts = (" ".join([self._text(row), *sorted(details)[:2]]) for row, details in first)
                if first:
                    yield f"{extra.total()} of {there.total()} {aspect} only {where}: {', '.join(texts)}"
            if here != there:
                return

    def _differences(self, name: str) -> Iterator[str]:
        events = self.stored[name]
        taints = {taint for event in events for taint in event.taints if not taint.startswith(_HARMLESS)}
        # No site starts a rewind at another.
        is_rewound = name in self.rewound if name == COPY else bool(self.plan.rewinds) and name != REPLAY
        taints -= {_PARTIAL, _EARLY, *[_RECOMPUTED] * is_rewound}
        has_lookup = any(stage.kind == "lookup" for stage in self._stages(name))
        if (name.startswith("live") or has_lookup) and any(allowances.refilled(self.plan)):
            # Each node that has run a task refills its own part of the outputs. A lookup depends on the order
            # between its routes, which a refill does not keep.
            taints.discard("ORDER_POSSIBLY_OUT_OF_ORDER")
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
        chain = [consumer_name(number) for number in range(len(plan.consumers))]
        gaps = affected(plan, stages, self._gaps(chain[: chain.index(name)] if name in chain else []))
        reporters = {PROMPT: [PROMPT], REPLAY: [REPLAY], COPY: [*chain[:-1], COPY]}.get(name, chain)
        is_reported = not self.late.isdisjoint(reporters)
        has_dead_letter = any(gap.cause == "dead_letter" for gap in self.gaps.get(name, ()))
        late: list[Span] = []
        is_replayed = name == REPLAY or plan.edit is not None
        if (is_reported or has_dead_letter) and (not is_replayed or follows_store(stages)):
            readings = unannounced if is_reported else unannounced_failures
            late = affected(plan, stages, readings(plan, stages))
        if is_reported and name == REPLAY and follows_store(stages):
            late += affected(plan, stages, refilled(plan))
        late += gaps if is_reported and plan.loss == "step clock" else []
        # After its clock is set back, the other keys of a device are ahead, so `debounce` waits for nothing.
        has_debounce = any(stage.kind in ("debounce", "alarm") for stage in stages)
        set_back = gaps if plan.loss == "step clock" and has_debounce else []
        partial, early = (
            self._due(_row(event) for event in events if taint in event.taints and not event.provisional)
            for taint in (_PARTIAL, _EARLY)
        )
        exempt = late + affected(plan, stages, (*never_announced(plan), *unpaced(plan, stages)))
        last = {(event.producer, event.result_id): event for event in events if event.result_id is not None}
        marked = {row[:3] for row in partial}

        def is_exact(row: Row) -> bool:
            return not self._is_in(exempt, row) and not may_be_too_early(plan, stages, _device(row))

        def is_unexplained(row: Row) -> bool:
            return bool(plan.edit) or not (
                row[:3] in marked or any(_covers(gap, row) for gap in self.gaps.get(name, ()))
            )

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
            "early": [
                row
                for row in early
                if not (may_be_early(plan, stages, _device(row)) or self._is_in(set_back, row))
            ],
            "still provisional": [
                row
                for row in self._due(_row(event) for event in last.values() if event.provisional)
                if row[:3] in windows or not is_moving
            ],
            "overdue": [row for row, (at_s, due) in self.timed().items() if at_s > due]
            if name == PROMPT
            else [],
        }

    def _gaps(self, upstream: list[str]) -> Iterator[Span]:
        """Behind a route, the gap of a long outage lasts until a checkpoint has stored its end."""
        ends_s = [self._seconds(self.filled[name]) for name in upstream if name in self.filled]
        for gap in allowances.gaps(self.plan):
            yield gap._replace(until_s=max([gap.until_s, *ends_s])) if self.plan.loss == "overstay" else gap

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
