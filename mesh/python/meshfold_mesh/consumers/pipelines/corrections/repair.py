"""One repair: recomputes a range of results, and decides what to do about each difference.

It changes nothing, so it can be repeated. It reads only through a `Store`.
"""

import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, Final, NamedTuple, Protocol

from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach
from meshfold_mesh.consumers.pipelines.corrections.difference import (
    Change,
    changes_between,
    first_number,
    is_partial,
    updates_between,
    with_earlier_versions,
    without_overlaps,
)
from meshfold_mesh.consumers.pipelines.corrections.key_writers import gaps_of_producer, tracking
from meshfold_mesh.consumers.pipelines.corrections.past import Past
from meshfold_mesh.consumers.pipelines.corrections.present import (
    Present,
    as_past,
    continuation,
    last_by_key,
    last_stored,
    with_present,
)
from meshfold_mesh.consumers.pipelines.corrections.recompute import (
    Recomputed,
    StoredInput,
    covering,
    recompute,
)
from meshfold_mesh.consumers.pipelines.corrections.running_states import RecomputedState, RunningStates
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.ranges import (
    FIRST_NS,
    LAST_NS,
    FinalTimes,
    Keys,
    Range,
    joined_key,
    key_text,
    span_of,
)
from meshfold_native import Gap

__all__ = (
    "OF_OWN_KEYS",
    "RepairOutcome",
    "RepairPlan",
    "Store",
    "StoredRange",
    "for_rewind",
    "late_gap",
    "repair",
)

#: The causes of the gaps that concern only the keys which their producer writes.
OF_OWN_KEYS: Final = ("source", "clock_step")

#: The causes of the gaps that the live graph passes on until they are filled.
_REPORTED_AGAIN: Final = ("offline", "behind")

#: An input, and one of its producers.
type _Writer = tuple[Route[Any], bytes]


class StoredRange(NamedTuple):
    """The current content of a range."""

    #: those of an input are in the order in which their first versions were published
    events: list[Event[Any]]
    #: the gaps that the task also had when it read the range
    gaps: Sequence[Gap] = ()
    #: the events that the task may have had, and that are lost or unreadable now, or have expired
    losses: Sequence[Gap] = ()
    expired: Sequence[Gap] = ()
    #: whether the task will still read something of the range
    has_unread: bool = False
    #: Of an output: where the task has reported that it may have omitted results, because of a tainted value,
    #: and for which source.
    omissions: Sequence[tuple[int, Gap]] = ()
    #: further gaps, each with its producer: those of `OF_OWN_KEYS` that name neither a device nor a key
    writer_gaps: Sequence[tuple[bytes, Gap]] = ()
    #: see `StoredInput`
    revised: Collection[str | None] = ()
    #: of an output: all gaps that the task has reported, as in `omissions`
    reported: Sequence[tuple[int, Gap]] = ()
    #: those of `losses` that are stored, but that the node cannot read
    unreadable: Sequence[Gap] = ()
    #: the ids of the results that another producer has published, and that the task cannot change
    foreign: Collection[str] = ()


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

    async def written_keys(
        self, route: Route[Any], producer: bytes, keys: Collection[str | None]
    ) -> Collection[str | None]:
        """Return those of some full keys of which a producer has stored an event on an input."""
        ...

    async def oldest_stored_after(self, route: Route[Any], selected: Range, *, by_key: bool) -> int | None:
        """Return the least time before a range among the events of its keys that were stored after one in it.

        All versions in the range count, but only the events before it that have entered the graph.

        :param by_key: whether both must have the same full key
        """
        ...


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
    #: whether an erasure is among its causes
    is_erasure: bool = False
    #: those of the live graph, if the output has running state
    states: RunningStates | None = None
    #: Instead of `doubtful`, the input that such a state lacks.
    lacking: Sequence[Range] = ()
    #: the full keys whose last result may not have reached all readers
    unsent: Collection[str | None] = ()
    #: that of the task, if this is the repair of a rewind
    rewound: Past | None = None
    #: the time of the last event that `doubtful` stands for
    doubted_ns: int = LAST_NS


