"""`ALLOWANCES`: every exception to the rule for results, with its reason.

Each applies to the rows that follow from the plan alone. Nothing that a run reports can widen one. All times
are seconds since the start of the plan.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import takewhile
from math import inf
from typing import Final, Literal, NamedTuple

from testing.tests.differential.losses import (
    DISK_LOSSES,
    STATELESS,
    Span,
    affected,
    gaps,
    is_shared,
    most_lost,
    planned_gaps,
    with_empty_windows,
)
from testing.tests.differential.oracle import Row, Stage, results
from testing.tests.differential.outputs import BILLS_COPY, REPLAY, Output
from testing.tests.differential.pipelines import RUNNING, SORTED, TIMERS, has_mixed_order
from testing.tests.differential.plan import COPY, UNDECLARED, VICTIM, Fault, Plan, Reading

_EVERYWHERE: Final = Span(None, -inf, inf)


class Flaw(StrEnum):
    """A way in which a row or a gap breaks the rule."""

    #: These compare with the oracle over the readings that were not lost, so no mark excuses them.
    MISSING = "missing"
    WRONG = "wrong or repeated"
    #: These compare with the oracle over all readings.
    NO_GAP = "missing without a gap"
    NO_TAINT = "wrong without a taint"
    NOT_EARLY = "wrong, and not marked as early"
    TAINTED = "tainted outside a planned gap"
    GAP = "gaps outside a planned one"
    RECOMPUTED = "recomputed without a cause"
    EARLY = "early"
    OUT_OF_ORDER = "marked as out of order"
    PROVISIONAL = "still provisional"
    NOT_AS_AT_HOME = "not as in the original"


_MARKED: Final = (Flaw.MISSING, Flaw.WRONG)
_UNMARKED: Final = (*_MARKED, Flaw.NO_GAP, Flaw.NO_TAINT, Flaw.NOT_EARLY)


class Allowance(NamedTuple):
    #: A `limit` is within the rule. A `bug` breaks it, so a run that needs one is an expected failure.
    kind: Literal["limit", "bug"]
    reason: str
    flaws: Collection[Flaw]
    #: the rows of an output to which it applies
    spans: Callable[[Output], Iterable[Span]]


def _unannounced(plan: Plan, stages: Sequence[Stage]) -> Iterator[Span]:
    """Yield the readings that may come after their results, because no reader could know of their origin."""
    if is_shared(plan, stages) and any(stage.waits_for_writers for stage in stages):
        # A key knows of an origin only from its first row, which may be that of a window.
        yield _EVERYWHERE
    has_join = any(stage.kind == "join" for stage in stages)
    # The announcement of a backlog reaches only the first stage that waits.
    is_join_first = next((stage.kind for stage in stages if stage.kind not in STATELESS), "") == "join"
    before = list(takewhile(lambda stage: stage.kind in ("map", "filter"), stages))
    for device in plan.clocks if is_shared(plan, stages) or has_join else ():
        begin_s, end_s = plan.outage(device)
        replaced = (own for own in plan.frame if isinstance(own, Fault) and own[1:] == ("replace", device))
        replaced_s = next((fault.at_s for fault in replaced), inf)
        known_s: dict[tuple[int, str | None, bool], float] = {}
        for own in plan.readings(device):
            # A successor is another writer.
            origin = own.side, own.key if plan.layout != "fleet" else None, own.at_s >= replaced_s
            stored_s = end_s if begin_s - plan.slack_s <= own.at_s < end_s else own.at_s
            if not is_shared(plan, stages) and plan.layout == "fleet" and is_join_first:
                # The device announces its backlog on both routes before it sends any.
                stored_s = own.at_s
            if plan.declared_sides(device):
                stored_s = min(stored_s, begin_s)
            if plan.layout == "shared keys" and not results(before, [Row(None, own.key, 0, own.value)], []):
                # A reading that is filtered out does not tell the next stage who writes its key.
                continue
            if own.event_s < known_s.setdefault(origin, stored_s + plan.slack_s + plan.lead_s):
                yield Span(device, own.event_s, own.event_s)


def _follows_store(stages: Sequence[Stage]) -> bool:
    """Return whether a replay takes the readings in the order of the store, like the first run.

    Windows, joins and sorting stages wait for the writers that a replay has yet to read. A `process` that
    does not sort cannot, because its results depend on when its timers fire between its values. Nor
    can a key that waits only for its writers, if it gets the results of an earlier stage.
    """
    timed = [place for place, stage in enumerate(stages) if stage.kind not in STATELESS]
    if any(stage.waits_for_writers for stage in stages[min(timed, default=len(stages)) :]):
        return True
    # After `key_by`, a key waits for all origins, and so for those writers.
    stages = [stage for stage in stages if not stage.waits_for_writers]
    first = next(
        (stage for stage in stages if stage.kind not in ("map", "filter", "check", "lookup", "union")), None
    )
    return first is not None and first.kind == "buckets" and not first.out_of_orderness_s


def _never_announced(plan: Plan) -> Iterator[Span]:
    """Yield the readings that were lost before their origin had stored anything, or anything of their key."""
    if plan.loss in DISK_LOSSES:
        yield from (gap for gap in gaps(plan) if gap.since_s == -inf or _is_restored_unseen(plan))
    # Without a device, only a stored reading says that a key belongs to a writer. That matters only if
    # another writer, or the other input of a join, gives the key a result.
    # It also matters if the known keys of a source are ahead, because its gap begins at their watermark.
    is_ahead = plan.layout == "source" and "ahead" in plan.clocks.values()
    if plan.layout == "shared keys" or is_ahead or (plan.layout != "fleet" and len(plan.timed_sides) > 1):
        lost = most_lost(plan)
        stored = set[tuple[int, str | None]]()
        for own in plan.readings(VICTIM):
            if own not in lost:
                stored.add((own.side, own.key))
            elif (own.side, own.key) not in stored:
                yield Span(VICTIM, own.event_s, own.event_s)


def _is_restored_unseen(plan: Plan) -> bool:
    """Return whether a device was offline from its image until its restore, so that no trace is left."""
    faults = (step for step in plan.frame if isinstance(step, Fault) and step.what in ("image", "restore"))
    times_s = [fault.at_s for fault in faults]
    begin_s, end_s = plan.outage(VICTIM)
    return bool(times_s) and begin_s <= min(times_s) and max(times_s) <= end_s


def _refilled(plan: Plan) -> Iterator[Span]:
    """Yield the readings that a refill stores in a second order. Two readers may each see another one."""
    for fault in plan.steps:
        if isinstance(fault, Fault) and fault.what == "refill":
            for device in plan.clocks:
                readings = (own for own in plan.readings(device) if own.at_s <= fault.at_s + plan.slack_s)
                yield from (Span(None, own.event_s, own.event_s + 1) for own in readings)


def _overtaken(plan: Plan) -> Iterator[Span]:
    """Yield the readings that are older than an earlier one of their device."""
    for device in plan.clocks:
        newest_s = -inf
        for own in plan.readings(device):
            if own.event_s < newest_s:
                yield Span(device, own.event_s, own.event_s)
            newest_s = max(newest_s, own.event_s)


def _interleaved(plan: Plan) -> Iterator[Span]:
    """Yield the readings that may be stored after a later one of another device."""
    readings = [own for device in plan.clocks for own in plan.readings(device)]
    for own in readings:
        begin_s, end_s = plan.outage(own.device)
        stored_s = (end_s if begin_s - plan.slack_s <= own.at_s < end_s else own.at_s) + plan.slack_s
        if any(
            it.device != own.device and it.at_s <= stored_s and it.event_s > own.event_s for it in readings
        ):
            yield Span(own.device, own.event_s, own.event_s)


def _in_order_of_arrival(output: Output) -> list[Span]:
    backlog = _gaps_of("overstay")(output)
    missed = [] if output.is_repaired else [*_too_early(output), *backlog]
    if all(stage.by_time for stage in output.stages if stage.kind in RUNNING):
        return missed
    if has_mixed_order(output.stages):
        return [_EVERYWHERE]
    redriven = _behind_gaps(output) if output.plan.is_redriven else []
    return [
        *affected(output.plan, output.stages, _overtaken(output.plan)),
        *_late(output),
        *redriven,
        *missed,
    ]


def _with_wrong_clock(output: Output) -> list[Span]:
    plan = output.plan
    late = [*_overtaken(plan), *(Span(own.device, own.event_s, own.event_s) for own in plan.late)]
    spans = [own for own in late if plan.clocks[own.device or ""] in ("wrong date", "ahead")]
    # A window that is given up has its result before those of earlier dates.
    has_future = not {"wrong date", "ahead"}.isdisjoint(plan.clocks.values())
    is_shed = plan.loss == "shed" and has_future
    spans += gaps(plan) if plan.loss == "step clock" or is_shed else ()
    if is_shared(plan, output.stages) and (has_future or plan.loss == "step clock"):
        spans += _interleaved(plan)
    kinds = [stage.kind for stage in output.stages]
    if spans and any(own in RUNNING and "key_by" in kinds[place:] for place, own in enumerate(kinds)):
        # A repair of the keys behind that needs the states of all keys before it.
        return [_EVERYWHERE]
    return affected(plan, output.stages, spans) if output.has(*RUNNING, *SORTED) else []


def _late(output: Output) -> list[Span]:
    """Return the rows that may be final before all their input is there, in its last version."""
    plan = output.plan
    is_replayed = output.name == REPLAY or plan.is_rewound_at_end
    # A version of a table applies to all later readings.
    spans = [Span(own.device, own.event_s, inf if own.side == 2 else own.event_s) for own in plan.late]
    if not output.is_repaired:
        # In the order of arrival, the readings after a wrong date follow it.
        spans += (Span(own.device, own.at_s, own.at_s) for own in plan.late if own.at_s < own.event_s)
    if any(stage.by_time for stage in output.stages):
        spans += _overtaken(plan)
        spans += _interleaved(plan) if is_shared(plan, output.stages) else ()
        spans += _refilled(plan) if output.name == REPLAY else ()
    if not is_replayed or _follows_store(output.stages):
        spans += _unannounced(plan, output.stages)
        spans += _refilled(plan) if output.name == REPLAY else ()
    return with_empty_windows(output.stages, affected(plan, output.stages, spans))


def _unrepaired(output: Output) -> list[Span]:
    if output.is_repaired:
        return []
    # A rewind sorts late input, but behind a route, that input has become corrections.
    is_sorted = output.plan.is_rewound_at_end and len(output.chain) == 1
    return [*_too_early(output), *(() if is_sorted else _late(output))]


def _behind_gaps(output: Output) -> list[Span]:
    return with_empty_windows(output.stages, affected(output.plan, output.stages, gaps(output.plan)))


def _repaired(output: Output) -> list[Span]:
    return [*_late(output), *_behind_gaps(output), *_early(output)]


def _with_repairs(output: Output) -> list[Span]:
    """A task that is replaying or offline taints its results in an invalid range, and repairs them later."""
    # Behind a route, running state repairs the order that the timers of several keys have mixed.
    sorts_results = has_mixed_order(output.stages) and any(stage.by_time for stage in output.stages)
    return [_EVERYWHERE] * (sorts_results or bool(_repaired(output)))


def _late_and_lost(output: Output) -> list[Span]:
    is_lost = output.plan.loss in ("lose", "restore")
    return [
        Span(gap.device or own.device, max(gap.since_s, own.since_s), min(gap.until_s, own.until_s))
        for gap in (planned_gaps(output) if is_lost else ())
        for own in (*_late(output), *_early(output))
        if None in (gap.device, own.device) or gap.device == own.device
    ]


def _in_gap_of_other(output: Output) -> list[Span]:
    """Return the results of all keys in the times of a gap that has crossed a route without its device."""
    plan = output.plan
    before = [stage for consumer in plan.consumers[: len(output.chain) - 1] for stage in consumer.stages]
    has_devices = plan.layout == "fleet" and all(stage.by != "device" for stage in before)
    is_regrouped = any(stage.by for stage in output.stages) and bool(_late(output))
    if not (((before and not has_devices) or is_regrouped) and output.is_repaired):
        return []
    # A stored gap begins where the reports of its writer end.
    since_s = min((gap.since_s for gap in planned_gaps(output, has_state=False)), default=inf)
    return [Span(None, min(gap.since_s, since_s), gap.until_s) for gap in planned_gaps(output)]


def _stored_after_loss(output: Output) -> list[Span]:
    """Return the results of the backlogs that other writers of a route upload after an event is lost."""
    plan = output.plan
    if output.is_repaired or plan.layout == "fleet" or plan.loss not in ("lose", *DISK_LOSSES):
        return []
    lost_s = min(gap.since_s for gap in gaps(plan))
    outages = ((device, *plan.outage(device)) for device in plan.clocks if device != VICTIM)
    spans = (Span(name, begin_s - plan.slack_s, end_s) for name, begin_s, end_s in outages if lost_s <= end_s)
    return affected(plan, output.stages, (span for span in spans if span.since_s < inf))


def _redriven_upstream(output: Output) -> list[Span]:
    is_behind = len(output.chain) > 1 and output.plan.is_redriven and not output.is_repaired
    return _behind_gaps(output) if is_behind else []


def _lost_unannounced(output: Output) -> list[Span]:
    return affected(output.plan, output.stages, _never_announced(output.plan))


def _lost_unwritten(output: Output) -> list[Span]:
    """Return the results of the lost readings whose meter writes their key with no other one."""
    plan = output.plan
    if not any(stage.waits_for_writers for stage in output.stages):
        return []
    lost = most_lost(plan)
    readings = [own for own in plan.readings(VICTIM) if own.side == 0]
    if plan.loss == "omit row":
        rows = {own.key for own in plan.frame if isinstance(own, Reading) and own.device == VICTIM}
        lost = [own for own in readings if own.key not in rows]

    def stay_of(own: Reading) -> object:
        moves = [
            plan.time_ns(own.event_s) < stage.span_ns for stage in output.stages if stage.by == "customer"
        ]
        return own.key, *moves

    written = {stay_of(own) for own in readings if own not in lost}
    spans = (Span(VICTIM, own.event_s, own.event_s) for own in lost if stay_of(own) not in written)
    return with_empty_windows(output.stages, affected(plan, output.stages, spans))


def _gaps_of(*losses: str) -> Callable[[Output], list[Span]]:
    return lambda output: planned_gaps(output) if output.plan.loss in losses else []


def _partly_counted(output: Output) -> list[Span]:
    if output.has("distinct"):
        return [*planned_gaps(output), *_in_gap_of_other(output)]
    if output.is_repaired:
        return []
    # A replay waits for a backlog that is in the store.
    is_waiting = output.name == REPLAY and not _follows_store(output.stages)
    return _gaps_of(
        "step clock", "shed", *["dead letter"] * output.plan.is_redriven, *["overstay"] * (not is_waiting)
    )(output)


def _set_back(output: Output) -> list[Span]:
    return _gaps_of("step clock")(output) if output.has("debounce", "alarm") else []


def _early(output: Output) -> list[Span]:
    """Return the rows behind a timer that may fire by the clock of a writer."""
    plan = output.plan
    devices = [device for device, age in plan.ages.items() if age == UNDECLARED and output.has(*TIMERS)]
    return affected(plan, output.stages, (Span(device, -inf, inf) for device in devices))


def _replayed_corrections(output: Output) -> list[Span]:
    return _late(output) if output.name == REPLAY and output.has(*TIMERS) else []


def _too_early(output: Output) -> list[Span]:
    """Return those of them whose timer may fire before an event that it should have waited for."""
    plan = output.plan
    timed = [stage for stage in output.stages if stage.kind not in STATELESS]
    is_direct = not any(stage.kind in TIMERS for stage in timed[1:]) and not is_shared(plan, output.stages)
    is_prompt = is_direct and not plan.disorder_s and plan.layout != "source" and plan.driver == "engine"
    return [span for span in _early(output) if not (is_prompt and plan.clocks[span.device or ""] == "right")]


def _reordered(output: Output) -> list[Span]:
    is_exposed = output.name.startswith("live") or output.has("lookup")
    return [_EVERYWHERE] * (is_exposed and any(_refilled(output.plan)))


def _late_at_one_site(output: Output) -> list[Span]:
    plan = output.plan
    has_one_order = not (plan.rewinds or plan.driver == "link" or any(_refilled(plan)))
    if output.name != COPY or has_one_order or output.is_repaired:
        return []
    return affected(plan, plan.stages, _unannounced(plan, plan.stages))


def _early_at_one_site(output: Output) -> list[Span]:
    has_timer = any(stage.kind in TIMERS for stage in output.plan.consumers[-1].stages)
    return _early(output) if output.name == COPY and has_timer else []


def _bills_before_refill(output: Output) -> Iterable[Span]:
    return _refilled(output.plan) if output.name == BILLS_COPY else ()


ALLOWANCES: Final = (
    Allowance(
        "limit",
        "behind unbounded state, late input, corrections and the events that an early timer has missed are a "
        "gap, and taint the results",
        (*_MARKED, Flaw.TAINTED, Flaw.GAP),
        _unrepaired,
    ),
    Allowance(
        "limit",
        "running state that is not repaired takes a late reading as it arrives, and taints its results",
        (Flaw.OUT_OF_ORDER,),
        _in_order_of_arrival,
    ),
    Allowance(
        "limit",
        "so does any running state after a date in the future, or a clock that is set back",
        (*_UNMARKED, Flaw.OUT_OF_ORDER, Flaw.TAINTED, Flaw.GAP),
        _with_wrong_clock,
    ),
    Allowance("limit", "a repair marks its results", (Flaw.RECOMPUTED,), _with_repairs),
    Allowance(
        "limit", "a repair does not replace a tainted value whose input is lost", _MARKED, _late_and_lost
    ),
    Allowance(
        "limit",
        "a repair cannot tell which keys a writer has behind a route or `key_by`, so its gap taints all",
        (Flaw.TAINTED, Flaw.GAP),
        _in_gap_of_other,
    ),
    Allowance(
        "limit",
        "unbounded state takes the order of the store, in which a lost event of any key precedes a backlog",
        (Flaw.TAINTED,),
        _stored_after_loss,
    ),
    Allowance(
        "limit",
        "unbounded state behind a route takes a redriven event last, unlike the oracle",
        (Flaw.NO_GAP, Flaw.NO_TAINT, Flaw.NOT_EARLY),
        _redriven_upstream,
    ),
    Allowance(
        "limit",
        "a marked result lacks a part of the input, which depends on when the stage has stopped waiting for "
        "a device, or has dropped its state. And `distinct` passes a repeated value after a gap",
        _MARKED,
        _partly_counted,
    ),
    Allowance(
        "bug",
        "nothing marks the loss of readings whose origin had stored nothing, or nothing of their key",
        (Flaw.NO_GAP, Flaw.NO_TAINT, Flaw.NOT_EARLY),
        _lost_unannounced,
    ),
    Allowance(
        "limit",
        "a key that waits only for its writers does not know of a meter that has never written it",
        (Flaw.NO_GAP, Flaw.NO_TAINT, Flaw.NOT_EARLY),
        _lost_unwritten,
    ),
    Allowance(
        "limit", "without a maximum age, a timer fires by the clock of its writer", (Flaw.EARLY,), _early
    ),
    Allowance(
        "limit",
        "a new reader takes the replacement of a stamped reading as an event with a time of its own",
        (Flaw.EARLY,),
        _replayed_corrections,
    ),
    Allowance(
        "limit",
        "after its clock is set back, the other keys of a device are ahead, so `debounce` waits for nothing",
        (Flaw.EARLY,),
        _set_back,
    ),
    Allowance(
        "limit",
        "each node that has run a task refills its own part of the outputs, and no refill keeps the order "
        "between the routes of a lookup",
        (Flaw.OUT_OF_ORDER,),
        _reordered,
    ),
    Allowance(
        "limit",
        "whether an unknown origin is late depends on the order of the store. Two sites have no common one, "
        "a refill changes it, and a rewind adds what has arrived by then",
        (Flaw.NOT_AS_AT_HOME,),
        _late_at_one_site,
    ),
    Allowance(
        "limit",
        "a link that lags drops the reports that a later one replaces, and with them some early results",
        (Flaw.NOT_AS_AT_HOME,),
        _early_at_one_site,
    ),
    Allowance(
        "limit",
        "a refill stores readings and prices in a second order, and each site may see another one",
        (Flaw.NOT_AS_AT_HOME,),
        _bills_before_refill,
    ),
)
#: Those with which a run passes.
LIMITS: Final = tuple(allowance for allowance in ALLOWANCES if allowance.kind == "limit")
