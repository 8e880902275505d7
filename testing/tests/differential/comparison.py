"""`Comparison`: how an outcome differs from the oracle, and from the gaps that its plan justifies."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Any, Final

import meshfold as mf
from testing.tests.differential.allowances import LIMITS, Allowance, Flaw
from testing.tests.differential.deadlines import due_s
from testing.tests.differential.losses import (
    CAUSES,
    Span,
    most_lost,
    planned_gaps,
    possible_losses,
    with_empty_windows,
)
from testing.tests.differential.oracle import SECOND, Row, results
from testing.tests.differential.outcome import Outcome, ReportedGap, row_of
from testing.tests.differential.outputs import (
    BILLS,
    BILLS_COPY,
    PROMPT,
    Output,
    consumer_name,
    of_two_versions,
)
from testing.tests.differential.plan import CLOSED, COPY, Reading

NOTHING_COMPARED: Final = "no row was compared"
_RECOMPUTED: Final = "STATE_RECOMPUTED"
_PARTIAL: Final = "STATE_PARTIAL"
_EARLY: Final = "STATE_EARLY"
_OUT_OF_ORDER: Final = "ORDER_POSSIBLY_OUT_OF_ORDER"
#: The taints that do not say that a value may differ.
_HARMLESS: Final = ("LINEAGE", "TIME", "DELIVERY_COALESCED", "DELIVERY_SAMPLED")
#: The causes of gaps that follow from late input, or also from other gaps.
_LATE: Final = ("late", "late_version")
_DERIVED: Final = (*_LATE, "tainted")
_SHOWN: Final = 6


class Comparison:
    def __init__(self, outcome: Outcome, allowances: Sequence[Allowance] = LIMITS) -> None:
        self._outcome = outcome
        self._plan = outcome.plan
        self._allowances = allowances

    def differences(self) -> list[str]:
        plan = self._plan
        # The rewind after an edit leaves out `PROMPT`. `VersionComparison` has the outputs of two versions.
        skipped = (BILLS, BILLS_COPY, CLOSED, *[PROMPT] * bool(plan.edit), *of_two_versions(plan))
        outputs = [Output(plan, name) for name in self._outcome.stored if name not in skipped]
        # One loss has to explain all outputs.
        of_rows: list[list[str]] = []
        for lost in possible_losses(plan):
            of_rows.append([f"{own.name}: {text}" for own in outputs for text in self._of_rows(own, lost)])
            if not of_rows[-1]:
                break
        return [
            *self._outcome.problems,
            *min(of_rows, key=len),
            *(f"{own.name}: {text}" for own in outputs for text in self._of_marks(own)),
            *(f"{COPY}: {text}" for text in (self._of_copy() if plan.link else ())),
            *(f"{BILLS_COPY}: {text}" for text in (self._of_bills() if plan.link else ())),
            *(f"{CLOSED}: {text}" for text in (self._of_closed() if CLOSED in self._outcome.stored else ())),
            *[NOTHING_COMPARED] * (not (of_two_versions(plan) or any(map(self.compared, outputs)))),
        ]

    def compared(self, output: Output) -> list[Row]:
        """Return the rows that an output must have, whatever it reports."""
        expected = self._expected(output, most_lost(self._plan))
        return self._outside(self._allowed(output, Flaw.MISSING), expected)

    def timed(self) -> dict[Row, tuple[float, float]]:
        """Return when each result of `PROMPT` has appeared and was due, if it has such a time."""
        appeared = self._outcome.appeared
        due = {row: due_s(self._plan, _device(row), self._seconds(row.time)) for row in appeared}
        return {row: (self._seconds(appeared[row]), at_s) for row, at_s in due.items() if at_s < inf}

    def _expected(self, output: Output, lost: Sequence[Reading] | None = None) -> Counter[Row]:
        """Return the results of all readings, or of those that are not lost and have a row in their table."""
        sides: list[list[Row]] = [[], [], []]
        for reading, row in self._outcome.recorded:
            # Two readings of a plan can be equal.
            if reading.side < len(sides) and not any(reading is other for other in lost or ()):
                sides[reading.side].append(row)
        rows, right, table = sides
        if lost is not None and output.has("lookup"):
            keys = {row[:2] for row in table}
            rows = [row for row in rows if row[:2] in keys]
        return self._due(results(output.stages, rows, right, table))

    def _final(self, name: str, taint: str | None = None) -> Counter[Row]:
        final = self._outcome.content(name)
        return self._due(row_of(event) for event in final if taint is None or taint in event.taints)

    def _allowed(self, output: Output, flaw: Flaw) -> list[Span]:
        allowances = (own for own in self._allowances if flaw in own.flaws)
        return [span for allowance in allowances for span in allowance.spans(output)]

    def _of_rows(self, output: Output, lost: Sequence[Reading]) -> Iterator[str]:
        """Compare the values. A tainted row must be the result of the readings that are left."""
        name = output.name
        complete = self._expected(output)
        left = self._expected(output, lost)
        final = self._final(name)
        partial = self._final(name, _PARTIAL)
        marked = {row[:3] for row in partial}
        # Unbounded state carries the effect of late input on, also through a filter.
        gaps = [
            gap._replace(until_ns=None) if gap.cause in _LATE and not output.is_repaired else gap
            for gap in self._outcome.gaps[name]
        ]
        events = self._outcome.stored[name]
        # The successor of a node is another producer, and continues its results.
        is_replaced = bool(self._plan.edit and self._plan.edit.replaces_after)
        # A refill can store a provisional update after the final one, which readers then keep.
        last = {
            (event.device if is_replaced else event.producer, event.result_id): event
            for event in sorted(events, key=lambda event: not event.provisional)
            if event.result_id is not None
        }
        found: dict[Flaw, Iterable[Row]] = {
            Flaw.MISSING: left - final,
            Flaw.WRONG: final - left,
            Flaw.NO_GAP: [
                row
                for row in complete - final
                if row[:3] not in marked and not any(covers(gap, row) for gap in gaps)
            ],
            Flaw.NO_TAINT: final - partial - complete,
            Flaw.NOT_EARLY: final - partial - complete - self._final(name, _EARLY),
            Flaw.TAINTED: self._outside(planned_gaps(output), partial),
            Flaw.RECOMPUTED: () if output.may_be_rewound else self._final(name, _RECOMPUTED),
            Flaw.EARLY: self._final(name, _EARLY),
            Flaw.OUT_OF_ORDER: [row_of(event) for event in events if _OUT_OF_ORDER in event.taints],
            Flaw.PROVISIONAL: self._due(row_of(event) for event in last.values() if event.provisional),
        }
        for flaw, candidates in found.items():
            if candidates and (rows := self._outside(self._allowed(output, flaw), candidates)):
                yield f"{len(rows)} of {complete.total()} {flaw}: {self._texts(rows)}"

    def _of_marks(self, output: Output) -> Iterator[str]:
        """Check the gaps and the further taints, and what no allowance excuses."""
        name = output.name
        events = self._outcome.stored[name]
        spans = [*planned_gaps(output), *self._allowed(output, Flaw.GAP)]
        due = (gap for gap in self._outcome.gaps[name] if self._bounds_s(gap)[0] < self._plan.horizon_s)
        if gaps := [gap for gap in due if not self._is_planned(output, spans, gap)]:
            yield f"{len(gaps)} {Flaw.GAP}: {', '.join(map(self._gap_text, gaps[:_SHOWN]))}"
        # Before the rewind that follows an edit, a backfill is late.
        if name in self._outcome.late and not spans and not self._plan.is_rewound_at_end:
            yield "reports late events, although none can be late"
        taints = {taint for event in events for taint in event.taints if not taint.startswith(_HARMLESS)}
        if taints := taints - {_PARTIAL, _EARLY, _OUT_OF_ORDER, _RECOMPUTED}:
            yield f"tainted {', '.join(sorted(taints))}"
        final = Counter((event.id, row_of(event)) for event in events if not event.provisional)
        if rows := [row for (_, row), count in final.items() if count > 1]:
            yield f"{len(rows)} stored twice: {self._texts(rows)}"
        if name == PROMPT and (rows := [row for row, (at_s, due) in self.timed().items() if at_s > due]):
            yield f"{len(rows)} overdue: {self._texts(rows)}"

    def _is_planned(self, output: Output, spans: Iterable[Span], gap: ReportedGap) -> bool:
        """Return whether the spans together contain a gap, and the plan has its cause."""
        if gap.cause not in (*_DERIVED, *CAUSES.get(self._plan.loss, ())):
            return False
        if gap.cause not in _DERIVED:
            spans = planned_gaps(output, has_state=False)
        device = _device(gap)
        # Without a placeholder, or behind new keys, a gap cannot tell which keys its writer has.
        has_devices = self._plan.layout == "fleet" and all(own.by != "device" for own in output.stages)
        is_of_writer = device is None and not has_devices
        since_s, until_s = self._bounds_s(gap)
        for span in sorted(with_empty_windows(output.stages, spans), key=lambda span: span.since_s):
            if (is_of_writer or span.device in (None, device)) and span.since_s <= since_s <= span.until_s:
                if until_s <= span.until_s:
                    return True
                since_s = span.until_s
        return False

    def _of_closed(self) -> Iterator[str]:
        """Closed rows stay, and with their listed differences they are right. The plan has no loss."""
        outcome = self._outcome
        closed_ns = self._plan.time_ns(self._plan.closed_s or 0)
        current = {event.id for event in outcome.content(CLOSED)}
        if rows := [row_of(e) for e in outcome.when_closed if e.time < closed_ns and e.id not in current]:
            yield f"{len(rows)} changed after they were closed: {self._texts(rows)}"
        booked = self._final(CLOSED)
        booked.subtract(stored for stored, _ in outcome.listed if stored)
        booked.update(recomputed for _, recomputed in outcome.listed if recomputed)
        expected = self._expected(Output(self._plan, CLOSED))
        found = {
            "missing": expected - booked,
            "wrong": booked - expected,
            "listed without a reason": [
                row
                for stored, recomputed in outcome.listed
                for row in filter(None, [stored or recomputed])
                if stored == recomputed or row.time >= closed_ns
            ],
            "tainted": [row for row in self._final(CLOSED, _PARTIAL) if row.time >= closed_ns],
        }
        yield from (f"{len(rows)} {text}: {self._texts(rows)}" for text, rows in found.items() if rows)

    def _of_copy(self) -> Iterator[str]:
        """The link loses no event and stays within `offline_max`, so it justifies no taint."""
        return self._from_home(COPY, consumer_name(len(self._plan.consumers) - 1))

    def _of_bills(self) -> Iterator[str]:
        """Only the store knows the order between routes, so the oracle gives no prices."""
        yield from self._from_home(BILLS_COPY, BILLS)
        readings = self._due(row for reading, row in self._outcome.recorded if reading.side == 0)
        billed, recorded = (
            Counter(row[:3] for row in rows.elements()) for rows in (self._final(BILLS_COPY), readings)
        )
        if not self._plan.loss and billed != recorded:
            yield "does not have one result for each reading"

    def _from_home(self, copy: str, home: str) -> Iterator[str]:
        """Compare the final rows, then their taints, and then the ids of their inputs."""
        allowed = self._allowed(Output(self._plan, copy), Flaw.NOT_AS_AT_HOME)
        aspects: dict[str, Callable[[mf.Event[Any]], frozenset[str]]] = {
            "rows": lambda _: frozenset(),
            "taints": lambda event: frozenset(event.taints) - {_RECOMPUTED},
            "parents": lambda event: frozenset(event.parents),
        }
        for aspect, details_of in aspects.items():
            here, there = (
                Counter(
                    (row_of(event), details_of(event))
                    for event in self._outcome.content(name)
                    if self._outside(allowed, self._due([row_of(event)]))
                )
                for name in (copy, home)
            )
            for where, extra in (("here", here - there), (f"in {home}", there - here)):
                first = sorted(extra, key=lambda pair: pair[0].time)[:_SHOWN]
                texts = (" ".join([self._texts([row]), *sorted(details)[:2]]) for row, details in first)
                if first:
                    yield f"{extra.total()} of {there.total()} {aspect} only {where}: {', '.join(texts)}"
            if here != there:
                return

    def _seconds(self, time_ns: int) -> float:
        return (time_ns - self._plan.start_ns) / SECOND

    def _bounds_s(self, gap: ReportedGap) -> tuple[float, float]:
        return (
            -inf if gap.since_ns is None else self._seconds(gap.since_ns),
            inf if gap.until_ns is None else self._seconds(gap.until_ns),
        )

    def _outside(self, spans: Sequence[Span], rows: Iterable[Row]) -> list[Row]:
        return [
            row for row in rows if not any(own.has(_device(row), self._seconds(row.time)) for own in spans)
        ]

    def _due(self, rows: Iterable[Row]) -> Counter[Row]:
        return Counter(row for row in rows if row.time < self._plan.time_ns(self._plan.horizon_s))

    def _texts(self, rows: Iterable[Row]) -> str:
        first = sorted(rows, key=lambda row: row.time)[:_SHOWN]
        return ", ".join(f"{_name(row)}@{self._seconds(row.time):.3f}={row.value:g}" for row in first)

    def _gap_text(self, gap: ReportedGap) -> str:
        since_s, until_s = self._bounds_s(gap)
        return f"{gap.cause} {_name(gap)}@{since_s:.3f}..{until_s:.3f}"


def _name(row: Row | ReportedGap) -> str:
    return "/".join(filter(None, (row.device, row.key)))


def _device(row: Row | ReportedGap) -> str | None:
    return row.device or (row.key[: len("truck-1")] if row.key and row.key.startswith("truck") else None)


def covers(gap: ReportedGap, row: Row) -> bool:
    has_key = gap.device in (None, row.device) and gap.key in (None, row.key)
    return has_key and (gap.since_ns or 0) <= row.time <= (gap.until_ns or inf)