@dataclass(slots=True)
class RepairOutcome:
    """What a repair has found."""

    changes: list[Change] = field(default_factory=list[Change])
    #: the last results of its keys, if it publishes them anew
    present: list[Present] = field(default_factory=list[Present])
    #: the running states for the live graph. None if it could not recompute them
    states: Sequence[RecomputedState] | None = None
    #: see `Recomputed`
    findings: Sequence[bytes] = ()
    #: the differences in a closed period
    closed: list[Change] = field(default_factory=list[Change])
    #: the results that stay wrong or missing, because they are of an earlier version, or input is gone
    kept: list[Change] = field(default_factory=list[Change])
    unknown: list[Change] = field(default_factory=list[Change])
    #: the results for which only a later repair can tell what to do
    again: list[Range] = field(default_factory=list[Range])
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
    #: For the readers of the output: the `StoredRange.omissions` that it has filled or shortened, and where
    #: results that it cannot recompute may be missing. Each has its source, or None for all.
    gaps: list[tuple[int | None, Gap]] = field(default_factory=list[tuple[int | None, Gap]])
    #: if it only taints: the time of the last result that a stage may still hold with a wrong value
    held_ns: int = FIRST_NS
    #: the events that it has read, and how far they reach back before the first result
    events: int = 0
    lookback_ns: int = 0


class _Inputs:
    """Reads for `recompute`, and notes what it has seen."""

    def __init__(self, store: Store, plan: RepairPlan) -> None:
        self._store = store
        self._tables = plan.wiring.table_inputs
        self._lacking = plan.lacking
        first_ns = FIRST_NS if plan.states is None else min(plan.states.first_ns, plan.results.since_ns)
        #: The input that has expired before this time was of other keys.
        self._first_ns = plan.reach.first_input_ns(first_ns)
        self._reach = plan.reach
        self.events = 0
        self.has_losses = self.has_unread = False
        #: the ids of the provisional events
        self.provisional: set[str] = set()
        #: the routes of which it has met expired events
        self.expired: set[Route[Any]] = set()
        #: those whose `StoredRange.writer_gaps` it has met, and those whose gaps it leaves out
        self.writers: set[_Writer] = set()
        self.unrelated = frozenset[_Writer]()

    async def read(self, route: Route[Any], selected: Range) -> StoredInput:
        stored = await self._store.read_input(route, selected)
        self.events += len(stored.events)
        self.has_losses |= bool(stored.losses)
        is_table = route in self._tables
        if expired := [
            gap for gap in stored.expired if is_table or Range.of_gap(gap).until_ns >= self._first_ns
        ]:
            self.expired.add(route)
        self.has_unread |= stored.has_unread
        self.provisional.update(event.id for event in stored.events if event.provisional)
        lacking = (_gap_of("retired", own) for own in self._lacking if own.overlaps(selected))
        # An expired version of a table matters only if there is no later one.
        missing = () if is_table else (*expired, *lacking)
        self.writers.update((route, producer) for producer, _ in stored.writer_gaps)
        related = (
            own
            for producer, gap in stored.writer_gaps
            if (route, producer) not in self.unrelated
            for own in gaps_of_producer(self._reach, route, producer, gap)
        )
        return StoredInput(stored.events, [*stored.gaps, *related, *stored.losses, *missing], stored.revised)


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
    if plan.is_marking:
        return await _mark(plan, store)
    is_invalid = _selector(plan.ranges)

    def is_due(event: Event[Any]) -> bool:
        return event.time <= plan.final.of(key_text(event)) and is_invalid(event)

    inputs = _Inputs(store, plan)
    recomputed = await _recompute(plan, store, inputs)
    stored = await store.read_results(plan.output, recomputed.covered)
    outcome = RepairOutcome(
        may_return=inputs.has_losses or bool(stored.losses),
        failures=recomputed.failures,
        findings=recomputed.findings,
        events=inputs.events + len(stored.events),
        lookback_ns=max(0, plan.results.since_ns - max(recomputed.needed_since_ns, 0)),
    )
    _note_rest(
        plan, outcome, recomputed, (own for own in recomputed.results if is_invalid(own) and not is_due(own))
    )
    due = filter(is_due, stored.events), filter(is_due, recomputed.results)
    changes = list(changes_between(*due, are_states=plan.reach.emits_states))
    _decide(plan, outcome, changes, recomputed, inputs, stored)
    if plan.rewound is not None:
        outcome.changes = for_rewind(outcome.changes, changes, stored, plan.rewound)
    is_left = outcome.closed or outcome.kept or outcome.unknown or outcome.may_return
    outcome.is_complete = not (is_left or any(gap.cause == "dropped" for gap in recomputed.gaps))
    for source, gap in () if is_left else stored.omissions:
        if (rest := _rest_of(gap, plan, recomputed)) is not None:
            outcome.gaps.append((source, rest))
    if added := [own.event for own in outcome.changes if own.kind == "addition"]:
        since_ns = min(event.time if event.window_start is None else event.window_start for event in added)
        selected = recomputed.covered._replace(since_ns=since_ns)
        withdrawn = await store.read_withdrawals(plan.output, selected)
        outcome.changes = with_earlier_versions(outcome.changes, withdrawn)
    # An alarm must not stick, so a state that its last values decide is restored in any case.
    if not (any(step.accumulates for step in plan.reach.running) and any(_lacks(plan, recomputed, inputs))):
        outcome.states = recomputed.states
    if plan.states is not None and plan.reach.emits_states and not plan.is_erasure:
        kept = (event for event in stored.events if not is_due(event))
        after = last_by_key([*kept, *filter(is_due, recomputed.results)])
        await _find_present(plan, store, outcome, recomputed, stored.events, after)
    is_whole = not (outcome.may_return or inputs.expired - plan.wiring.table_inputs)
    updates = _updates(plan, stored, recomputed, lambda own: is_invalid(own) and not is_due(own))
    outcome.changes += updates if is_whole else ()
    return outcome


