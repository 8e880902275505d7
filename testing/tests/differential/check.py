"""Draws the plan of a seed, runs it with its driver, and reduces one that fails."""

from collections.abc import Collection
from dataclasses import replace
from itertools import count
from typing import Final, Literal, NamedTuple

from testing.tests.differential.allowances import ALLOWANCES, LIMITS, Allowance
from testing.tests.differential.billing_plan import suits_billing, with_billing, with_erasure
from testing.tests.differential.comparison import NOTHING_COMPARED, Comparison
from testing.tests.differential.edit_plan import with_edits
from testing.tests.differential.in_mesh import run_in_mesh
from testing.tests.differential.late_plan import with_late_input
from testing.tests.differential.link_plan import with_link
from testing.tests.differential.on_engine import run_on_engine
from testing.tests.differential.outcome import Outcome
from testing.tests.differential.outputs import REPLAY, Output, consumer_name
from testing.tests.differential.plan import Correction, Plan, Reading, draw_plan
from testing.tests.differential.shared_plan import suits_sharing, without_ties
from testing.tests.differential.versions import all_differences

COMMAND: Final = "python -m testing.tests.differential"
type Option = Literal["mesh", "rewinds", "edits", "alarms", "shared", "billing", "link"]


class Verdict(NamedTuple):
    #: how a run breaks the rule
    differences: list[str]
    #: the reasons of the known bugs that explain all of them, if there are such
    bugs: list[str]


def plan_of(seed: int, options: Collection[Option] = ()) -> Plan:
    """Return the first plan of a seed that has rows to compare."""
    plans = (
        draw_plan(
            seed,
            in_mesh="mesh" in options,
            with_rewinds="rewinds" in options or "edits" in options,
            focus="shared" if "shared" in options else "alarms" if "alarms" in options else "",
            attempt=attempt,
        )
        for attempt in count()
    )
    if "billing" in options:
        plans = (with_billing(plan) for plan in plans if suits_billing(plan))
    if "shared" in options:
        plans = map(without_ties, filter(suits_sharing, plans))
    plan = next(filter(_has_rows, plans))
    if "edits" in options:
        plan = with_edits(plan)
    elif "rewinds" not in options:
        plan = next(filter(_has_rows, (with_late_input(plan), plan)))
    if "shared" in options:
        plan = without_ties(plan)
    if "billing" in options and "link" not in options:
        plan = next(filter(_has_rows, (with_erasure(plan), plan)))
    return with_link(plan) if "link" in options else plan


def _has_rows(plan: Plan) -> bool:
    outcome = Outcome(plan)
    for step in plan.steps:
        if isinstance(step, Reading):
            outcome.record(step, plan.time_ns(step.event_s))
        elif isinstance(step, Correction):
            outcome.correct(step, plan.time_ns(step.reading.event_s))
    names = (REPLAY, *map(consumer_name, range(len(plan.consumers))))
    return any(Comparison(outcome).compared(Output(plan, name)) for name in names)


def verdict_of(outcome: Outcome) -> Verdict:
    def is_explained(allowances: list[Allowance]) -> bool:
        return not set(all_differences(outcome, allowances)) - {NOTHING_COMPARED}

    differences = all_differences(outcome)
    needed = list(ALLOWANCES)
    if not differences or NOTHING_COMPARED in differences or not is_explained(needed):
        return Verdict(differences, [])
    for bug in reversed([allowance for allowance in ALLOWANCES if allowance not in LIMITS]):
        if is_explained(fewer := [allowance for allowance in needed if allowance != bug]):
            needed = fewer
    return Verdict(differences, [allowance.reason for allowance in needed if allowance not in LIMITS])


def run(plan: Plan) -> Verdict:
    try:
        return verdict_of((run_on_engine if plan.driver == "engine" else run_in_mesh)(plan))
    except Exception as error:  # noqa: BLE001 - reported with the seed
        return Verdict(
            ["\n".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])], []
        )


def report(plan: Plan, options: Collection[Option], found: list[str]) -> str:
    command = " --".join([f"{COMMAND} --seeds {plan.seed}", *options, "reduce"])
    return "\n  ".join([str(plan), *found, command])


def reduced(plan: Plan) -> Plan:
    """Return a plan that still fails, with as few readings and faults as a greedy search finds."""
    bugs = run(plan).bugs
    size = len(plan.body)
    while size:
        for first in reversed(range(0, len(plan.body), size)):
            smaller = replace(plan, body=plan.body[:first] + plan.body[first + size :])
            verdict = run(smaller)
            if set(verdict.differences) - {NOTHING_COMPARED} and verdict.bugs == bugs:
                plan = smaller
        size //= 2
    return plan
