"""The check rejects a run that passes, once its results or its gaps are damaged."""

from collections import Counter
from dataclasses import replace
from functools import cache
from itertools import product
from types import SimpleNamespace

import pytest

from testing.tests.differential.allowances import Flaw
from testing.tests.differential.check import Verdict, plan_of, verdict_of
from testing.tests.differential.comparison import NOTHING_COMPARED
from testing.tests.differential.on_engine import run_on_engine
from testing.tests.differential.oracle import SECOND
from testing.tests.differential.outcome import Outcome, ReportedGap, row_of
from testing.tests.differential.outputs import consumer_name
from testing.tests.differential.plan import CLOSED, DAY_S, Fault

pytestmark = pytest.mark.slow

NAME = consumer_name(0)
#: By their loss: seeds whose first consumer has tainted rows, except for the one without a loss.
SEEDS = {"": 8, "lose": 15, "reject": 4, "replace": 18}
#: The other one has `distinct`, whose tainted rows may differ.
EXACT = ("", "reject", "replace")
FIELDS = ("id", "device", "key", "time", "value", "provisional", "taints", "producer", "result_id")
FIELDS += ("replaces", "withdrawn", "version")
EVERYTHING = ReportedGap("lost", None, None, None, None)


@cache
def passing(loss: str) -> Outcome:
    outcome = run_on_engine(plan_of(SEEDS[loss]))
    assert outcome.plan.loss == loss
    assert verdict_of(outcome) == Verdict([], [])
    return outcome


def assert_rejected(outcome: Outcome, text: str, *, events=None, gaps=None) -> None:
    stored = outcome.stored | ({} if events is None else {NAME: events})
    verdict = verdict_of(
        replace(outcome, stored=stored, gaps=outcome.gaps | ({} if gaps is None else {NAME: gaps}))
    )
    assert not verdict.bugs
    assert any(line.startswith(NAME) and f" {text}" in line for line in verdict.differences), verdict


def changed(event, **changes):
    return SimpleNamespace(**{name: getattr(event, name) for name in FIELDS} | changes)


def final_result(outcome: Outcome):
    """Return a result and all others. It is tainted if the plan has a loss."""
    events = outcome.stored[NAME]
    is_tainted = bool(outcome.plan.loss)
    first = (own for own in outcome.content(NAME) if not own.replaces)
    event = next(own for own in first if ("STATE_PARTIAL" in own.taints) == is_tainted)
    return event, [own for own in events if own is not event]


@pytest.mark.parametrize("loss", EXACT)
def test_a_deleted_result_is_found(loss):
    _, others = final_result(passing(loss))
    assert_rejected(passing(loss), f"{Flaw.MISSING}:", events=others)


@pytest.mark.parametrize("loss", EXACT)
def test_a_changed_result_is_found(loss):
    event, others = final_result(passing(loss))
    assert_rejected(passing(loss), Flaw.WRONG, events=[*others, changed(event, value=event.value + 1)])


@pytest.mark.parametrize("loss", EXACT)
def test_a_repeated_result_is_found(loss):
    event, others = final_result(passing(loss))
    assert_rejected(passing(loss), Flaw.WRONG, events=[*others, event, changed(event, id="another")])


@pytest.mark.parametrize("loss", EXACT)
def test_a_gap_and_a_report_of_late_events_do_not_excuse_deleted_results(loss):
    outcome = replace(passing(loss), late={NAME})
    assert_rejected(outcome, f"{Flaw.MISSING}:", events=[], gaps=[EVERYTHING])


@pytest.mark.parametrize(
    ("loss", "bound"), [("lose", "until_ns"), *product(("reject", "replace"), ("since_ns", "until_ns"))]
)
def test_a_longer_gap_is_found(loss, bound):
    days = 1 if bound == "until_ns" else -1
    gaps = passing(loss).gaps[NAME]
    gap = next(gap for gap in gaps if gap.cause != "tainted")
    longer = gap._replace(**{bound: getattr(gap, bound) + days * DAY_S * SECOND})
    assert_rejected(passing(loss), Flaw.GAP, gaps=[*gaps, longer])


@pytest.mark.parametrize(
    "change", [{"device": None, "key": None}, {"device": "truck-1"}, {"cause": "dropped"}]
)
def test_a_gap_of_other_devices_or_with_another_cause_is_found(change):
    gaps = [gap._replace(**change) for gap in passing("lose").gaps[NAME]]
    assert_rejected(passing("lose"), Flaw.GAP, gaps=gaps)


def test_a_gap_a_taint_or_late_events_without_a_loss_are_found():
    outcome = passing("")
    event, others = final_result(outcome)
    assert_rejected(outcome, Flaw.GAP, gaps=[ReportedGap("lost", event.device, None, event.time, event.time)])
    assert_rejected(outcome, Flaw.TAINTED, events=[*others, changed(event, taints={"STATE_PARTIAL"})])
    assert_rejected(replace(outcome, late={NAME}), "reports late events")


def test_a_loss_without_its_marks_is_found():
    outcome = passing("reject")
    events = [changed(event, taints=()) for event in outcome.stored[NAME]]
    assert_rejected(outcome, Flaw.NO_TAINT, events=events)
    assert_rejected(outcome, Flaw.NO_GAP, events=events, gaps=[])


def test_a_row_that_was_not_repaired_is_found_even_if_it_is_tainted():
    outcome = passing("")
    events = outcome.stored[NAME]
    assert any(event.replaces for event in events)
    assert_rejected(outcome, Flaw.NO_TAINT, events=[event for event in events if not event.replaces])
    tainted = [changed(event, taints={"STATE_PARTIAL"}) if event.replaces else event for event in events]
    assert_rejected(outcome, Flaw.TAINTED, events=tainted)


def test_a_closed_row_that_changes_and_a_difference_that_is_not_listed_are_found():
    outcome = passing("")
    right = outcome.content(NAME)
    first = [event for event in outcome.stored[NAME] if not (event.provisional or event.replaces)]
    rows, right_rows = (Counter(map(row_of, events)) for events in (first, right))
    listed = [*((row, None) for row in rows - right_rows), *((None, row) for row in right_rows - rows)]
    plan = replace(outcome.plan, closed_s=outcome.plan.close_s)

    def differences(events, listed) -> str:
        stored = outcome.stored | {CLOSED: events}
        closed = replace(outcome, plan=plan, stored=stored, when_closed=first, listed=listed)
        return " ".join(verdict_of(closed).differences)

    assert not differences(first, listed)
    assert "wrong" in differences(first, [])
    assert "changed after they were closed" in differences(outcome.stored[NAME], [])


def test_a_run_that_compares_no_row_fails():
    plan = plan_of(SEEDS[""])
    plan = replace(plan, body=tuple(step for step in plan.body if isinstance(step, Fault)))
    assert verdict_of(run_on_engine(plan)) == Verdict([NOTHING_COMPARED], [])