def for_rewind(
    decided: Sequence[Change], changes: Iterable[Change], stored: StoredRange, past: Past
) -> list[Change]:
    """Return what a rewind publishes, so that no input counts twice and no reader gets two first versions.

    :param decided: those of all `changes` that the input permits
    """

    def stays(change: Change) -> bool:
        if (before := change.stored) is None:
            return False
        # Its window may have begun earlier than any of the present program.
        has_lost_input = 0 < past.expired_ns >= span_of(before)[0] and not before.provisional
        return before.id in stored.foreign or (change.kind == "withdrawal" and has_lost_input)

    decided = [own for own in decided if not stays(own)]
    changed = {own.stored.id for own in decided if own.stored is not None}
    staying = (own.event for own in changes if own.kind == "withdrawal" and own.event.id not in changed)
    return [
        as_past(own) if own.event.time < past.foreign_ns else own
        for own in without_overlaps(decided, staying)
    ]


def _updates(
    plan: RepairPlan, stored: StoredRange, recomputed: Recomputed, is_open: Callable[[Event[Any]], bool]
) -> Iterator[Change]:
    """Yield the changes of what open windows show so far."""
    if not (plan.reach.has_updates or plan.is_erasure):
        return
    shown = (own for own in stored.events if own.provisional and is_open(own))
    final = {(key_text(own), own.time) for own in stored.events if not own.provisional}
    for change in updates_between(shown, filter(is_open, recomputed.results)):
        is_new = plan.reach.has_updates and (key_text(change.event), change.event.time) not in final
        if change.stored is not None or is_new:
            yield change


def _note_rest(
    plan: RepairPlan, outcome: RepairOutcome, recomputed: Recomputed, unfinished: Iterable[Event[Any]]
) -> None:
    """Record what later repairs have to do.

    :param unfinished: the recomputed results that are invalid, and not final yet
    """
    if plan.reach.depends_on_data and recomputed.is_settled:
        outcome.settled_ns = recomputed.covered.until_ns
    elif plan.reach.depends_on_data:
        outcome.unsettled_keys = recomputed.unsettled_keys
    for event in unfinished:
        outcome.open_ns[key_text(event)] = min(event.time, outcome.open_ns.get(key_text(event), LAST_NS))


