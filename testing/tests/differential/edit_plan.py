"""Adds an edit of the program and a backfill to a plan, and one rewind that has to correct both."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Final

from testing.tests.differential.late_plan import ARCHIVE_AGES_S
from testing.tests.differential.oracle import Stage
from testing.tests.differential.pipelines import TIME_WINDOWS
from testing.tests.differential.plan import WATCHED_S, Edit, Fault, Plan, Reading, Rewind

EDITS: Final = ("added", "removed", "changed", "input", "field")
#: The stages whose results do not depend on where a backfill is in the store.
_SORTING: Final = (*TIME_WINDOWS, "session", "join", "sorted_scan", "sorted_tours")
_REMOVED: Final = (Stage("filter"), Stage("scan"), Stage("distinct"), Stage("tumbling", 4, aggregate="sum"))

_Stages = tuple[Stage, ...]


def with_edits(plan: Plan) -> Plan:
    """:param plan: one that was drawn with rewinds, which this replaces"""
    dice = Random(f"edits {plan.seed}")
    choices = list(_edits(plan, dice))
    kind = dice.choice(sorted({edit.kind for edit, _ in choices}))
    edit, stages = dice.choice([choice for choice in choices if choice[0].kind == kind])
    consumers = list(plan.consumers)
    consumers[edit.consumer] = consumers[edit.consumer]._replace(stages=stages)
    backfill = list(_backfill(plan, dice))
    since_s = dice.choice((None, min([0, *(reading.event_s for reading in backfill)]) - 60))
    return replace(
        plan,
        consumers=tuple(consumers),
        frame=(*plan.frame, Fault(dice.choice(plan.busy_s), "deploy", f"worker-{edit.consumer}")),
        body=(*plan.body, *backfill),
        rewinds=(Rewind(plan.horizon_s + 2 * WATCHED_S, 0, consumers[0].stages, since_s),),
        edit=edit._replace(has_backfill=bool(backfill)),
    )


def _edits(plan: Plan, dice: Random) -> Iterator[tuple[Edit, _Stages]]:
    """Yield the possible edits, each with the stages after it."""
    if plan.layout != "source" and len(plan.timed_sides) == 1:
        stages = plan.consumers[0].stages
        yield Edit("input", 0, stages), (Stage("union"), *stages)
    for number, consumer in enumerate(plan.consumers):
        stages = consumer.stages
        for place, stage in enumerate(stages):
            before, after = stages[:place], stages[place + 1 :]
            yield Edit("added", number, (*before, *after) or (Stage("filter"),)), stages
            yield Edit("removed", number, (*before, dice.choice(_REMOVED), stage, *after)), stages
            if stage.span:
                yield Edit("changed", number, (*before, replace(stage, span=2 * stage.span), *after)), stages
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
