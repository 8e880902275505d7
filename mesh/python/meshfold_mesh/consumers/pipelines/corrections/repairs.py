"""`Repairs`: what a pipeline's task knows about its wrong results, and its part in each checkpoint.

This module uses no network. Call its methods between steps.

Invariants:
- A range enters the checkpoint that passes its cause, and leaves with the one that has its corrections.
- In the live graph, a repair changes only running state, the writers of keys, and which rows were used.
- The results of a repair invalidate nothing.
- The live graph may hold a wrong value for a range that is still open. Its result is provisional or tainted
  until a repair has checked it.
"""

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import closing
from functools import reduce
from typing import Any, Final, Literal

from msgspec.structs import replace

from meshfold_core.durations import text_ns
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import VersionedCodec
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach
from meshfold_mesh.consumers.pipelines.corrections.invalid_ranges import (
    ERASED,
    RANGES_MAX,
    REWOUND,
    Invalid,
    InvalidRanges,
    State,
)
from meshfold_mesh.consumers.pipelines.corrections.key_writers import affected_by_missing, tracking
from meshfold_mesh.consumers.pipelines.corrections.past import Past
from meshfold_mesh.consumers.pipelines.corrections.pending_changes import PendingChanges
from meshfold_mesh.consumers.pipelines.corrections.repair import RepairOutcome, RepairPlan, late_gap
from meshfold_mesh.consumers.pipelines.corrections.running_states import Restoration, RunningStates
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, FinalTimes, Keys, Range, key_text
from meshfold_native import (
    batch_events,
    correction_indices,
    expect_findings,
    final_times,
    has_mixed_writers,
    hold_back_batch,
    set_repair_edge,
    set_repaired_outputs,
    take_findings,
    take_invalid,
    withhold_times,
)

__all__ = ("FUTURE_NS", "Repairs")

_PART: Final = "repairs"
#: The events that one repair should read, and the result time that the first one covers.
EVENTS_PER_REPAIR: Final = 50_000
SPAN_NS_MIN: Final = 60 * 10**9
GROWTH_MAX: Final = 16
#: After so many repairs of a range that did not end, a function probably crashes the process.
ATTEMPTS_MAX: Final = 8
#: The waits before a range is repaired again whose input or results the broker has lost.
RETRIES_NS: Final = (60 * 10**9, 300 * 10**9, 1800 * 10**9)
#: No event is expected this far beyond the present.
FUTURE_NS: Final = 86_400 * 10**9
#: The producer of the ranges that a rebuild has found again.
_REPLAYED: Final = b"replay"
#: That of the results for which an earlier version of a function has left state.
_EDITED: Final = b"edited"
#: That of the provisional results of an earlier version.
_SHOWN: Final = b"shown"
#: That of the last result of a key, if it may not have reached all readers.
_UNSENT: Final = b"unsent"

#: Where a cause was found: at an input, or by a stage, as late input or as a loss.
type _Found = Literal["input", "stage", "loss"]
_RECORD: Final = VersionedCodec("pipeline.repairs", tuple[Past, list[Invalid]], since=CORRECTIONS_LEVEL)