async def _find_present(
    plan: RepairPlan,
    store: Store,
    outcome: RepairOutcome,
    recomputed: Recomputed,
    stored: Sequence[Event[Any]],
    after: dict[str | None, Event[Any]],
) -> None:
    """:param after: the last results in the recomputed range, as they should be"""
    assert plan.states is not None
    covered = recomputed.covered
    open_ns = max(plan.closed_ns, plan.kept_ns)

    async def read(selected: Range) -> list[Event[Any]]:
        return (await store.read_results(plan.output, selected)).events

    left = {key_text(own.event) for own in outcome.unknown}
    # The state of an alarm may now come from results that have to stay as they are.
    states = recomputed.opening | after if open_ns > FIRST_NS else {}
    states = {key: states[key] for key in _with_new_state(plan, outcome, states)}
    keys = {*(key_text(own.event) for own in outcome.changes), *plan.unsent, *states} - left
    later = await last_stored(read, Range(covered.keys, covered.until_ns + 1, plan.states.last_ns), keys)
    before = last_by_key(stored) | later
    span = Range(covered.keys, plan.states.first_ns, covered.since_ns - 1)
    known = before.keys() & (after.keys() - states.keys() | later.keys())
    earlier = await last_stored(read, span, keys - known)
    withdrawn = {own.event.id for own in outcome.changes if own.kind == "withdrawal"}
    remaining = sorted((event for event in stored if event.id not in withdrawn), key=first_number)
    staying = earlier | last_by_key(remaining)
    for key in [key for key in states if key in keys and key not in later]:
        if (key not in after or after[key].time < open_ns) and (
            change := continuation(states[key], staying.get(key), open_ns)
        ):
            outcome.changes.append(change)
            after[key] = change.event
    changed = {id(own.event) for own in outcome.changes}
    current = {(key_text(event), event.time): event for event in remaining}
    after = {
        key: event if id(event) in changed else current.get((key, event.time), event)
        for key, event in (earlier | after | later).items()
        if key in keys and event.time >= open_ns
    }
    outcome.changes, outcome.present = with_present(outcome.changes, earlier | before, after, plan.unsent)


def _with_new_state(plan: RepairPlan, outcome: RepairOutcome, keys: Iterable[str | None]) -> list[str | None]:
    """Return the keys whose state the repair changes, unless that state depends on all their events."""
    step = plan.reach.running[-1]
    if step.accumulates or not outcome.states:
        return []
    restored = (plan.reach.keys_from(step, Keys("key", key)) for key in outcome.states[-1].runs)
    changed = {own.text for own in restored if own.scope == "key"}
    changed.update(key_text(own.event) for own in outcome.changes if not own.is_marking)
    return [key for key in keys if key in changed or key in plan.unsent]


async def _mark(plan: RepairPlan, store: Store) -> RepairOutcome:
    """Taint the results, because they cannot be recomputed."""
    outcome = RepairOutcome()
    reach = plan.reach
    ranges = list(plan.ranges)
    if reach.outcome == "marked" and not (plan.is_loss or reach.retimes):
        outcome.held_ns = await _held_ns(plan, store, outcome)
        ranges = [await _with_older_results(plan, store, own, outcome) for own in ranges]
    selected = plan.results._replace(since_ns=min(own.since_ns for own in (plan.results, *ranges)))
    stored = await store.read_results(plan.output, selected)
    outcome.events += len(stored.events)
    for event in filter(_selector(ranges), stored.events):
        is_final = event.time <= plan.final.of(key_text(event))
        if not event.provisional or (is_final and reach.outcome == "recomputed"):
            is_kept = event.time < plan.kept_ns
            _keep(plan, outcome, Change.marking(event), outcome.kept if is_kept else outcome.unknown)
        elif plan.is_loss and reach.outcome != "recomputed" and event.window_start is not None:
            # If the live graph passes its time without a final update, it is of an earlier version.
            outcome.changes += [Change("withdrawal", event, event)] * is_final
            outcome.held_ns = max(outcome.held_ns, FIRST_NS if is_final else event.time)
    if plan.states is not None:
        final_ns = plan.final.latest_ns if plan.final.latest_ns < LAST_NS else FIRST_NS
        # The later results get the taint of the state.
        if max(plan.cause_ns, plan.states.wrong_until_ns, final_ns) <= plan.results.until_ns:
            outcome.settled_ns = FIRST_NS
    return outcome


def _stored_inputs(plan: RepairPlan, keys: Keys) -> Iterator[tuple[Route[Any], Keys]]:
    for route in plan.wiring.inputs:
        if route.has_history and (own := plan.reach.input_keys(route, keys)) is not None:
            yield route, own


async def _held_ns(plan: RepairPlan, store: Store, outcome: RepairOutcome) -> int:
    """Return the time of the last result of the input so far, unless all of them are stored."""
    results = plan.results
    since_ns, until_ns = plan.reach.held_span(results.since_ns, results.until_ns)
    times_ns: list[int] = []
    for route, keys in (
        _stored_inputs(plan, results.keys) if plan.final.least_of(results.keys) < until_ns else ()
    ):
        stored = await store.read_input(route, Range(keys, since_ns, results.until_ns))
        times_ns += (event.time for event in stored.events)
    outcome.events += len(times_ns)
    return plan.reach.held_span(since_ns, max(times_ns))[1] if times_ns else FIRST_NS


