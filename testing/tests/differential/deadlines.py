"""Derives from a plan when its results are due. All times are seconds since the start of the plan."""

from math import inf
from typing import Final

from testing.tests.differential.link_plan import link_node
from testing.tests.differential.losses import is_shared
from testing.tests.differential.pipelines import TIME_WINDOWS, TIMERS, delay_s
from testing.tests.differential.plan import HOME, UNDECLARED, WATCHED_S, Fault, Plan

#: What the bound for timers allows besides twice their delay and the maximum age.
_MARGIN_S: Final = 7


def due_s(plan: Plan, device: str | None, time_s: float) -> float:
    """Return when a result of all stages must have appeared. Infinity if nothing promises that."""
    stages = plan.stages
    kinds = {stage.kind for stage in stages}
    if is_shared(plan, stages) or kinds & {"join", "lookup"} or plan.loss or device is None:
        return inf
    if any(own.device == device for own in plan.late):
        return inf
    waiting = [stage for stage in stages if stage.kind in (*TIMERS, *TIME_WINDOWS, "sorted_scan")]
    is_early = plan.ages[device] == UNDECLARED and [stage.kind in TIMERS for stage in waiting] == [True]
    if plan.clocks[device] not in ("stamped", "right") or (
        waiting and not (is_early or isinstance(plan.ages[device], int))
    ):
        return inf
    # The times of other results already include their delay.
    paced = ("debounce", "sample", "coalesce_latest")
    passed_s = time_s + plan.age_s(device) + 2 * plan.disorder_s
    passed_s += sum(
        stage.out_of_orderness_s + stage.grace_s + stage.span * (stage.kind in paced) for stage in stages
    )
    # A window passes its progress on only at its ends.
    passed_s += sum(delay_s(stage) for stage in waiting[:-1] if stage.kind in TIME_WINDOWS)
    last_s = max((own.at_s for own in plan.readings(device) if own.at_s <= time_s), default=0)
    at_s = 2 * passed_s - last_s + _MARGIN_S
    outages = (plan.outage(who) for who in (device, "link"))
    is_offline = any(begin_s <= at_s and last_s <= end_s for begin_s, end_s in outages)
    faults = (
        step for step in plan.steps if isinstance(step, Fault) and step.who in (device, "broker", "link")
    )
    is_disturbed = any(last_s - _MARGIN_S <= fault.at_s <= at_s for fault in faults)
    # The node that sends to the copy also receives from the devices.
    is_disturbed |= plan.driver == "link" and any(
        isinstance(step, Fault) and step.who == link_node(HOME) and last_s - WATCHED_S <= step.at_s <= at_s
        for step in plan.steps
    )
    return inf if is_disturbed or is_offline or not plan.is_watched(last_s, at_s) else at_s
