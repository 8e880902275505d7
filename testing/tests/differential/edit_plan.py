"""Adds an edit of the program and a backfill to a plan.

In a mesh, the nodes of the consumer may be replaced too, and nothing is rewound. On the engine, whose driver
stands in for the code that deploys, one rewind has to correct both.
"""

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Final

from testing.tests.differential.late_plan import ARCHIVE_AGES_S
from testing.tests.differential.oracle import Stage
from testing.tests.differential.pipelines import (
    KINDS,
    TIME_WINDOWS,
    Stream,
    delay_s,
    draw_stages,
    needs_ascending_times,
)
from testing.tests.differential.plan import IDLE_S, WATCHED_S, Edit, Fault, Plan, Reading, Rewind, Variant

EDITS: Final = ("added", "removed", "changed", "input", "field", "function", "keys")
#: The further consumers of a plan in a mesh, each of which has another edit.
VARIANTS: Final = 8
#: The stages whose results do not depend on where a backfill is in the store.
_SORTING: Final = (*TIME_WINDOWS, "session", "join", "sorted_scan", "sorted_tours")
_REMOVED: Final = (Stage("filter"), Stage("scan"), Stage("distinct"), Stage("tumbling", 4, aggregate="sum"))

_Stages = tuple[Stage, ...]


def with_edits(plan: Plan) -> Plan:
    """:param plan: one that was drawn with rewinds, which this replaces"""
    dice = Random(f"edits {plan.seed}")
    inputs = list(_inputs(plan))
    edits = [
        own for number, consumer in enumerate(plan.consumers) for own in _edits(number, consumer.stages, dice)
    ]
    edit, stages = _draw([*inputs, *edits], dice)
    consumers = list(plan.consumers)
    consumers[edit.consumer] = consumers[edit.consumer]._replace(stages=stages)
    backfill = list(_backfill(plan, dice))
    since_s = dice.choice((None, min([0, *(reading.event_s for reading in backfill)]) - 60))
    plan = replace(
        plan,
        consumers=tuple(consumers),
        frame=(*plan.frame, Fault(dice.choice(plan.busy_s), "deploy", f"worker-{edit.consumer}")),
        body=(*plan.body, *backfill),
        rewinds=(Rewind(plan.horizon_s + 2 * WATCHED_S, 0, consumers[0].stages, since_s),),
        edit=edit._replace(has_backfill=bool(backfill)),
    )
    return plan if plan.driver == "engine" else _without_rewind(plan, dice)


def _without_rewind(plan: Plan, dice: Random) -> Plan:
    assert plan.edit is not None
    edit = plan.edit._replace(replaces_after=dice.choice(("", "", "", "stop", "crash")))
    if edit.replaces_after and dice.random() < 0.6:
        edit = edit._replace(kind="none", old_stages=plan.consumers[edit.consumer].stages)
    else:
        edit = edit._replace(old_stages=(*edit.old_stages, Stage("mark")))
    variants = tuple(_variant(plan, dice) for _ in range(VARIANTS))
    delays_s = max(sum(map(delay_s, own.stages)) for own in variants)
    # The plan was drawn with time for the origins of a rewind to end.
    close_s = plan.close_s - 2 * IDLE_S * (plan.close_s > plan.horizon_s + 2 * IDLE_S)
    close_s += 2 * max(0, delays_s - sum(map(delay_s, plan.stages)))
    return replace(plan, rewinds=(), edit=edit._replace(variants=variants), close_s=close_s)


def _variant(plan: Plan, dice: Random) -> Variant:
    """Draw a pipeline of one consumer, so that an edited stage can be followed by any other."""
    stream = Stream(
        has_devices=plan.layout == "fleet",
        has_keys=any(isinstance(step, Reading) and step.key for step in plan.body),
        has_order=plan.layout != "shared keys",
        disorder_s=plan.disorder_s,
        right_disorder_s=plan.disorder_s,
        has_wrong_date="wrong date" in plan.clocks.values(),
        is_ahead="ahead" in plan.clocks.values(),
    )
    kinds = tuple(kind for kind in KINDS if kind not in ("join", "lookup", "calendar"))
    # One device may write the second input of a union.
    first = [stage for stage in plan.stages[:1] if stage.kind == "union"]
    while True:
        stages = (*first, *draw_stages(dice, stream, kinds))
        is_timed = any(stage.span for stage in stages)
        if is_timed and not (needs_ascending_times(stages) and any(own.cause for own in plan.late)):
            edit, stages = _draw(list(_edits(0, stages, dice)), dice)
            return Variant(edit.kind, (*edit.old_stages, Stage("mark")), stages)


def _draw(choices: list[tuple[Edit, _Stages]], dice: Random) -> tuple[Edit, _Stages]:
    kinds = sorted({edit.kind for edit, _ in choices})
    (kind,) = dice.choices(kinds, [3 if kind == "changed" else 1 for kind in kinds])
    return dice.choice([own for own in choices if own[0].kind == kind])


def _inputs(plan: Plan) -> Iterator[tuple[Edit, _Stages]]:
    if plan.layout != "source" and len(plan.timed_sides) == 1:
        stages = plan.consumers[0].stages
        yield Edit("input", 0, stages), (Stage("union"), *stages)


def _edits(number: int, stages: _Stages, dice: Random) -> Iterator[tuple[Edit, _Stages]]:
    """Yield the possible edits of a consumer, each with the stages after it."""
    for place, stage in enumerate(stages):
        before, after = stages[:place], stages[place + 1 :]
        if stage.kind == "union":
            continue
        yield Edit("added", number, (*before, *after) or (Stage("filter"),)), stages
        yield Edit("removed", number, (*before, dice.choice(_REMOVED), stage, *after)), stages
        edited = (Stage("wrong_map"), *[stage] * (stage.kind != "map"))
        yield Edit("function", number, (*before, *edited, *after)), stages
        step = stage.slide_s if stage.kind == "hopping" else 1
        for span in sorted({2 * stage.span, stage.span - step}) if stage.span else ():
            yield Edit("changed", number, (*before, replace(stage, span=span), *after)), stages
        if stage.kind == "key_by" and stage.by != "all":
            yield Edit("keys", number, (*before, replace(stage, by="all"), *after)), stages
        if stage.aggregate and not stage.in_python:
            old, new = ((*before, replace(stage, fields=fields), *after) for fields in (1, 2))
            yield Edit("field", number, old), new


def _backfill(plan: Plan, dice: Random) -> Iterator[Reading]:
    """Yield the archive of a device that sets its own times."""
    kinds = [stage.kind for stage in plan.stages if stage.kind not in ("map", "filter", "key_by")]
    timed = [step for step in plan.body if isinstance(step, Reading) and step.time_s is not None]
    if not (timed and kinds and kinds[0] in _SORTING):
        return
    last = dice.choice(timed)
    # The table of a lookup begins with the plan.
    age_s = 0 if "lookup" in kinds else dice.choice(ARCHIVE_AGES_S)
    earlier_s = [second for second in plan.busy_s if second <= last.at_s]
    for reading in dice.choices([own for own in timed if own.device == last.device], k=dice.randint(1, 12)):
        yield reading._replace(at_s=last.at_s, time_s=dice.choice(earlier_s) - age_s, cause="backfill")
