"""Adds to a plan: keys that wait only for their writers, totals so far, shifts and erasures.

It has random numbers of its own, so the rest of the plan stays as it is.
"""

from dataclasses import replace
from datetime import UTC, datetime
from random import Random
from typing import Final

from testing.tests.differential.oracle import SECOND, Stage
from testing.tests.differential.pipelines import TIME_WINDOWS, is_repaired
from testing.tests.differential.plan import WATCHED_S, Correction, Fault, Plan, Reading

#: A minute before the clocks of Oslo go forward, and back.
_CLOCK_CHANGES: Final = (datetime(2030, 3, 31, 0, 59, tzinfo=UTC), datetime(2030, 10, 27, 0, 59, tzinfo=UTC))
#: Each start of a plan is a minute before one of these in some zone. 02:30 is skipped or repeated in Oslo.
_ORIGINS: Final = ("", "01:00", "02:00", "02:30", "03:00", "04:45", "06:00", "06:45", "23:00")


def suits_billing(plan: Plan) -> bool:
    """Return whether a plan has a calendar window, or a stage behind a `key_by` that combines devices."""
    stages = plan.stages
    return any(stage.kind == "calendar" for stage in stages) or any(
        stage.by in ("all", "key") for stage in stages[:-1]
    )


def with_billing(plan: Plan) -> Plan:
    dice = Random(f"billing {plan.driver} {plan.seed}")
    # The wrong stages of a rewind have the time of the start.
    if plan.driver == "engine" and not plan.rewinds and dice.random() < 0.6:
        plan = replace(plan, start_ns=int(dice.choice(_CLOCK_CHANGES).timestamp()) * SECOND)
    moved_s = plan.start_ns // SECOND + dice.choice(plan.busy_s)
    # By identity, so that a wrong version has the same choices.
    drawn = {id(stage): _drawn(dice, stage, moved_s) for stage in plan.stages}

    def changed(stages: tuple[Stage, ...]) -> tuple[Stage, ...]:
        return tuple(drawn.get(id(stage), stage) for stage in stages)

    return replace(
        plan,
        consumers=tuple(own._replace(stages=changed(own.stages)) for own in plan.consumers),
        rewinds=tuple(own._replace(wrong_stages=changed(own.wrong_stages)) for own in plan.rewinds),
    )


def with_erasure(plan: Plan) -> Plan:
    """Erase one key of a device when all readings are stored. Calendar windows are still open then."""
    dice = Random(f"erasure {plan.seed}")
    readings = [step for step in plan.body if isinstance(step, Reading) and step.side == 0]
    # A source does not tell the ids of its events, and a handler gets no corrections.
    is_direct = plan.layout != "source" and not plan.consumers[0].is_handler
    is_plain = not (plan.loss or plan.rewinds)
    if not (
        plan.driver in ("mesh", "gateway")
        and is_direct
        and is_plain
        and is_repaired(plan.stages)
        and readings
    ):
        return plan
    chosen = dice.choice(readings)
    erased = (
        own
        for own in readings
        if own.key == chosen.key and (own.device == chosen.device or plan.layout != "fleet")
    )
    at_s = max(step.at_s for step in plan.steps if isinstance(step, Fault | Correction)) + WATCHED_S
    erasures = [Correction(at_s, own, None, is_erasure=True) for own in erased]
    # An erasure does not reach a closed period.
    frame = tuple(step for step in plan.frame if not (isinstance(step, Fault) and step.what == "close"))
    close_s = max(plan.close_s, at_s + WATCHED_S)
    return replace(plan, frame=frame, body=(*plan.body, *erasures), close_s=close_s, closed_s=None)


def _drawn(dice: Random, stage: Stage, moved_s: int) -> Stage:
    if stage.by in ("all", "key") and dice.random() < 0.7:
        stage = replace(stage, by="customer", span=moved_s)
    if stage.by not in ("", "parity"):
        stage = replace(stage, waits_for_writers=stage.by == "customer" or dice.random() < 0.8)
    if stage.kind in TIME_WINDOWS:
        stage = replace(stage, update_every_s=dice.choice((0, 1, 3)))
    if stage.kind == "calendar":
        zone = dice.choice((stage.zone, "Europe/Oslo"))
        stage = replace(stage, zone=zone, hours=dice.choice((0, 1, 8, 12)), origin=dice.choice(_ORIGINS))
    return stage
