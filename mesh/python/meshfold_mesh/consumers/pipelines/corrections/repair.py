"""One repair: recomputes a range of results, and decides what to do about each difference.

It changes nothing, so it can be repeated. It reads only through a `Store`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.corrections.difference import (
    Change,
    changes_between,
    is_partial,
    with_earlier_versions,
)
from meshfold_mesh.consumers.pipelines.corrections.reach import Reach
from meshfold_mesh.consumers.pipelines.corrections.recompute import Recomputed, StoredInput, recompute
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.ranges import FIRST_NS, LAST_NS, Range, key_text
from meshfold_native import Gap

__all__ = ("FinalTimes", "RepairOutcome", "RepairPlan", "Store", "StoredRange", "repair")


class StoredRange(NamedTuple):
    """The current content of a range."""

    events: list[Event[Any]]
    #: the gaps that the task also had when it read the range
    gaps: Sequence[Gap] = ()
    #: the events that the task may have had, and that are lost or unreadable now, or have expired
    losses: Sequence[Gap] = ()
    expired: Sequence[Gap] = ()
    #: whether the task will still read something of the range, or something in it is provisional
    is_open: bool = False
    #: of an output: where the task has reported that it may have omitted results, because of a tainted value
    omissions: Sequence[Gap] = ()


class Store(Protocol):
    """The stored events as of the checkpoint at which a repair began."""

    async def read_input(self, route: Route[Any], selected: Range) -> StoredRange:
        """Return the events of an input that the task had read, in their current versions."""
        ...

    async def read_results(self, route: Route[Any], selected: Range) -> StoredRange:
        """Return the results that the task had published, in their current versions."""
        ...

    async def read_withdrawals(self, route: Route[Any], selected: Range) -> list[Event[Any]]:
        """Return the withdrawals of its results that are in effect."""
        ...


class FinalTimes(NamedTuple):
    """The times up to which the live graph publishes no further results."""

    others_ns: int
    by_key: Mapping[str | None, int]

    def of(self, key: str | None) -> int:
        """Return that of a full key."""
        return self.by_key.get(key, self.others_ns)

    @property
    def latest_ns(self) -> int:
        """That of the most advanced key."""
        return max([self.others_ns, *self.by_key.values()])


class RepairPlan(NamedTuple):
    """What a repair is to do."""

    wiring: OperatorWiring
    output: Route[Any]
    reach: Reach
    #: the invalid ranges, which do not extend beyond their union `results`
    ranges: Sequence[Range]
    results: Range
    #: the time of the last input that has caused them
    cause_ns: int
    final: FinalTimes
    #: see `Past`
    closed_ns: int = FIRST_NS
    kept_ns: int = FIRST_NS
    #: whether the results are only tainted, without a call of the pipeline's functions
    is_marking: bool = False
    #: the results that lack events which the store does not show as missing, as those of a silent device
    doubtful: Sequence[Range] = ()
    #: see `Invalid`
    is_loss: bool = False


@dataclass(slots=True)
class RepairOutcome:
    """What a repair has found."""

    changes: list[Change] = field(default_factory=list[Change])
    #: the differences in a closed period
    closed: list[Change] = field(default_factory=list[Change])
    #: the results that stay wrong or missing, because they are of an earlier version, or input is gone
    kept: list[Change] = field(default_factory=list[Change])
    unknown: list[Change] = field(default_factory=list[Change])
    #: whether some of that input or of the results may be stored again
    may_return: bool = False
    #: by full key: the time of the first result that is not final yet
    open_ns: dict[str | None, int] = field(default_factory=dict[str | None, int])
    #: the time of the last result that the cause affects, if the data shows it
    settled_ns: int = LAST_NS
    #: otherwise the only full keys whose later results it may affect, if those are known
    unsettled_keys: Collection[str | None] | None = None
    #: the inputs for which a function has raised, each with the reason
    failures: Sequence[tuple[Event[Any], str]] = ()
    #: whether it has corrected all that it has read, and no stage has dropped any of that
    is_complete: bool = False
    #: those of `StoredRange.omissions` that no longer apply
    filled: list[Gap] = field(default_factory=list[Gap])
    #: the events that it has read, and how far they reach back before the first result
    events: int = 0
    lookback_ns: int = 0


class _Inputs:
    """Reads for `recompute`, and notes what it has seen."""

    def __init__(self, store: Store, tables: Collection[Route[Any]]) -> None:
        self._store = store
        self._tables = tables
        self.events = 0
        self.has_losses = self.is_open = False
        #: the routes of which it has met expired events
        self.expired: set[Route[Any]] = set()

    async def read(self, route: Route[Any], selected: Range) -> StoredInput:
        stored = await self._store.read_input(route, selected)
        self.events += len(stored.events)
        self.has_losses |= bool(stored.losses)
        if stored.expired:
            self.expired.add(route)
        self.is_open |= stored.is_open
        # An expired version of a table matters only if there is no later one.
        expired = () if route in self._tables else stored.expired
        return StoredInput(stored.events, [*stored.gaps, *stored.losses, *expired])


def _selector(ranges: Collection[Range]) -> Callable[[Event[Any]], bool]:
    keyed: dict[str | None, list[Range]] = {}
    for own in ranges:
        if own.keys.scope == "key":
            keyed.setdefault(own.keys.text, []).append(own)
    wide = [own for own in ranges if own.keys.scope != "key"]
    return lambda event: any(
        own.has(key_text(event), event.time) for own in (*keyed.get(key_text(event), ()), *wide)
    )


async def repair(plan: RepairPlan, store: Store) -> RepairOutcome:
    """Return what has to be published. It raises the errors of the store."""
    is_invalid = _selector(plan.ranges)

    def is_due(event: Event[Any]) -> bool:
        return event.time <= plan.final.of(key_text(event)) and is_invalid(event)

    if plan.is_marking:
        stored = await store.read_results(plan.output, plan.results)
        outcome = RepairOutcome(events=len(stored.events))
        for event in filter(is_invalid, stored.events):
            if not event.provisional or (plan.reach.outcome == "recomputed" and is_due(event)):
                _keep(plan, outcome, Change.marking(event), outcome.unknown)
        return outcome

    inputs = _Inputs(store, plan.wiring.table_inputs)
    are_keyed = all(own.keys.scope == "key" for own in plan.ranges)
    keys = {own.keys.text for own in plan.ranges} if are_keyed else None
    recomputed = await recompute(plan.wiring, plan.reach, plan.results, plan.cause_ns, inputs.read, keys)
    stored = await store.read_results(plan.output, recomputed.covered)
    outcome = RepairOutcome(
        may_return=inputs.has_losses or bool(stored.losses),
        failures=recomputed.failures,
        events=inputs.events + len(stored.events),
        lookback_ns=plan.results.since_ns - max(recomputed.needed_since_ns, 0),
    )
    if plan.reach.depends_on_data and recomputed.is_settled:
        outcome.settled_ns = recomputed.covered.until_ns
    elif plan.reach.depends_on_data:
        outcome.unsettled_keys = recomputed.unsettled_keys
    for event in recomputed.results:
        if is_invalid(event) and not is_due(event):
            outcome.open_ns[key_text(event)] = min(event.time, outcome.open_ns.get(key_text(event), LAST_NS))
    changes = changes_between(filter(is_due, stored.events), filter(is_due, recomputed.results))
    _decide(plan, outcome, list(changes), recomputed, inputs, stored)
    is_left = outcome.closed or outcome.kept or outcome.unknown or outcome.may_return
    outcome.is_complete = not (is_left or any(gap.cause == "dropped" for gap in recomputed.gaps))
    outcome.filled = [] if is_left else [gap for gap in stored.omissions if _is_filled(gap, plan, recomputed)]
    if added := [own.event for own in outcome.changes if own.kind == "addition"]:
        since_ns = min(event.time if event.window_start is None else event.window_start for event in added)
        selected = recomputed.covered._replace(since_ns=since_ns)
        withdrawn = await store.read_withdrawals(plan.output, selected)
        outcome.changes = with_earlier_versions(outcome.changes, withdrawn)
    return outcome


def _is_filled(gap: Gap, plan: RepairPlan, recomputed: Recomputed) -> bool:
    """Return whether a repair has recomputed all results of a gap, and has not found it again."""
    own = Range.of_gap(gap)
    is_covered = any(other.union(own) == other for other in plan.ranges)
    is_final = own.until_ns <= min(recomputed.covered.until_ns, plan.final.latest_ns)
    return is_covered and is_final and not any(own.overlaps(Range.of_gap(other)) for other in recomputed.gaps)


def _decide(
    plan: RepairPlan,
    outcome: RepairOutcome,
    changes: list[Change],
    recomputed: Recomputed,
    inputs: _Inputs,
    stored: StoredRange,
) -> None:
    lacks_input = inputs.has_losses or bool(inputs.expired - plan.wiring.table_inputs)
    lacks_rows = bool(inputs.expired & plan.wiring.table_inputs & recomputed.needed_since_of.keys())
    may_be_missing = _selector([Range.of_gap(gap) for gap in recomputed.gaps] if lacks_input else [])
    may_have_expired = _selector([Range.of_gap(gap) for gap in stored.expired])
    may_be_lost = _selector([Range.of_gap(gap) for gap in stored.losses])
    is_doubtful = _selector(plan.doubtful)
    for change in changes:
        event = change.event
        before = change.stored
        is_first = before is not None and before.provisional
        if change.kind == "withdrawal" and is_first and inputs.is_open and plan.final.others_ns == LAST_NS:
            # It stands for a provisional input, whose final update the live graph will get.
            continue
        if before is None and may_have_expired(event):
            continue
        if before is None:
            is_unknown = may_be_lost(event)
        else:
            is_unknown = (
                may_be_missing(event) if change.kind == "withdrawal" else lacks_input and is_partial(event)
            )
        if is_unknown or lacks_rows:
            _keep(plan, outcome, change if before is None else Change.marking(before), outcome.unknown)
        elif is_first or event.time >= max(plan.closed_ns, plan.kept_ns):
            stays_partial = change.kind != "withdrawal" and (before is None or is_partial(before))
            if not (stays_partial and is_doubtful(event)):
                outcome.changes.append(change)
            elif before is None or is_first or before.payload != event.payload:
                outcome.changes.append(change._replace(is_marked=True))
        elif event.time < plan.closed_ns:
            outcome.closed.append(change)
        else:
            _keep(plan, outcome, change if before is None else Change.marking(before), outcome.kept)


def _keep(plan: RepairPlan, outcome: RepairOutcome, change: Change, wrong: list[Change]) -> None:
    """Taint a result that cannot be corrected, or record that it is missing."""
    before = change.stored
    is_first = before is not None and before.provisional
    if plan.is_loss and not is_first:
        return
    if change.event.time < plan.closed_ns and not is_first:
        outcome.closed.append(change)
        return
    wrong.append(change)
    if before is not None and (is_first or not is_partial(before)):
        outcome.changes.append(change)
