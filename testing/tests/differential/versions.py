"""`VersionComparison`: how the outputs of an edited consumer differ from the oracle, without a rewind.

The earlier version adds `MARK` to its results. The **cut** of a key is the time of its last such result.
Those results stay. After the cut, the results are the batch answer of the new version, whose first window
begins there. None of them has input that an earlier one has, unless it is tainted.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import inf
from typing import Any, Final

import meshfold as mf
from testing.tests.differential.allowances import LIMITS, Allowance, Flaw
from testing.tests.differential.comparison import Comparison, covers
from testing.tests.differential.losses import Span
from testing.tests.differential.oracle import METERS, SECOND, Row, Stage, results
from testing.tests.differential.outcome import Outcome, row_of
from testing.tests.differential.outputs import Output, consumer_name, variant_name
from testing.tests.differential.pipelines import TIME_WINDOWS, as_computed, delay_s, is_repaired
from testing.tests.differential.plan import VICTIM, Consumer

_PARTIAL: Final = "STATE_PARTIAL"
_PLAIN: Final = ("map", "wrong_map", "mark", "filter")
_STATELESS: Final = (*_PLAIN, "key_by", "union")
_PROCESSES: Final = ("buckets", "tours", "sorted_tours")
#: The windows that have each row at most once.
_DISJOINT: Final = ("tumbling", "calendar", "session")
_PACED: Final = ("debounce", "throttle", "sample", "coalesce_latest")
#: The stages whose results wait for the origins of their key.
_HOLDING: Final = (*TIME_WINDOWS, "session", *_PACED)
#: The stages that have a result for each row, or for each window with rows.
_DENSE: Final = (
    *("map", "wrong_map", "mark", "key_by", "union", "session", "scan", "sorted_scan", "expiring_scan"),
    *("count_window", *_PACED, *TIME_WINDOWS),
)
_Key = tuple[str | None, str | None]


def all_differences(outcome: Outcome, allowances: Sequence[Allowance] = LIMITS) -> list[str]:
    return [
        *Comparison(outcome, allowances).differences(),
        *VersionComparison(outcome, allowances).differences(),
    ]


def _is_old(event: mf.Event[Any]) -> bool:
    return bool(event.value % 1)


def _without(stages: Iterable[Stage], kinds: Sequence[str]) -> list[Stage]:
    return [stage for stage in stages if stage.kind not in kinds]


class VersionComparison(Comparison):
    def differences(self) -> list[str]:
        plan = self._plan
        if (edit := plan.edit) is None or plan.is_rewound_at_end:
            return []
        found: list[str] = []
        readings = [row for reading, row in self._outcome.recorded if reading.side == 0]
        for number, (kind, old, new) in enumerate(edit.variants):
            output = Output(replace(plan, consumers=(Consumer(new),)), variant_name(number))
            texts = self._of_edited(output, old, new, readings)
            found += (f"{output.name} ({kind}, from {old} to {new}): {text}" for text in texts)
        for number in range(edit.consumer, len(plan.consumers)) if edit.kind != "none" else ():
            output = Output(plan, consumer_name(number))
            stages = plan.consumers[number].stages
            rows = self._rows(consumer_name(number - 1)) if number else readings
            if number == edit.consumer:
                texts = self._of_edited(output, edit.old_stages, stages, rows)
            else:
                texts = self._of_downstream(output, stages, rows)
            found += (f"{output.name}: {text}" for text in texts)
        return found

    def _rows(self, name: str) -> list[Row]:
        return [row_of(event) for event in self._outcome.content(name)]

    def _results(self, stages: Sequence[Stage], rows: Sequence[Row]) -> list[Row]:
        right, table = ([row for own, row in self._outcome.recorded if own.side == side] for side in (1, 2))
        return results(as_computed(stages), rows, right, table)

    def _after_cuts(self, stages: Sequence[Stage], rows: Sequence[Row], cuts: dict[_Key, int]) -> list[Row]:
        """Return the results after the cuts. A tumbling window that spans one begins there."""
        place = max((at for at, own in enumerate(stages) if own.kind not in _PLAIN), default=0)
        if stages[place].kind in ("tumbling", "calendar"):
            computed = as_computed(stages)
            right, table = ([row for own, row in self._outcome.recorded if own.side == n] for n in (1, 2))
            entering = results(computed[:place], rows, right, table)
            whole = results(computed[place:], entering, [])
            first = results(
                computed[place:], [own for own in entering if own.time > cuts.get(own[:2], -1)], []
            )
            spanning = self._spanning(stages[place], entering, cuts)
            rows = [own for own in whole if own[:3] not in spanning]
            rows += (own for own in first if own[:3] in spanning)
        else:
            rows = self._results(stages, rows)
        # A session without a later row has had its result.
        pause_ns = stages[place].span_ns - 1 if stages[place].kind == "session" else 0
        return [own for own in rows if own.time - pause_ns > cuts.get(own[:2], -1)]

    def _spanning(self, window: Stage, rows: Sequence[Row], cuts: dict[_Key, int]) -> set[tuple[Any, ...]]:
        """Return the windows that have some rows up to the cut of their key, and end after it."""
        earlier = [own for own in rows if own.time <= cuts.get(own[:2], -1)]
        counting = Stage(window.kind, window.span, aggregate="count", zone=window.zone)
        return {own[:3] for own in results([counting], earlier, []) if own.time > cuts[own[:2]]}

    def _of_edited(
        self, output: Output, old: Sequence[Stage], new: Sequence[Stage], rows: Sequence[Row]
    ) -> Iterator[str]:
        outcome = self._outcome
        content = outcome.content(output.name)
        earlier = [own for own in content if _is_old(own)]
        later = [own for own in content if not _is_old(own)]
        cuts: dict[_Key, int] = {}
        for event in earlier:
            if event.window_start is not None or event.time <= outcome.deployed_ns + 60 * SECOND:
                cuts[event.device, event.key] = max(event.time, cuts.get((event.device, event.key), 0))
        last = (_without(new, _PLAIN) or new)[-1]
        expected = self._due(self._after_cuts(new, rows, cuts))
        whole = self._due(self._results(new, rows))
        untainted = [own for own in later if _PARTIAL not in own.taints]
        # A reading that is read after the deploy may be older than the cut.
        unwindowed = not any(stage.kind in (*TIME_WINDOWS, "session") for stage in new)
        # So may the window of a slow device, if it shares its key with others.
        may_precede = unwindowed or _is_regrouped(old) or _is_regrouped(new)
        older = Counter(own for own in whole.elements() if may_precede and own.time <= cuts.get(own[:2], -1))
        places = Counter(own[:3] for own in whole.elements())
        # After such an edit, the earlier results of a time may be those of keys that have none there now.
        is_thinned = _is_regrouped(new) and _timing(old) != _timing(new) and _without(new, _PACED) != [*new]
        places.subtract(row_of(own)[:3] for own in (*(() if is_thinned else earlier), *untainted))
        marked = {row_of(own)[:3] for own in later if _PARTIAL in own.taints}
        # An earlier result that is dated far ahead is no cut, but it stays, and has no second one.
        ahead = Counter(row_of(own)[:3] for own in earlier if own.time > cuts.get(row_of(own)[:2], -1))
        lacking = expected - self._final(output.name)
        if _is_regrouped(new) and _timing(old) == _timing(new) and not _without((*old, *new), _DENSE):
            unfilled = Counter(own[:3] for own in older.elements()) - Counter(row_of(e)[:3] for e in content)
            lacking += Counter(own for own in older - self._final(output.name) if own[:3] in unfilled)
        for row in lacking:
            stays = min(lacking[row], ahead[row[:3]])
            lacking[row] -= stays
            ahead[row[:3]] -= stays
        missing = list(self._owed(old, new, rows, cuts, +lacking))
        newest_ns = max((own.time for own in self._due(map(row_of, earlier))), default=0)
        doubtful = self._doubtful(output, old, new, newest_ns)
        kept = self._with_kept_state(old, new)
        if last.aggregate in METERS or last.is_outer:
            # The oracle knows no meter that continues over a cut, and no empty part of a window.
            kept += (Span(None, self._seconds(ns), self._seconds(ns) + last.span) for ns in cuts.values())

        def spans_cut(event: mf.Event[Any]) -> bool:
            """A session has no longest duration, so its start decides."""
            start_ns = event.window_start if last.kind == "session" else None
            return start_ns is not None and start_ns <= cuts.get((event.device, event.key), -1)

        found: list[tuple[str, Iterable[Row], list[Span]]] = [
            ("earlier results changed", self._changed(output.name), []),
            (
                "overlapping earlier results",
                (
                    row_of(own)
                    for own in untainted
                    if last.kind in _DISJOINT and self._overlaps(own, earlier, old, new)
                ),
                [],
            ),
            (
                "repeating earlier results",
                (own for own in self._due(map(row_of, untainted)) if own in older and places[own[:3]] < 0),
                [*kept, *self._allowed(output, Flaw.WRONG)],
            ),
            (
                Flaw.NO_TAINT,
                self._due(map(row_of, untainted)) - expected - older,
                [*kept, *self._allowed(output, Flaw.NO_TAINT)],
            ),
            (
                Flaw.NO_GAP,
                (own for own in missing if own[:3] not in marked and not self._has_gap(output, own)),
                [*kept, *self._allowed(output, Flaw.NO_GAP)],
            ),
            (Flaw.MISSING, missing, [*kept, *doubtful, *self._allowed(output, Flaw.MISSING)]),
            (
                Flaw.TAINTED,
                self._due(row_of(own) for own in later if _PARTIAL in own.taints and not spans_cut(own)),
                [*doubtful, *self._allowed(output, Flaw.TAINTED)],
            ),
            (Flaw.PROVISIONAL, self._provisional(output.name), self._allowed(output, Flaw.PROVISIONAL)),
        ]
        for flaw, candidates, allowed in found:
            if wrong := self._outside(allowed, candidates):
                yield f"{len(wrong)} of {expected.total()} {flaw}: {self._texts(wrong)}"

    def _of_downstream(self, output: Output, stages: Sequence[Stage], rows: Sequence[Row]) -> Iterator[str]:
        """Its input has results of both versions. It may be tainted where that is."""
        before = output.chain[-2]
        is_whole = not (self._final(before, _PARTIAL) or self._outcome.gaps[before])
        expected = self._due(self._results(stages, rows))
        final = self._final(output.name)
        partial = self._final(output.name, _PARTIAL)
        marked = {own[:3] for own in partial}
        missing = expected - final
        found: dict[Flaw, Iterable[Row]] = {
            Flaw.NO_TAINT: final - partial - expected,
            Flaw.NO_GAP: [own for own in missing if own[:3] not in marked and not self._has_gap(output, own)],
            Flaw.MISSING: missing if is_whole and is_repaired(stages) else (),
            Flaw.TAINTED: partial if is_whole and is_repaired(stages) else (),
        }
        for flaw, candidates in found.items():
            if wrong := self._outside(self._allowed(output, flaw), candidates):
                yield f"{len(wrong)} of {expected.total()} {flaw}: {self._texts(wrong)}"

    def _has_gap(self, output: Output, row: Row) -> bool:
        gaps = self._outcome.gaps[output.name]
        return any(covers(own if output.is_repaired else own._replace(until_ns=None), row) for own in gaps)

    def _changed(self, name: str) -> Iterator[Row]:
        """Yield the final results of the earlier version that have got another value after its end."""
        values: dict[str, mf.Event[Any]] = {}
        for event in sorted(self._outcome.stored[name], key=lambda own: own.version or 0):
            before = values.get(event.replaces or event.id)
            is_later = bool(event.replaces) and event.version > self._outcome.deployed_ns
            if (
                before is not None
                and is_later
                and _is_old(before)
                and (event.withdrawn or event.value != before.value)
            ):
                yield row_of(before)
            if event.provisional or event.withdrawn:
                values.pop(event.replaces or event.id, None)
            else:
                values[event.replaces or event.id] = event

    def _provisional(self, name: str) -> Counter[Row]:
        events = self._outcome.stored[name]
        ended = {own.replaces for own in events if own.withdrawn}
        last = {(own.device, own.result_id): own for own in events if own.result_id and not own.withdrawn}
        return self._due(row_of(own) for own in last.values() if own.provisional and own.id not in ended)

    def _overlaps(
        self,
        event: mf.Event[Any],
        earlier: Iterable[mf.Event[Any]],
        old: Sequence[Stage],
        new: Sequence[Stage],
    ) -> bool:
        """With other keys, any earlier result may have its rows."""
        same = [own for own in earlier if own.full_key == event.full_key or not _has_same_keys(old, new)]
        assert event.window_start is not None
        return any(
            event.window_start <= own.time <= event.time
            for own in same
            if own.time <= self._outcome.deployed_ns
        )

    def _owed(
        self,
        old: Sequence[Stage],
        new: Sequence[Stage],
        rows: Sequence[Row],
        cuts: dict[_Key, int],
        missing: Counter[Row],
    ) -> Iterator[Row]:
        """Yield those of the missing results whose input the earlier version had not finished."""
        plan = self._plan
        has_new_input = new[0].kind == "union" and old[0].kind != "union"
        if has_new_input:
            added = {row for reading, row in self._outcome.recorded if reading.device == VICTIM}
            rows = [own for own in rows if own not in added]
        is_dense = not (_without(old, _DENSE) or has_new_input) and _has_same_keys(old, new)
        unfinished = defaultdict[_Key, float](lambda: inf)
        for own in self._results(old, rows):
            if own.time > cuts.get(own[:2], -1) and _has_same_keys(old, new):
                unfinished[own[:2]] = min(own.time, unfinished[own[:2]])
        unread_ns = self._outcome.deployed_ns + (1 + plan.lead_s) * SECOND
        for row in missing:
            cut_ns = cuts.get(row[:2], -1)
            if _is_regrouped(new) and row.time > cut_ns:
                # Its window does not begin at the cut, so the earlier results may have all its input.
                later = self._results(new, [own for own in rows if own.time > cut_ns])
                if all(own[:3] != row[:3] for own in later):
                    continue
            if is_dense or row.time >= min(unfinished[row[:2]], unread_ns):
                yield row

    def _with_kept_state(self, old: Sequence[Stage], new: Sequence[Stage]) -> list[Span]:
        """A state that no repair recomputes stays as an earlier `map` or `filter` has left it."""
        # The span of a `process` is a part of its function.
        before, after = (
            [replace(own, span=0) if own.kind in _PROCESSES else own for own in _without(stages, _PLAIN)]
            for stages in (old, new)
        )
        if before != after:
            return []
        place = next(
            (at for at, pair in enumerate(zip(old, new, strict=False)) if pair[0] != pair[1]), len(new)
        )
        behind = _without(new[place:], _STATELESS)
        is_bounded = all(own.kind in (*TIME_WINDOWS, "session", "join", "lookup") for own in behind)
        return [] if not behind or (is_bounded and is_repaired(new)) else [Span(None, -inf, inf)]

    def _doubtful(
        self, output: Output, old: Sequence[Stage], new: Sequence[Stage], newest_ns: int
    ) -> list[Span]:
        """Return the results around the cut that may be tainted or in a gap, if it cannot be exact."""
        plan = self._plan
        assert plan.edit is not None
        begin_s, end_s = plan.outage(f"worker-{plan.edit.consumer}")
        deployed_s = self._seconds(self._outcome.deployed_ns)
        is_offline = begin_s - plan.slack_s <= deployed_s <= end_s + plan.slack_s
        windows = [_without(stages, (*_STATELESS, "scan")) for stages in (old, new)]
        has_one_window = all(len(own) <= 1 and not _without(own, TIME_WINDOWS) for own in windows)
        has_late_input = bool(self._allowed(output, Flaw.RECOMPUTED))
        is_dense = not _without((*old, *new), _DENSE) and _has_same_keys(old, new)
        # No window begins at the cut of a key that it gets only afterwards.
        lacks_cut = (_is_regrouped(old) or _is_regrouped(new)) and _timing(old) != _timing(new)
        if has_one_window and is_dense and not (is_offline or has_late_input or lacks_cut):
            return []
        reach_s = sum(map(delay_s, (*old, *new))) + sum(own.expire_s for own in new)
        # Running state passes the taint of its input on.
        is_lasting = has_late_input and bool(_without(new, (*_STATELESS, *TIME_WINDOWS, "session")))
        return [Span(None, -inf, inf if is_lasting else max(self._seconds(newest_ns), deployed_s) + reach_s)]


def _is_regrouped(stages: Sequence[Stage]) -> bool:
    """Return whether a `key_by` follows the last stage that holds its results."""
    kinds = [own.kind for own in stages if own.kind in (*_HOLDING, "key_by")]
    return len(set(kinds)) > 1 and kinds[-1] == "key_by"


def _timing(stages: Sequence[Stage]) -> list[Stage]:
    return [replace(own, fields=0) for own in _without(stages, _PLAIN)]


def _has_same_keys(old: Sequence[Stage], new: Sequence[Stage]) -> bool:
    return [own.by for own in old if own.by] == [own.by for own in new if own.by]
