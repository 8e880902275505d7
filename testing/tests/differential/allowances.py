"""Derives from a plan alone which results may be tainted, incomplete or early, and when they are due.

All times are seconds since the start of the plan.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from math import inf
from typing import Final, NamedTuple

from testing.tests.differential.link_plan import link_node
from testing.tests.differential.oracle import INVALID, METERS, Row, Stage, results
from testing.tests.differential.pipelines import TIME_WINDOWS, TIMERS, delay_s
from testing.tests.differential.plan import HOME, STEP_S, UNDECLARED, VICTIM, WATCHED_S, Fault, Plan, Reading

_STATELESS: Final = ("map", "filter", "key_by", "check", "union")
#: The stages whose results depend only on the rows that are at most `delay_s` away.
_BOUNDED: Final = (*_STATELESS, "handler", "join", "lookup", "sample", *TIME_WINDOWS)
#: What the bound for timers allows besides twice their delay and the maximum age.
_MARGIN_S: Final = 7


class Span(NamedTuple):
    """Rows of one device, or of all, between two times."""

    device: str | None
    since_s: float
    until_s: float

    def has(self, device: str | None, time_s: float) -> bool:
        return self.device in (None, device) and self.since_s <= time_s <= self.until_s


def is_shared(plan: Plan, stages: Sequence[Stage]) -> bool:
    """Return whether any device may contribute to a result."""
    return plan.layout == "shared keys" or any(stage.by in ("all", "key") for stage in stages)


def affected(plan: Plan, stages: Sequence[Stage], spans: Iterable[Span]) -> list[Span]:
    """Return the results that can depend on some readings."""
    reach_s = sum(map(delay_s, stages)) + 1
    is_bounded = all(stage.kind in _BOUNDED and stage.aggregate not in METERS for stage in stages)
    # The empty windows of a missing reading count only in the stages after them.
    # Those after a tainted result of an earlier stage are tainted themselves.
    has_tainted_input = any(stage.kind not in _STATELESS for stage in stages[:-1])
    empty_s = sum(
        stage.expire_s for stage in (stages if has_tainted_input else stages[:-1]) if stage.is_outer
    )
    # One state has all open buckets of a key.
    before_s = inf if any(stage.kind == "buckets" for stage in stages) else reach_s
    return [
        Span(
            None if is_shared(plan, stages) else device,
            since_s - before_s,
            until_s + reach_s + empty_s if is_bounded else inf,
        )
        for device, since_s, until_s in spans
    ]


def _readings(plan: Plan, device: str) -> list[Reading]:
    return [
        step for step in plan.steps if isinstance(step, Reading) and step.device == device and step.side < 2
    ]


def _outage(plan: Plan, who: str) -> tuple[float, float]:
    faults = [step for step in plan.steps if isinstance(step, Fault) and step.who == who]
    begin_s = next((fault.at_s for fault in faults if fault.what == "disconnect"), inf)
    ends = (fault.at_s for fault in faults if fault.what == "reconnect" and fault.at_s > begin_s)
    return begin_s, next(ends, inf)


def _proven_s(plan: Plan, device: str, at_s: float) -> float:
    """Return up to which time all origins of a device were certainly stored at a moment."""
    begin_s, end_s = _outage(plan, device)
    at_s = begin_s if begin_s <= at_s <= end_s + plan.slack_s else at_s
    last = {
        (own.side, own.key if plan.layout == "source" else None): own.event_s
        for own in _readings(plan, device)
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
                step.who, _proven_s(plan, step.who, step.at_s), _outage(plan, step.who)[1] + plan.slack_s
            )
        elif step.what in ("lose", "retire", "replace", "restore"):
            images = (own.at_s for own in plan.frame if isinstance(own, Fault) and own.what == "image")
            since_s = _proven_s(plan, step.who, next(images, step.at_s))
            if step.what in ("replace", "restore") and any(stage.kind == "lookup" for stage in plan.stages):
                # The device may also have lost versions of its table, whose age is unbounded.
                yield Span(step.who, 0, inf)
            yield Span(None if plan.layout == "source" else step.who, since_s, step.at_s + plan.slack_s)


def unannounced(plan: Plan, stages: Sequence[Stage]) -> Iterator[Span]:
    """Yield the readings that may come after their results, because no reader could know of their origin."""
    has_join = any(stage.kind == "join" for stage in stages)
    before = list(takewhile(lambda stage: stage.kind in ("map", "filter"), stages))
    for device in plan.clocks if is_shared(plan, stages) or has_join else ():
        begin_s, end_s = _outage(plan, device)
        replaced = (own for own in plan.frame if isinstance(own, Fault) and own[1:] == ("replace", device))
        replaced_s = next((fault.at_s for fault in replaced), inf)
        known_s: dict[tuple[int, str | None, bool], float] = {}
        for own in _readings(plan, device):
            # A successor is another writer.
            origin = own.side, own.key if plan.layout != "fleet" else None, own.at_s >= replaced_s
            stored_s = end_s if begin_s - plan.slack_s <= own.at_s < end_s else own.at_s
            if not is_shared(plan, stages) and plan.layout == "fleet":
                # The device announces its backlog on both routes before it sends any.
                stored_s = own.at_s
            if plan.declared_sides(device):
                stored_s = min(stored_s, begin_s)
            if plan.layout == "shared keys" and not results(before, [Row(None, own.key, 0, own.value)], []):
                # A reading that is filtered out does not tell the next stage who writes its key.
                continue
            if own.event_s < known_s.setdefault(origin, stored_s + plan.slack_s + plan.lead_s):
                yield Span(device, own.event_s, own.event_s)


def unannounced_failures(plan: Plan, stages: Sequence[Stage]) -> Iterator[Span]:
    """Yield those of them that are dead letters. They reach no stage that could report them as late."""
    failed = {
        Span(VICTIM, own.event_s, own.event_s) for own in _readings(plan, VICTIM) if own.value == INVALID
    }
    return (span for span in unannounced(plan, stages) if span in failed)


def follows_store(stages: Sequence[Stage]) -> bool:
    """Return whether a replay takes the readings in the order of the store, like the first run.

    Windows, joins and sorting stages wait for the writers that a replay has yet to read. A `process` that
    does not sort cannot, because its results depend on when its timers fire between its values.
    """
    # After `key_by`, a key waits for all origins, and so for those writers.
    first = next(
        (stage for stage in stages if stage.kind not in ("map", "filter", "check", "lookup", "union")), None
    )
    return first is not None and first.kind == "buckets" and not first.out_of_orderness_s


def unpaced(plan: Plan, stages: Sequence[Stage]) -> Iterator[Span]:
    """Yield the unannounced readings for which `process` fires timers at once, ahead of a later timer."""
    timed = [stage for stage in stages if stage.kind not in _STATELESS]
    if follows_store(timed) and any(stage.kind in TIMERS for stage in timed[1:]):
        yield from unannounced(plan, stages)


def never_announced(plan: Plan) -> Iterator[Span]:
    """Yield the readings that were lost before their origin had stored anything, or anything of their key."""
    if plan.loss in ("retire", "replace", "restore"):
        yield from (gap for gap in gaps(plan) if gap.since_s == -inf or _is_restored_unseen(plan))
    # Without a device, only a stored reading says that a key belongs to a writer. That matters only if
    # another writer, or the other input of a join, gives the key a result.
    # It also matters if the known keys of a source are ahead, because its gap begins at their watermark.
    is_ahead = plan.layout == "source" and "ahead" in plan.clocks.values()
    if plan.layout == "shared keys" or is_ahead or (plan.layout != "fleet" and len(plan.timed_sides) > 1):
        lost = _lost(plan)
        stored = set[tuple[int, str | None]]()
        for own in _readings(plan, VICTIM):
            if own not in lost:
                stored.add((own.side, own.key))
            elif (own.side, own.key) not in stored:
                yield Span(VICTIM, own.event_s, own.event_s)


def _is_restored_unseen(plan: Plan) -> bool:
    """Return whether a device was offline from its image until its restore, so that no trace is left."""
    faults = (step for step in plan.frame if isinstance(step, Fault) and step.what in ("image", "restore"))
    times_s = [fault.at_s for fault in faults]
    begin_s, end_s = _outage(plan, VICTIM)
    return bool(times_s) and begin_s <= min(times_s) and max(times_s) <= end_s


def _lost(plan: Plan) -> list[Reading]:
    """Return the readings that are lost on their way to the store, or with the outbox of their device."""
    if plan.loss in ("lose", "reject"):
        return [step for step in plan.frame if isinstance(step, Reading) and step.side == 0]
    if plan.loss not in ("retire", "replace", "restore"):
        return []
    (at_s,) = (step.at_s for step in plan.frame if isinstance(step, Fault) and step.what == plan.loss)
    begin_s, end_s = _outage(plan, VICTIM)
    since_s = begin_s if begin_s <= at_s <= end_s + plan.slack_s else at_s
    return [own for own in _readings(plan, VICTIM) if since_s - plan.slack_s <= own.at_s < at_s]


def refilled(plan: Plan) -> Iterator[Span]:
    """Yield the readings that a refill stores in a second order. Two readers may each see another one."""
    for fault in plan.steps:
        if isinstance(fault, Fault) and fault.what == "refill":
            for device in plan.clocks:
                readings = (own for own in _readings(plan, device) if own.at_s <= fault.at_s + plan.slack_s)
                yield from (Span(None, own.event_s, own.event_s + 1) for own in readings)


def may_be_early(plan: Plan, stages: Sequence[Stage], device: str | None) -> bool:
    """Return whether a timer may fire by the clock of a writer."""
    ages = plan.ages.values() if is_shared(plan, stages) else [plan.ages[device or ""]]
    return UNDECLARED in ages and any(stage.kind in TIMERS for stage in stages)


def may_be_too_early(plan: Plan, stages: Sequence[Stage], device: str | None) -> bool:
    """Return whether such a timer may fire before an event that it should have waited for."""
    timed = [stage for stage in stages if stage.kind not in _STATELESS]
    is_direct = not any(stage.kind in TIMERS for stage in timed[1:]) and not is_shared(plan, stages)
    is_prompt = plan.clocks.get(device or "") == "right" and not plan.disorder_s and plan.layout != "source"
    return may_be_early(plan, stages, device) and not (is_direct and is_prompt and plan.driver == "engine")


def due_s(plan: Plan, device: str | None, time_s: float) -> float:
    """Return when a result of all stages must have appeared. Infinity if nothing promises that."""
    stages = plan.stages
    kinds = {stage.kind for stage in stages}
    if is_shared(plan, stages) or kinds & {"join", "lookup"} or plan.loss or device is None:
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
    last_s = max((own.at_s for own in _readings(plan, device) if own.at_s <= time_s), default=0)
    at_s = 2 * passed_s - last_s + _MARGIN_S
    outages = (_outage(plan, who) for who in (device, "link"))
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