async def _with_older_results(
    plan: RepairPlan, store: Store, results: Range, outcome: RepairOutcome
) -> Range:
    """Extend a range to the results of older events that a stage has taken after its cause."""
    reach = plan.reach
    first_ns = reach.held_span(results.since_ns, results.since_ns)[0]
    if first_ns > plan.cause_ns:
        return results
    since_ns = results.since_ns
    for route, keys in _stored_inputs(plan, results.keys):
        causes = Range(keys, first_ns, min(plan.cause_ns, results.until_ns))
        if route not in reach.unsorted_inputs:
            continue
        if (ns := await store.oldest_stored_after(route, causes, by_key=not reach.mixes_keys)) is not None:
            since_ns = min(since_ns, reach.affected(Range(results.keys, ns, ns)).since_ns)
    # The gap of the cause does not cover the results before it, which may be missing.
    looks_ahead = reach.affected(Range(results.keys, plan.cause_ns, plan.cause_ns)).since_ns < plan.cause_ns
    missing = Range(results.keys, max(since_ns, plan.closed_ns), min(plan.cause_ns, results.until_ns))
    if (looks_ahead or since_ns < results.since_ns) and missing.since_ns <= missing.until_ns:
        outcome.gaps.append((None, late_gap(missing)))
    return results._replace(since_ns=since_ns)


def late_gap(missing: Range) -> Gap:
    """Return the gap of results that late input would have added."""
    return _gap_of("late", missing)


def _gap_of(cause: str, missing: Range) -> Gap:
    keys = missing.keys
    text = joined_key(keys.text, None) if keys.scope == "device" else keys.text
    gap_id = zlib.crc32(repr((text, missing[1:])).encode())
    return Gap(cause, missing.since_ns, missing.until_ns, scope=keys.scope, key=text, id=gap_id)


async def _recompute(plan: RepairPlan, store: Store, inputs: _Inputs) -> Recomputed:
    """A batch run applies the gap of a writer to all keys. For those of others, it is repeated without."""
    are_keyed = all(own.keys.scope == "key" for own in plan.ranges)
    keys = {own.keys.text for own in plan.ranges} if are_keyed else None
    run = partial(
        recompute, plan.wiring, plan.reach, plan.results, plan.cause_ns, inputs.read, keys, plan.states
    )
    recomputed = await run()
    if not (inputs.writers and plan.reach.has_input_keys):
        return recomputed
    tainted = {key_text(event) for event in recomputed.results if is_partial(event)}
    tainted.update(key for state in recomputed.states for key in state.runs)
    for writers, own in (await _by_unrelated_writers(store, inputs.writers, tainted)).items():
        inputs.unrelated = writers
        other = await run()
        replaced = _selector([Range(Keys("key", key), *other.covered[1:]) for key in own])
        results = [event for event in recomputed.results if not replaced(event)]
        results += (e for e in other.results if replaced(e) and e.time <= recomputed.covered.until_ns)
        states = [
            state._replace(runs={**state.runs, **{key: its.runs[key] for key in own if key in its.runs}})
            for state, its in zip(recomputed.states, other.states, strict=True)
        ]
        recomputed = recomputed._replace(results=results, states=states)
    return recomputed


async def _by_unrelated_writers(
    store: Store, writers: Collection[_Writer], keys: Collection[str | None]
) -> dict[frozenset[_Writer], list[str | None]]:
    """Group keys by the writers that have stored neither an event of them nor a row for them, if any."""
    rows = {key: {own.text for own in covering(Keys("key", key))} for key in keys}
    wanted = set[str | None]().union(*rows.values())
    written = {writer: await store.written_keys(*writer, wanted) for writer in writers if wanted}
    groups = defaultdict[frozenset[_Writer], list[str | None]](list)
    for key, own in rows.items():
        if unrelated := frozenset(writer for writer, its in written.items() if own.isdisjoint(its)):
            groups[unrelated].append(key)
    return groups