class Repairs:
    """The repairs of one run. It does nothing until `start`.

    :param now_ns: returns the time of the wall clock
    """

    def __init__(
        self, graph: Graph, saved: Mapping[str, bytes], counters: Counter[str], now_ns: Callable[[], int]
    ) -> None:
        self._graph = graph
        self._counters = counters
        self._now_ns = now_ns
        known = _RECORD.decode(saved[_PART]) if _PART in saved else None
        #: whether the checkpoint is from before the task could correct its results
        self.is_new = known is None
        self.past, ranges = known or (Past(b"", b""), [])
        self.invalid = InvalidRanges(ranges)
        self._wiring: OperatorWiring | None = None
        #: by the address of each output that it corrects or taints
        self._outputs: dict[str, tuple[Route[Any], Reach]] = {}
        #: The same with the closed outputs, of which it only withdraws obsolete provisional results.
        self._all_outputs: dict[str, tuple[Route[Any], Reach]] = {}
        #: whether it recomputes all outputs, so that the live graph need not hear of late input
        self.covers_all = False
        self._unsorted_inputs = frozenset[Route[Any]]()
        #: whether it recomputes results that depend on the order of equal times
        self._needs_order = False
        #: Results are closed after this time, if it is set.
        self.closed_after_ns: int | None = None
        #: whether this run replays input whose results are stored
        self.is_rebuilding = False
        #: the time from which a rewind compares the results of its replay, if this run is one
        self.rewound_ns: int | None = None
        #: after an edit: the time of the newest input of the state, if that is later than its storage
        self.ahead_ns = 0
        #: the producers of the erasures that the inputs have had since the last `collect`
        self.erasers: set[bytes] = set()
        self._spans_ns: dict[str, int] = {}
        self._ended: tuple[RepairPlan, RepairOutcome, PendingChanges] | None = None
        #: those of the present repair, and what it has done with them
        self._states: RunningStates | None = None
        self._restored: Restoration | None = None
        #: by key: the time of the last result that the live graph has had since that repair began
        self._overtaken: dict[str | None, int] = {}
        #: the shortest retention of its inputs, if it has running state
        self._retention_ns: int | None = None
        #: whether an edit limits the repairs of such a state, before that retention does
        self._is_edge_of_edit = False
        #: whether several writers share the keys of a running state, or may do so
        self.expects_jitter = False
        #: whether a progress report has overtaken a result that is awaited
        self._has_reported = False
        #: whether a silent producer has returned since the present repair began
        self._has_returned = False

    @staticmethod
    def saved_in(parts: Mapping[str, bytes]) -> tuple[Past, list[Invalid]] | None:
        """Return what a checkpoint has of it."""
        return _RECORD.decode(parts[_PART]) if _PART in parts else None

    @staticmethod
    def parts_of(past: Past, ranges: list[Invalid]) -> dict[str, bytes]:
        """Return the parts of a checkpoint that does not come from a run."""
        return {_PART: _RECORD.encode((past, ranges), CORRECTIONS_LEVEL)}

    @staticmethod
    def inherited(checkpoints: Sequence[Mapping[str, bytes]]) -> dict[str, bytes]:
        """Return the parts that a new partition gets from the old ones. Their results are closed for it."""
        old = [_RECORD.decode(parts[_PART]) for parts in checkpoints if _PART in parts]
        if not old:
            return {}
        past = Past(b"", b"", min(own.start_ns for own, _ in old), max(own.closed_ns for own, _ in old))
        past.foreign_ns = max(own.foreign_ns for own, _ in old)
        past.expired_ns = max(own.expired_ns for own, _ in old)
        past.unskipped_ns = max(own.unskipped_ns for own, _ in old)
        past.rewind_limits = next(filter(None, (own.rewind_limits for own, _ in old)), None)
        ranges = [invalid for _, own in old for invalid in own]
        return {_PART: _RECORD.encode((past, ranges), CORRECTIONS_LEVEL)}

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to a checkpoint."""
        if self.is_new and not self.has_started:
            return {}
        return {_PART: _RECORD.encode((self.past, list(self.invalid)), CORRECTIONS_LEVEL)}

    @property
    def has_started(self) -> bool:
        """Whether `start` was called."""
        return self._wiring is not None

    def start(self, wiring: OperatorWiring, *, has_side_effects: bool) -> None:
        """Begin to invalidate results. The graph must have the format level for corrections."""
        self._wiring = wiring
        inputs = (*wiring.inputs, *wiring.live_inputs)
        is_closed = self.closed_after_ns == 0
        for route in wiring.reported_outputs:
            reach = Reach(self._graph, inputs, route, has_side_effects=has_side_effects, is_closed=is_closed)
            self._all_outputs[route.address] = route, reach
            if reach.outcome != "closed":
                self._outputs[route.address] = route, reach
        recomputed = [route for route, reach in self._outputs.values() if reach.outcome == "recomputed"]
        self.covers_all = 0 < len(recomputed) == len(wiring.outputs)
        self._unsorted_inputs = frozenset(
            own for _, reach in self._outputs.values() for own in reach.unsorted_inputs
        )
        stages = (step.stage for _, reach in self._outputs.values() for step in reach.steps)
        self._needs_order = self.covers_all and any(
            own.needs_order or own.memory == "values" for own in stages
        )
        set_repaired_outputs(self._graph, recomputed)
        if any(reach.running for _, reach in self._outputs.values()):
            streams = (route for route in wiring.inputs if route not in wiring.table_inputs)
            self._retention_ns = min(
                (text_ns(own.retention or "") or LAST_NS for own in streams), default=LAST_NS
            )
            self._check_running()
        self.invalid.keep(lambda own: own if self._handles(own) else None)

    def _handles(self, invalid: Invalid) -> bool:
        is_shown = invalid.producer == _SHOWN and invalid.is_loss
        return invalid.output in (self._all_outputs if is_shown else self._outputs)

    def _check_running(self) -> None:
        if self._retention_ns is not None:
            edge_ns = max(self.past.state_ns, self._now_ns() - self._retention_ns)
            self._is_edge_of_edit = edge_ns == self.past.state_ns and self.past.kept_ns > FIRST_NS
            set_repair_edge(self._graph, edge_ns, is_edit=self._is_edge_of_edit)
            self.expects_jitter = any(
                reach.mixes_keys if (known := has_mixed_writers(self._graph, step.place)) is None else known
                for _, reach in self._outputs.values()
                for step in reach.running
                if step.takes_input_order
            )

    # Invalidating

    def invalidate(self, route: Route[Any], causes: Iterable[tuple[Range, bytes]]) -> None:
        """Record that some events of an input have changed, each with their producer."""
        for cause, producer in causes:
            for address, (_, reach) in self._outputs.items():
                if (keys := reach.keys_of(route, cause.keys)) is not None:
                    self._add_cause(address, cause._replace(keys=keys), producer, "input")

    def invalidate_redriven(self, route: Route[Any], event: Event[Any]) -> bool:
        """Record a redrive. Return False if unbounded state has taken its event out of order.

        No stage can tell that this event belongs before the others with its time.
        """
        for address, (_, reach) in self._outputs.items():
            keys = reach.keys_of(route, Keys("key", key_text(event)))
            if keys is not None and reach.outcome == "recomputed" and reach.combines:
                self._add_cause(address, Range(keys, event.time, event.time), event.producer, "input")
        return route not in self._unsorted_inputs

    def invalidate_open(self, stored_ns: int, newest_ns: Mapping[str, int], rebuilt: Container[str]) -> None:
        """Have the results recomputed that are not final yet, because a function was edited.

        :param stored_ns: when the last input of the state was stored
        :param newest_ns: see `ResultMarks.newest`
        :param rebuilt: the addresses of the outputs whose state is rebuilt instead
        """
        now_ns = self._now_ns()
        for address, (_, reach) in self._all_outputs.items():
            if address in rebuilt:
                continue
            if reach.outcome != "recomputed":
                if self._wiring and self._wiring.shapes[address].has_window:
                    self._invalidate_kept(address, max(stored_ns, self.ahead_ns), newest_ns.get(address))
                continue
            if reach.running:
                self.past.state_ns = max(self.past.state_ns, stored_ns)
            final = self._final(address, ALL_KEYS)
            since_ns = max(final.least_of(ALL_KEYS), self.past.oldest_ns() - 1, self.past.start_ns) + 1
            cause_ns = max(stored_ns, self.ahead_ns, min(final.latest_ns + 1, now_ns + FUTURE_NS))
            results = reach.affected(Range(ALL_KEYS, cause_ns, cause_ns), at_input=False)
            if since_ns <= results.until_ns:
                results = results._replace(since_ns=since_ns)
                edited = Invalid(address, results, cause_ns, _EDITED, now_ns, "open", since_ns, is_loss=True)
                self.invalid.add(edited, now_ns)

    def _invalidate_kept(self, address: str, input_ns: int, newest_ns: int | None) -> None:
        """Taint the open windows that an edit can neither recompute nor rebuild."""
        since_ns = max(0, self._final(address, ALL_KEYS).least_of(ALL_KEYS) + 1)
        if newest_ns is not None:
            self.invalidate_provisional(address, Range(ALL_KEYS, since_ns, newest_ns))
        if (reach := self.reach_of(address)) is not None and since_ns <= input_ns:
            now_ns = self._now_ns()
            results = Range(ALL_KEYS, since_ns, reach.held_span(since_ns, input_ns)[1])
            self.invalid.add(Invalid(address, results, input_ns, _EDITED, now_ns), now_ns, wait_ns=0)

    def invalidate_provisional(self, address: str, results: Range) -> None:
        """Have the provisional results of an earlier version withdrawn that this one does not finish."""
        if address in self._all_outputs and results.since_ns <= results.until_ns:
            now_ns = self._now_ns()
            self.invalid.add(
                Invalid(address, results, results.until_ns, _SHOWN, now_ns, is_loss=True), now_ns
            )

    def lift_doubts(self) -> None:
        """Have the results checked again that repairs may have tainted for a producer which has returned."""
        self._has_returned = bool(self.invalid.taken)
        now_ns = self._now_ns()
        doubted, self.past.doubted = self.past.doubted, {}
        for address in self._outputs:
            for own in doubted.get(address, ()):
                self.invalid.add(Invalid(address, own, own.until_ns, b"", now_ns, is_loss=True), now_ns)

    def out_of_order(self, route: Route[Any], events: list[Event[Any]]) -> list[Event[Any]]:
        """Return the revisions whose order invalidates results, although they enter the graph."""
        is_unsorted = route in self._unsorted_inputs
        if not (is_unsorted or self._needs_order):
            return []
        # No stage can tell that a replacement belongs before the events that were stored after its original.
        revisions = (events[at] for at in correction_indices(events, additions=is_unsorted))
        return [
            own for own in revisions if own.replaces or (is_unsorted and Taint.STATE_RECOMPUTED in own.taints)
        ]

    def reach_of(self, address: str) -> Reach | None:
        """Return that of an output that it corrects or taints."""
        return self._outputs[address][1] if address in self._outputs else None

    def can_recompute(self, address: str, results: Range) -> bool:
        """Return whether a repair can recompute a range of an output."""
        if (reach := self.reach_of(address)) is None or reach.outcome != "recomputed":
            return False
        if not reach.running:
            return True
        with closing(RunningStates(self._graph, reach, results.keys, len(reach.running))) as states:
            return states.can_recompute(results)

    def invalidate_rewound(self, address: str, results: Range) -> None:
        """Have a range recomputed for a rewind. It taints nothing that it cannot recompute."""
        if results.since_ns <= results.until_ns:
            now_ns = self._now_ns()
            rewound = Invalid(address, results, results.until_ns, REWOUND, now_ns, is_loss=True)
            rewound.right = len(self._outputs[address][1].running)
            self.invalid.add(rewound, now_ns, wait_ns=0)

    def end_rewind(self) -> None:
        """Let what is left of a rewind change no closed result, because the task is another producer now."""
        self.invalid.keep(lambda own: replace(own, producer=b"") if own.producer == REWOUND else own)

    @property
    def is_rewinding(self) -> bool:
        """Whether the repairs of a rewind have yet to end."""
        return any(own.producer == REWOUND for own in self.invalid)

    def collect(self) -> None:
        """Record what the stages have found."""
        self._check_running()
        if self._outputs and (causes := take_invalid(self._graph)):
            addresses = {route.tag: address for address, (route, _) in self._outputs.items()}
            for tag, producer, gap in causes:
                if tag in addresses and not (gap.cause == "retired" and self._has_own_keys(addresses[tag])):
                    origin: _Found = "loss" if gap.cause in ("lost", "rebuild", "before_start") else "stage"
                    cause = Range.of_gap(gap)
                    if gap.cause == "late_version":
                        # The items that have found no row may precede the first result.
                        cause = cause._replace(since_ns=max(cause.since_ns, min(cause.until_ns, 0)))
                    self._add_cause(addresses[tag], cause, producer, origin)
        self.erasers.clear()

    def _has_own_keys(self, address: str) -> bool:
        """Return whether each state has one writer, so that its results precede what that has not sent."""
        reach = self._outputs[address][1]
        is_direct = reach.emits_states and all(step.takes_input_order for step in reach.running)
        return is_direct and not (reach.mixes_keys or self.expects_jitter)

    def _add_cause(self, address: str, cause: Range, producer: bytes, place: _Found, right: int = 0) -> None:
        reach = self._outputs[address][1]
        results = reach.affected(cause, at_input=place == "input")
        since_ns = self.past.oldest_ns() if results.since_ns <= FIRST_NS + 1 else results.since_ns
        if FIRST_NS + 1 < cause.since_ns < self.past.kept_ns:
            # The windows of an earlier version may have had other ends.
            since_ns = min(since_ns, cause.since_ns)
        since_ns = max(since_ns, self.past.start_ns)
        is_rebuilt = self.is_rebuilding
        if self.rewound_ns is not None and reach.outcome == "marked":
            # The results of this replay take the place of the stored ones.
            since_ns = max(since_ns, self.rewound_ns)
            is_rebuilt = False
        if since_ns <= results.until_ns:
            now_ns = self._now_ns()
            invalid = Invalid(address, results._replace(since_ns=since_ns), cause.until_ns, producer, now_ns)
            invalid.is_loss = place == "loss"
            if producer in self.erasers:
                invalid.producer = ERASED
            invalid.right = right
            if is_rebuilt and reach.running:
                # The results stay, but the rebuilt state has to be restored.
                invalid = replace(invalid, producer=_REPLAYED, is_loss=True)
            elif is_rebuilt:
                # An earlier run has repaired the results that are final.
                invalid = replace(invalid, producer=_REPLAYED, state="open", final_ns=results.until_ns)
            self.invalid.add(invalid, now_ns)

    def _final(self, address: str, keys: Keys) -> FinalTimes:
        return FinalTimes(*final_times(self._graph, self._all_outputs[address][0], keys))

    def _least_final_ns(self, invalid: Invalid) -> int:
        return self._final(invalid.output, invalid.results.keys).least_of(invalid.results.keys)

    @property
    def has_open_ranges(self) -> bool:
        """Whether `close_windows` has something to check."""
        return self.has_started and any(own.state == "open" for own in self.invalid)

    def close_windows(self) -> None:
        """Find the ranges whose results the live graph has closed."""
        if self.is_rebuilding:
            self.invalid.keep(self._without_replayed)
        else:
            self.invalid.close_windows(self._least_final_ns, self._now_ns())

    def _without_replayed(self, invalid: Invalid) -> Invalid | None:
        if invalid.producer != _REPLAYED or self._outputs[invalid.output][1].running:
            return invalid
        since_ns = max(invalid.results.since_ns, self._least_final_ns(invalid) + 1)
        rest = invalid.results._replace(since_ns=since_ns)
        return replace(invalid, results=rest) if since_ns <= rest.until_ns else None

    def take_erased_state(self) -> bool:
        """Return whether open windows hold erased input, once all erasures are repaired. Only once."""
        erased = [own for own in self.invalid if own.producer == ERASED]
        if not erased or self.invalid.taken or any(own.state != "open" for own in erased):
            return False
        self.invalid.keep(lambda own: replace(own, producer=b"") if own.producer == ERASED else own)
        return self.covers_all

    def hold_back(self, output: OutputBatch, *, is_prompt: bool) -> OutputBatch:
        """Return a batch of live results in which those of invalid ranges are provisional or tainted.

        :param is_prompt: whether a repair can follow at once
        """
        route, reach = self._outputs.get(output.address, (None, None))
        if not self.invalid or route is None or reach is None:
            return output
        events = batch_events(route, output.meta, None, bytes(8), bytes(8), ())
        find = self._finder(output.address, events)
        accumulates = reach.emits_states and any(step.accumulates for step in reach.running)
        provisional: set[int] = set()
        partial: set[int] = set()
        #: by key: the last result of this batch that is awaited
        awaited: dict[str | None, Invalid] = {}
        now_ns = self._now_ns()
        self._check_updates(output.address, events)
        for event in events:
            key = key_text(event)
            if event.provisional or (invalid := find(key, event.time) or awaited.get(key)) is None:
                continue
            if reach.outcome == "marked":
                partial.update(() if invalid.is_loss or invalid.producer == _REPLAYED else [event.seq])
                continue
            if reach.emits_states and invalid.right == len(reach.running) and event.time > invalid.cause_ns:
                continue
            keys = Keys("key", key)
            state: State = "due"
            is_loss = invalid.is_loss and invalid.producer != _EDITED
            if not is_prompt or accumulates:
                partial.update(() if is_loss and invalid.state != "awaited" else [event.seq])
            elif event.result_id is not None and event.time <= self._final(output.address, keys).of(key):
                provisional.add(event.seq)
                state = "awaited"
            results = Range(keys, event.time, event.time)
            producer = b"" if invalid.producer in (_REPLAYED, _UNSENT, REWOUND) else invalid.producer
            own = Invalid(output.address, results, event.time, producer, now_ns, state, is_loss=is_loss)
            own.right = len(reach.running)
            self.invalid.add(own, now_ns)
            if state == "awaited":
                awaited[key] = own
        meta = output.meta
        if self.waiting_since_ns("awaited") is not None:
            meta = withhold_times(self._graph, route, meta, provisional)
        return replace(
            output, meta=hold_back_batch(meta, provisional, partial) if provisional or partial else meta
        )

    def _check_updates(self, address: str, events: Sequence[Event[Any]]) -> None:
        """Have the results so far recomputed that may come from a wrong state."""
        reach = self._outputs[address][1]
        if not (reach.has_updates and reach.outcome == "recomputed"):
            return
        find = self.invalid.covering(address)
        now_ns = self._now_ns()
        for results in {
            Range(invalid.results.keys, event.time, event.time)
            for event in events
            if event.provisional and (invalid := find(key_text(event), event.time)) and not invalid.is_loss
        }:
            right = len(reach.running)
            self.invalid.add(
                Invalid(address, results, results.until_ns, b"", now_ns, right=right), now_ns, wait_ns=0
            )

    def _finder(
        self, address: str, events: Sequence[Event[Any]]
    ) -> Callable[[str | None, int], Invalid | None]:
        """Return `InvalidRanges.covering` for some live results, and note those that overtake a repair."""
        reach = self._outputs[address][1]
        if not (reach.emits_states and self.invalid.taken and self.invalid.taken[0].output == address):
            return self.invalid.covering(address)
        self._overtaken |= {key_text(event): event.time for event in events}
        is_right = self._restored is not None and self._restored.right == len(reach.running)
        return self.invalid.covering(address, with_taken=not is_right)

    # Repairing

    @property
    def due_s(self) -> float:
        """The seconds after which a checkpoint should begin a repair or publish one, or infinity."""
        if self._ended is not None:
            return 0.0
        return max(0.0, self.invalid.next_ns - self._now_ns()) / 1e9 if self.has_started else math.inf

    def waiting_since_ns(self, state: State | None = None) -> int | None:
        """Return since when the oldest range has waited for its repair, if any does."""
        states = ("due", "awaited") if state is None else (state,)
        return min((own.since_ns for own in self.invalid if own.state in states), default=None)

    def record_checkpoint(self, *, has_report: bool) -> None:
        """Record whether a checkpoint releases progress. The origins that end in it must not return."""
        is_awaited = bool(self.invalid) and self.waiting_since_ns("awaited") is not None
        self._has_reported = is_awaited and (has_report or self._has_reported)

    @property
    def closed_ns(self) -> int:
        """The time of the first result that may change."""
        after_ns = self.closed_after_ns
        return (
            self.past.closed_ns if after_ns is None else max(self.past.closed_ns, self._now_ns() - after_ns)
        )

    def begin(self, doubtful: Sequence[tuple[Range, bytes | None]]) -> RepairPlan | None:
        """Return the next repair, if one is due. Call it when a checkpoint has all results so far.

        :param doubtful: see `RepairPlan`, with the keys and the times of the input, and its producer
        """
        now_ns = self._now_ns()
        while taken := self.invalid.take(now_ns, lambda address: self._spans_ns.get(address, SPAN_NS_MIN)):
            address = taken[0].output
            route, reach = self._all_outputs[address]
            is_marking = reach.outcome != "recomputed" or taken[0].attempts > ATTEMPTS_MAX
            is_marking |= bool(reach.running) and not self._begin_states(reach)
            results = reduce(Range.union, (own.results for own in taken))
            end_ns = results.since_ns + self._spans_ns.get(address, SPAN_NS_MIN)
            is_rewound = taken[0].producer == REWOUND
            if is_rewound and results.since_ns <= 0:
                # Hardly any result precedes those of the replay.
                end_ns = results.until_ns
            if results.since_ns < (oldest_ns := self.past.oldest_ns()):
                # Nothing from before the first result can have expired.
                end_ns = min(end_ns, oldest_ns - 1)
            if self._states is not None and not is_marking:
                end_ns = max(end_ns, self._states.wrong_until_ns + 1, *(own.cause_ns + 1 for own in taken))
            if is_rewound:
                end_ns = self.past.between_windows(address, end_ns).until_ns
            if end_ns < now_ns + FUTURE_NS:
                results = results._replace(until_ns=min(results.until_ns, end_ns))
            final = self._final(address, results.keys)
            is_erasure = any(own.producer == ERASED for own in taken)
            is_urgent = is_marking or is_erasure or reach.has_updates or bool(tracking(reach))
            if results.since_ns > final.latest_ns and not is_urgent:
                self._finish()
                for own in taken:
                    waits = replace(own, state="open", final_ns=own.results.since_ns, attempts=0)
                    self.invalid.add(waits, now_ns)
                continue
            assert self._wiring is not None
            for step in () if is_marking else reach.steps:
                expect_findings(self._graph, step.place)
            may_lack = reach.combines and not reach.running and reach.outcome != "closed"
            crosses_edit = is_marking and self._states is not None and self._is_edge_of_edit
            return RepairPlan(
                self._wiring,
                route,
                reach,
                [own.results._replace(until_ns=min(own.results.until_ns, results.until_ns)) for own in taken],
                results,
                max(own.cause_ns for own in taken),
                final,
                FIRST_NS if is_rewound else self.closed_ns,
                FIRST_NS if is_rewound else LAST_NS if crosses_edit else self.past.kept_ns,
                is_marking,
                [
                    own
                    for missing, producer in (doubtful if may_lack else ())
                    for input_route in self._wiring.inputs
                    for own in affected_by_missing(reach, input_route, missing, producer)
                ],
                all(own.is_loss for own in taken),
                is_erasure,
                self._states,
                [own for own, _ in doubtful if reach.running],
                {
                    own.results.keys.text
                    for own in taken
                    if own.producer == _UNSENT and own.results.keys.scope == "key"
                },
                self.past if is_rewound else None,
                min(max((missing.until_ns for missing, _ in doubtful), default=LAST_NS), LAST_NS),
            )
        return None

    def _begin_states(self, reach: Reach) -> bool:
        """Return whether the states of the present repair can be recomputed. Either all or none can."""
        taken = self.invalid.taken
        keys = reduce(Keys.union, (own.results.keys for own in taken))
        self._states = states = RunningStates(self._graph, reach, keys, min(own.right for own in taken))
        within = [own for own in taken if states.can_recompute(own.results)]
        if len(within) == len(taken):
            return True
        self.invalid.put_back(within)
        return False

    def _finish(self) -> list[Invalid]:
        """End the present repair, and return its ranges."""
        taken = self.invalid.taken
        self.invalid.finish()
        self.close()
        self._states = self._restored = None
        self._has_returned = False
        self._overtaken.clear()
        return taken

    def close(self) -> None:
        """Release what the present repair holds."""
        if self._states is not None:
            self._states.close()

    def forget(self, since_ns: int) -> None:
        """Record that a replay finds anew which results from a time on are tainted.

        That abandons the present repair.
        """

        def earlier_part(own: Invalid) -> Invalid | None:
            reach = self._all_outputs[own.output][1]
            if own.producer in (ERASED, REWOUND) or (reach.outcome == "recomputed" and not reach.running):
                return own
            rest = own.results._replace(until_ns=min(own.results.until_ns, since_ns - 1))
            return (
                replace(own, results=rest, final_ns=min(own.final_ns, rest.until_ns))
                if rest.since_ns < since_ns
                else None
            )

        self.collect()
        self._ended = None
        self.give_up(0)
        if since_ns < LAST_NS:
            self.invalid.keep(earlier_part)

    def give_up(self, wait_ns: int) -> None:
        """End the present repair without a result. It is tried again."""
        for own in self._finish():
            again = replace(own, state="due", attempts=own.attempts - 1)
            self.invalid.add(again, self._now_ns(), wait_ns=wait_ns)

    def restore(self, plan: RepairPlan, outcome: RepairOutcome) -> bool:
        """Give the live graph what a repair has found. Return False if that has to be repeated."""
        stages = zip(plan.reach.steps, outcome.findings, strict=False)
        if sum(take_findings(self._graph, step.place, own) for step, own in stages if own):
            self.give_up(0)
            return False
        states = plan.states
        taken = self.invalid.taken
        if states is None:
            return True
        if outcome.states is not None:
            self._restored = states.restore(outcome.states)
        elif not all(own.is_loss and own.producer != _REPLAYED for own in taken):
            self.collect()
            for own in taken:
                self._restored = states.taint(own.results, plan.final.least_of(own.results.keys))
                missing = own.results._replace(until_ns=own.cause_ns)
                if (
                    plan.is_marking
                    and not (own.is_loss or own.right)
                    and missing.since_ns <= missing.until_ns
                ):
                    outcome.gaps.append((None, late_gap(missing)))
            # A stage with timers reports those taints like any other gap.
            take_invalid(self._graph)
        else:
            self._restored = Restoration(len(states.heads), states.wrong_until_ns)
        if self._restored is None:
            self.give_up(0)
            return False
        for tail in self._restored.tails:
            self._add_cause(plan.output.address, tail, b"", "stage", self._restored.right)
        return True

    def end(self, plan: RepairPlan, outcome: RepairOutcome) -> None:
        """Have the next checkpoints publish what the present repair has found. Call `restore` first."""
        self._ended = plan, outcome, PendingChanges(self._graph, plan.output, outcome, self._counters)
        width_ns = min(plan.results.until_ns - plan.results.since_ns + outcome.lookback_ns, LAST_NS)
        growth = min(GROWTH_MAX, EVENTS_PER_REPAIR / max(1, outcome.events))
        span_ns = max(SPAN_NS_MIN, outcome.lookback_ns, int(width_ns * growth))
        taken = self.invalid.taken[0]
        if taken.producer == REWOUND and (plan.results.since_ns <= 0 or plan.results == taken.results):
            # The next range may be much denser.
            span_ns = SPAN_NS_MIN
        self._spans_ns[plan.output.address] = min(span_ns, LAST_NS)

    def publish(self, room_bytes: int, take: Callable[[], list[OutputBatch]]) -> list[OutputBatch]:
        """Return the corrections for a checkpoint.

        :param take: removes the results that the graph has published, of which there are none yet
        """
        if self._ended is None:
            return []
        plan, outcome, pending = self._ended
        later_keys = () if self._restored is None else self._restored.later_keys
        outputs = pending.publish(
            room_bytes, self._overtaken, later_keys, take, keeps_origins=not self._has_reported
        )
        if pending.is_done:
            self._ended = None
            self._counters["repairs"] += 1
            self._continue(plan, outcome)
            now_ns = self._now_ns()
            for last in pending.unsent:
                unsent = Invalid(plan.output.address, last, last.until_ns, _UNSENT, now_ns)
                self.invalid.add(replace(unsent, right=len(plan.reach.running)), now_ns)
        return outputs

    def _continue(self, plan: RepairPlan, outcome: RepairOutcome) -> None:
        """Replace the ranges of a repair by what is left of them."""
        now_ns = self._now_ns()
        restored = self._restored
        end_ns = plan.results.until_ns
        self._record_doubts(plan)
        for cause in (*outcome.again, *_withdrawn_meters(plan, outcome)):
            self._add_cause(plan.output.address, cause, b"", "stage")
        for own in self._finish():
            results = own.results
            final_ns = plan.final.least_of(results.keys)
            is_settled = outcome.settled_ns < end_ns and outcome.settled_ns <= final_ns
            if outcome.may_return and own.attempts <= len(RETRIES_NS):
                done = replace(own, results=results._replace(until_ns=min(results.until_ns, end_ns)))
                done.producer = b"" if own.producer == REWOUND else own.producer
                self.invalid.add(replace(done, state="due"), now_ns, wait_ns=RETRIES_NS[own.attempts - 1])
            if restored is not None:
                own.right = max(own.right, restored.right)
                own.cause_ns = max(own.cause_ns, restored.until_ns)
            if results.until_ns > end_ns and not is_settled:
                for keys in _unsettled(own, end_ns, outcome):
                    rest = Range(keys, end_ns + 1, results.until_ns)
                    self.invalid.add(replace(own, results=rest, attempts=0), now_ns, wait_ns=0)
            last_ns = end_ns if plan.reach.outcome == "recomputed" else outcome.held_ns
            rest = Range(results.keys, max(results.since_ns, final_ns + 1), min(results.until_ns, last_ns))
            if rest.since_ns <= rest.until_ns and not is_settled:
                waits = replace(own, results=rest, state="open", attempts=0)
                self._add_open(waits, outcome, now_ns)

    def _record_doubts(self, plan: RepairPlan) -> None:
        now_ns = self._now_ns()
        for own in plan.ranges:
            # Results after the current time come from the live graph, not from a repair.
            past = own._replace(until_ns=min(own.until_ns, now_ns))
            if past.since_ns <= now_ns and any(map(past.overlaps, (*plan.doubtful, *plan.lacking))):
                self.past.record_doubt(plan.output.address, past)
        if self._has_returned:
            self.lift_doubts()

    def _add_open(self, waits: Invalid, outcome: RepairOutcome, now_ns: int) -> None:
        """Add a range, and its keys that have a result which the live graph may never publish."""
        results = waits.results
        until_ns = max(results.since_ns, min(results.until_ns, outcome.settled_ns))
        self.invalid.add(replace(waits, final_ns=until_ns), now_ns)
        if results.keys.scope == "key" or len(outcome.open_ns) <= RANGES_MAX // 4:
            keys = [results.keys.text] if results.keys.scope == "key" else outcome.open_ns
            for key in keys:
                if (time_ns := outcome.open_ns.get(key)) is not None and results.has(key, time_ns):
                    own = Range(Keys("key", key), time_ns, results.until_ns)
                    self.invalid.add(replace(waits, results=own, final_ns=time_ns), now_ns)


def _withdrawn_meters(plan: RepairPlan, outcome: RepairOutcome) -> list[Range]:
    """Return the withdrawn results of meters behind `key_by`. A repair of all keys had no item of theirs."""
    reach = plan.reach
    regroups = reach.keeps_keys and not reach.has_input_keys and plan.results.keys.scope != "key"
    has_meters = reach.outcome != "closed" and any(step.has_meters for step in reach.steps)
    changes = outcome.changes if regroups and has_meters else ()
    withdrawn = (own.event for own in changes if own.kind == "withdrawal")
    return [Range(Keys("key", key_text(event)), event.time, event.time) for event in withdrawn]


def _unsettled(invalid: Invalid, end_ns: int, outcome: RepairOutcome) -> list[Keys]:
    """Return the keys of a range that are still invalid after a time. One dead meter must not keep all so."""
    keys = invalid.results.keys
    unsettled = outcome.unsettled_keys
    if unsettled is None or invalid.cause_ns > end_ns or len(unsettled) > RANGES_MAX // 4:
        return [keys]
    return [Keys("key", key) for key in unsettled if keys.has(key)]
