"""Runs a plan with its driver, and reduces one that fails."""

from dataclasses import replace
from typing import Final

from testing.tests.differential.in_mesh import run_in_mesh
from testing.tests.differential.on_engine import run_on_engine
from testing.tests.differential.plan import Plan

COMMAND: Final = "python -m testing.tests.differential"


def differences(plan: Plan) -> list[str]:
    """Return how a run of the plan breaks the rule."""
    try:
        return (run_on_engine if plan.driver == "engine" else run_in_mesh)(plan).differences()
    except Exception as error:  # noqa: BLE001 - reported with the seed
        return ["\n".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])]


def report(plan: Plan, found: list[str]) -> str:
    command = f"{COMMAND} --seeds {plan.seed}{'' if plan.driver == 'engine' else ' --mesh'} --reduce"
    command += (" --edits" if plan.edit else " --rewinds" * bool(plan.rewinds)) + " --link" * bool(plan.link)
    return "\n  ".join([str(plan), *found, command])


def reduced(plan: Plan) -> Plan:
    """Return a plan that still fails, with as few readings and faults as a greedy search finds."""
    size = len(plan.body)
    while size:
        for first in reversed(range(0, len(plan.body), size)):
            smaller = replace(plan, body=plan.body[:first] + plan.body[first + size :])
            if differences(smaller):
                plan = smaller
        size //= 2
    return plan
