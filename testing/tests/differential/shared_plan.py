"""Running state behind `key_by`, whose order no longer follows from that of each device."""

from dataclasses import replace

from testing.tests.differential.pipelines import is_repaired
from testing.tests.differential.plan import Plan, Reading


def suits_sharing(plan: Plan) -> bool:
    """A date in the future taints the state of all devices that share its key."""
    return is_repaired(plan.stages) and {"ahead", "wrong date"}.isdisjoint(plan.clocks.values())


def without_ties(plan: Plan) -> Plan:
    """Keep one reading of each second. Only the store knows the order of equal times of two devices."""
    first: dict[tuple[int, int], Reading] = {}

    def is_first(step: object) -> bool:
        is_timed = isinstance(step, Reading) and step.side < 2
        return not is_timed or first.setdefault((step.side, step.event_s), step) is step

    return replace(plan, frame=tuple(filter(is_first, plan.frame)), body=tuple(filter(is_first, plan.body)))
