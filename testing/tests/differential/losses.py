"""Derives from a plan alone which readings are lost, and where its results may have gaps and taints.

All times are seconds since the start of the plan.
"""

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final, NamedTuple

from testing.tests.differential.oracle import INVALID, LANDLORD, METERS, MOVER, Stage
from testing.tests.differential.outputs import Output
from testing.tests.differential.pipelines import TIME_WINDOWS, delay_s
from testing.tests.differential.plan import QUIET_S, STEP_S, VICTIM, Fault, Plan, Reading

STATELESS: Final = ("map", "filter", "key_by", "check", "union")
#: The stages whose results depend only on the rows that are at most `delay_s` away.
_BOUNDED: Final = (*STATELESS, "handler", "join", "lookup", "sample", *TIME_WINDOWS)
#: The losses that take the outbox of a device with them.
DISK_LOSSES: Final = ("retire", "replace", "restore")
#: By loss: the causes of its gaps. A lookup drops the readings whose row was lost with a disk.
CAUSES: Final = {
    "lose": ("lost", "input_lost", "before_start"),
    "dead letter": ("dead_letter",),
    "reject": ("source",),
    "omit row": ("dropped",),
    "shed": ("state_limit",),
    "step clock": ("clock_step",),
    "overstay": ("offline", "behind"),
    "retire": ("retired", "dropped"),
    "replace": ("retired", "dropped"),
    "restore": ("lost", "input_lost", "repeat", "dropped"),
}


class Span(NamedTuple):
    """Rows of one device, or of all, between two times."""

    device: str | None
    since_s: float
    until_s: float

    def has(self, device: str | None, time_s: float) -> bool:
        return self.device in (None, device) and self.since_s <= time_s <= self.until_s


def is_shared(plan: Plan, stages: Sequence[Stage]) -> bool:
    """Return whether any device may contribute to a result."""
    return plan.layout == "shared keys" or any(stage.by in ("all", "key", "customer") for stage in stages)


def _owners(plan: Plan, stages: Sequence[Stage], device: str | None) -> list[str | None]:
    """Return the devices or customers whose results may depend on a device. None stands for all."""
    if is_shared(plan, [stage for stage in stages if not (stage.waits_for_writers and stage.by != "all")]):
        return [None]
    if plan.layout == "fleet" and next((s.by for s in stages if s.by not in ("", "parity")), "") == "key":
        # The devices have the same keys.
        return [None]
    is_moved = device == MOVER and any(stage.by == "customer" for stage in stages)
    return [device, LANDLORD] if is_moved else [device]


def affected(
    plan: Plan, stages: Sequence[Stage], spans: Iterable[Span], *, has_state: bool = True
) -> list[Span]:
    """Return the results that can depend on some readings.

    :param has_state: whether to include those that depend on them only through the state of a key
    """
    reach_s = sum(map(delay_s, stages)) + 1
    is_bounded = all(stage.kind in _BOUNDED and stage.aggregate not in METERS for stage in stages)
    # The empty windows of a missing reading count only in the stages after them.
    # Those after a tainted result of an earlier stage are tainted themselves.
    has_tainted_input = any(stage.kind not in STATELESS for stage in stages[:-1])
    empty_s = sum(
        stage.expire_s for stage in (stages if has_tainted_input else stages[:-1]) if stage.is_outer
    )
    # One state has all open buckets of a key.
    before_s = inf if any(stage.kind == "buckets" for stage in stages) else reach_s
    return [
        Span(
            owner,
            since_s - before_s,
            until_s + reach_s + empty_s if is_bounded or not has_state else inf,
        )
        for device, since_s, until_s in spans
        for owner in _owners(plan, stages, device)
    ]


def with_empty_windows(stages: Sequence[Stage], spans: Iterable[Span]) -> list[Span]:
    """Add the empty windows that follow missing results, because they are missing, too."""
    empty_s = sum(stage.expire_s for stage in stages if stage.is_outer)
    return [span._replace(until_s=span.until_s + empty_s) for span in spans]


def _proven_s(plan: Plan, device: str, at_s: float) -> float:
    """Return up to which time all origins of a device were certainly stored at a moment."""
    begin_s, end_s = plan.outage(device)
    at_s = begin_s if begin_s <= at_s <= end_s + plan.slack_s else at_s
    last = {
        (own.side, own.key if plan.layout == "source" else None): own.event_s
        for own in plan.readings(device)
        if own.event_s <= own.at_s < at_s - plan.slack_s
    }
    count = len(plan.timed_sides) * (2 if plan.layout == "source" else 1)
    return min(last.values()) - plan.age_s(device) if len(last) == count else -inf


