"""Adds late input and corrections to a plan. It has its own random numbers, so the rest of the plan stays."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Final

from testing.tests.differential.pipelines import is_repaired, needs_ascending_times
from testing.tests.differential.plan import (
    CLOSED,
    DAY_S,
    HOUR_S,
    VICTIM,
    WATCHED_S,
    Correction,
    Fault,
    Plan,
    Reading,
)

#: The probability of each cause.
_SHARE: Final = 0.4
#: How much older than the plan an archive is. With 0, it adds to the windows that have results.
ARCHIVE_AGES_S: Final = (0, HOUR_S, 20 * DAY_S)


def with_late_input(plan: Plan) -> Plan:
    dice = Random(f"late {plan.seed}")
    # What the victim of a loss has stored must follow from the plan.
    devices = [device for device in plan.clocks if not (plan.loss and device == VICTIM)]
    timed = [device for device in devices if plan.clocks[device] == "right"]
    may_go_back = not needs_ascending_times(plan.stages)
    body = list(plan.body)
    if timed and dice.random() < _SHARE / 2:
        body = list(_as_backlog(body, dice.choice(timed), dice.choice(plan.busy_s)))
    own = [step for step in body if isinstance(step, Reading) and step.device in devices]
    dated = [reading for reading in own if reading.time_s is not None]
    added: list[Reading | Fault | Correction] = []
    if dated and may_go_back and dice.random() < _SHARE:
        added += _late_readings(dice, plan, dated)
    if dated and may_go_back and dice.random() < _SHARE / 2:
        added += _archive(dice, plan, dice.choice(dated))
    rows = [step for step in plan.frame if isinstance(step, Reading) and step.side == 2]
    versions = list(_versions(dice, plan, [row for row in rows if row.device in devices]))
    if plan.layout == "shared keys":
        # Only the store knows which of two devices has the last version of one time.
        versions = list({(row.key, row.time_s): row for row in versions}.values())
    added += versions
    # A handler gets no corrections, and a simulated source does not tell the ids of its events.
    if not (plan.consumers[0].is_handler or (plan.layout == "source" and plan.driver != "engine")):
        for readings in filter(None, (own, versions)):
            if dice.random() < 1.5 * _SHARE:
                added += _corrections(dice, plan, readings, may_replace=may_go_back)
    frame = list(plan.frame)
    if plan.loss == "dead letter" and dice.random() < 1.5 * _SHARE:
        frame.append(Fault(plan.busy_s[-1] + 3, "redrive", "worker-0"))
    # Only a task has the commands for closed periods.
    if is_repaired(plan.stages) and not plan.loss and plan.driver != "engine" and dice.random() < 2 * _SHARE:
        at_s = dice.choice(plan.busy_s[len(plan.busy_s) // 3 :])
        frame.append(Fault(at_s, "close", CLOSED))
        plan = replace(plan, closed_s=dice.choice([second for second in plan.busy_s if second <= at_s]))
    kills = list(_kills(dice, plan, [step.at_s for step in added]))
    return replace(plan, frame=tuple(frame), body=(*body, *added, *kills))


def _later_s(dice: Random, plan: Plan, at_s: int) -> int:
    later_s = [second for second in plan.busy_s if second >= at_s]
    return dice.choice(later_s[: dice.choice((5, None))])


def _as_backlog(
    body: list[Reading | Fault | Correction], device: str, joined_s: int
) -> Iterator[Reading | Fault | Correction]:
    """Let a device publish nothing until some moment, and then all that it has recorded."""
    for step in body:
        is_early = isinstance(step, Reading) and step.device == device and step.at_s < joined_s
        yield step._replace(at_s=joined_s, cause="backlog") if is_early else step


def _late_readings(dice: Random, plan: Plan, readings: list[Reading]) -> Iterator[Reading]:
    for near in dice.choices(readings, k=dice.randint(1, 4)):
        time_s = max(0, min(near.event_s, near.at_s) - dice.randint(0, 3))
        at_s = _later_s(dice, plan, near.at_s)
        yield near._replace(at_s=at_s, time_s=time_s, value=dice.randint(0, 5), cause="late")


def _archive(dice: Random, plan: Plan, last: Reading) -> Iterator[Reading]:
    # The table of a lookup begins with the plan.
    age_s = 0 if 2 in plan.sides else dice.choice(ARCHIVE_AGES_S)
    earlier_s = [second for second in plan.busy_s if second <= last.at_s]
    for time_s in sorted(dice.choices(earlier_s, k=dice.randint(2, 12))):
        yield last._replace(time_s=time_s - age_s, value=dice.randint(0, 5), cause="backfill")


def _versions(dice: Random, plan: Plan, rows: list[Reading]) -> Iterator[Reading]:
    """Yield new versions of some rows of a table, which apply from an earlier time."""
    for row in rows:
        if dice.random() < _SHARE:
            at_s = _later_s(dice, plan, row.at_s)
            time_s = dice.choice([second for second in plan.busy_s if second <= at_s])
            yield row._replace(at_s=at_s, time_s=time_s, value=dice.randint(10, 15), cause="version")


def _corrections(
    dice: Random, plan: Plan, readings: list[Reading], *, may_replace: bool
) -> Iterator[Correction]:
    """Some readings get several, so that a withdrawn one may return."""
    for reading in dice.choices(readings, k=dice.randint(1, 4)):
        for _ in range(dice.choice((1, 1, 2))):
            value = dice.randint(0, 5) if may_replace and dice.random() < 0.6 else None
            at_s = _later_s(dice, plan, reading.at_s)
            begin_s, end_s = plan.outage(reading.device)
            # A node looks the reading up in the store.
            if plan.slack_s and begin_s - 1 <= at_s < end_s + WATCHED_S:
                at_s = int(end_s) + WATCHED_S
            yield Correction(at_s, reading, value)


def _kills(dice: Random, plan: Plan, causes_s: list[int]) -> Iterator[Fault]:
    """Yield kills at about the times of the repairs. A handler would repeat events."""
    numbers = [number for number, consumer in enumerate(plan.consumers) if not consumer.is_handler]
    for at_s in dice.sample(causes_s, min(len(causes_s), dice.randint(0, 3))):
        yield Fault(at_s + dice.randint(1, 2), "kill", f"worker-{dice.choice(numbers)}")