def _rest_of(gap: Gap, plan: RepairPlan, recomputed: Recomputed) -> Gap | None:
    """Return what is left of a gap, if a repair has recomputed its start and has not found it again there."""
    own = Range.of_gap(gap)
    is_final = own.until_ns <= plan.final.latest_ns
    final_ns = own.until_ns if is_final else plan.final.least_of(own.keys)
    again = (Range.of_gap(it) for it in recomputed.gaps if it.cause not in _REPORTED_AGAIN)
    ends_ns = (it.since_ns - 1 for it in again if own.overlaps(it))
    done = own._replace(until_ns=min(final_ns, recomputed.covered.until_ns, *ends_ns))
    ranges = plan.ranges
    if any(step.stage.memory == "pause" and not step.stage.running for step in plan.reach.steps):
        # The live stage repeats such a gap from its start, until its key pauses.
        ranges = [it._replace(since_ns=min(it.since_ns, recomputed.needed_since_ns)) for it in ranges]
    if done.until_ns < done.since_ns or not any(other.union(done) == other for other in ranges):
        return None
    is_filled = done == own
    since_ns = gap.since_ns if is_filled else done.until_ns + 1
    return Gap(
        gap.cause, since_ns, gap.until_ns, scope=gap.scope, key=gap.key, id=gap.id, is_filled=is_filled
    )


def _lacks(plan: RepairPlan, recomputed: Recomputed, inputs: _Inputs) -> tuple[bool, bool]:
    """Return whether the store no longer has some events that the task may have had, and some rows."""
    tables = plan.wiring.table_inputs
    lacks_rows = bool(inputs.expired & tables & recomputed.needed_since_of.keys())
    return inputs.has_losses or bool(inputs.expired - tables), lacks_rows


def _without_open(
    plan: RepairPlan, outcome: RepairOutcome, changes: Iterable[Change], inputs: _Inputs
) -> Iterator[Change]:
    """Keep the provisional results of provisional input, whose final update the live graph will get."""
    for change in changes:
        event = change.event
        if not (change.kind == "withdrawal" and event.provisional and plan.final.others_ns == LAST_NS):
            yield change
        elif not inputs.provisional.isdisjoint(event.parents):
            continue
        elif inputs.has_unread:
            outcome.again.append(Range(Keys("key", key_text(event)), event.time, event.time))
        else:
            yield change


def _doubts(plan: RepairPlan, recomputed: Recomputed) -> Callable[[Event[Any]], bool]:
    """Return a function that tells whether a result is in `RepairPlan.doubtful`, and the data agrees."""
    may_be_doubtful = _selector(plan.doubtful)
    if plan.reach.retimes or plan.rewound is not None:
        return may_be_doubtful
    end_ns = cache(lambda key: recomputed.end_of(plan.doubted_ns, Keys("key", key)))
    return lambda event: may_be_doubtful(event) and event.time <= end_ns(key_text(event))


def _decide(
    plan: RepairPlan,
    outcome: RepairOutcome,
    changes: list[Change],
    recomputed: Recomputed,
    inputs: _Inputs,
    stored: StoredRange,
) -> None:
    lacks_input, lacks_rows = _lacks(plan, recomputed, inputs)
    may_be_missing = _selector([Range.of_gap(gap) for gap in recomputed.gaps] if lacks_input else [])
    may_have_expired = _selector([Range.of_gap(gap) for gap in stored.expired])
    may_be_lost = _selector([Range.of_gap(gap) for gap in stored.losses])
    is_doubtful = _doubts(plan, recomputed)
    for change in _without_open(plan, outcome, changes, inputs):
        event = change.event
        before = change.stored
        is_first = before is not None and before.provisional
        if before is None and may_have_expired(event):
            continue
        if before is None:
            # A rewind restores lost results. If they return, the repetition of this repair withdraws a copy.
            is_unknown = may_be_lost(event) and plan.rewound is None
        else:
            is_unknown = (
                may_be_missing(event) if change.kind == "withdrawal" else lacks_input and is_partial(event)
            )
        if is_unknown or lacks_rows:
            _keep(plan, outcome, change if before is None else Change.marking(before), outcome.unknown)
        elif is_first or event.time >= max(plan.closed_ns, plan.kept_ns):
            # Such an addition is published, and its taint needs a reported cause.
            outcome.unknown += [Change.marking(event)] * (
                before is None and lacks_input and is_partial(event)
            )
            # A repair may move a silent device to a key whose results have not waited for it.
            was_partial = before is None or is_partial(before) or bool(tracking(plan.reach))
            stays_partial = change.kind != "withdrawal" and was_partial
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