def gaps(plan: Plan) -> Iterator[Span]:
    """Yield the readings whose completeness the injected faults put in doubt."""
    for step in plan.steps:
        if isinstance(step, Reading) and step.value == INVALID:
            yield Span(step.device, step.event_s, step.event_s)
        if not isinstance(step, Fault):
            continue
        if step.what == "shed":
            yield Span(None, -inf, inf)
        elif step.what == "omit row":
            yield Span(step.who, -inf, inf)
        elif step.what == "reject":
            yield Span(
                None, min(_proven_s(plan, name, step.at_s) for name in plan.clocks), step.at_s + plan.slack_s
            )
        elif step.what == "step clock":
            yield Span(step.who, _proven_s(plan, step.who, step.at_s) - STEP_S, inf)
        elif step.what == "overstay":
            yield Span(
                step.who, _proven_s(plan, step.who, step.at_s), plan.outage(step.who)[1] + plan.slack_s
            )
        elif step.what in ("lose", "retire", "replace", "restore"):
            # On a shared route, the lost readings may have had any key.
            owner = step.who if plan.layout == "fleet" else None
            images = (own.at_s for own in plan.frame if isinstance(own, Fault) and own.what == "image")
            since_s = _proven_s(plan, step.who, next(images, step.at_s))
            if step.what in ("replace", "restore") and any(stage.kind == "lookup" for stage in plan.stages):
                # The device may also have lost versions of its table, whose age is unbounded.
                yield Span(owner, 0, inf)
            until_s = max([step.at_s, *(reading.at_s for reading in most_lost(plan))]) + plan.slack_s
            yield Span(owner, since_s, until_s)


def planned_gaps(output: Output, *, has_state: bool = True) -> list[Span]:
    """Return the results of an output that may be tainted, or in a gap. See `affected`."""
    plan = output.plan
    spans = list(gaps(plan))
    if output.is_repaired and (plan.loss == "overstay" or plan.is_redriven):
        # The gap is filled.
        return []
    if plan.loss == "shed":
        (worker,) = (step.who for step in plan.frame if isinstance(step, Fault) and step.what == "shed")
        spans = spans if worker in output.workers else []
    if plan.loss == "overstay" and len(output.workers) > 1:
        # Behind a route, the gap lasts until a checkpoint has stored its end.
        spans = [span._replace(until_s=inf) for span in spans]
    if not has_state and plan.age_s(VICTIM):
        # With a maximum age, only the reports of a device prove its progress.
        spans = [span._replace(since_s=span.since_s - QUIET_S) for span in spans]
        faults = (step for step in plan.frame if isinstance(step, Fault))
        lost_s = (fault.at_s for fault in faults if fault.what in ("lose", "image", *DISK_LOSSES))
        # The first reading after a pause has had no report yet.
        begin_s, end_s = plan.outage(VICTIM)
        online_s = (begin_s if begin_s <= at_s <= end_s else at_s for at_s in lost_s)
        for reported_s in (_proven_s(plan, VICTIM, at_s - QUIET_S) for at_s in online_s):
            spans = [span._replace(since_s=min(span.since_s, reported_s)) for span in spans]
    return affected(plan, output.stages, spans, has_state=has_state)


def _frames_with(plan: Plan, lost: Reading) -> list[list[Reading]]:
    """Return the runs of readings that may be in one frame with a given one, beginning with the shortest."""
    begin_s, end_s = plan.outage(VICTIM)
    if not begin_s - plan.slack_s <= lost.at_s <= end_s + plan.slack_s:
        begin_s = end_s = lost.at_s
    near = [
        own
        for own in plan.readings(VICTIM)
        if own.side == 0 and begin_s - plan.slack_s <= own.at_s <= end_s + plan.slack_s
    ]
    place = next(place for place, own in enumerate(near) if own is lost)
    runs = (near[first : last + 1] for first in range(place + 1) for last in range(place, len(near)))
    return sorted(runs, key=len)


def most_lost(plan: Plan) -> list[Reading]:
    """Return all readings that may be lost."""
    return max(possible_losses(plan), key=len)


def possible_losses(plan: Plan) -> list[list[Reading]]:
    """Return the readings that never reach the first stage, once for each way in which a run can go.

    There are several only in a mesh, where a device takes time to store a reading, and frames have several.
    """
    if plan.loss in ("lose", "reject", "dead letter") and not plan.is_redriven:
        (lost,) = (step for step in plan.frame if isinstance(step, Reading) and step.side == 0)
        return _frames_with(plan, lost) if plan.loss == "lose" and plan.slack_s else [[lost]]
    if plan.loss not in DISK_LOSSES:
        return [[]]
    times_s = {step.what: step.at_s for step in plan.frame if isinstance(step, Fault)}
    at_s = times_s[plan.loss]
    begin_s, end_s = plan.outage(VICTIM)
    since_s = (begin_s if begin_s <= at_s <= end_s + plan.slack_s else at_s) - plan.slack_s
    # In a mesh, the image has the outbox of its time.
    since_s = max(since_s, times_s.get("image", -inf)) if plan.slack_s else since_s
    own = (step for step in plan.steps if isinstance(step, Reading) and step.device == VICTIM)
    unsent = [reading for reading in own if since_s <= reading.at_s < at_s]
    return [unsent[first:] for first in range(len(unsent) + 1 if plan.slack_s else 1)]
