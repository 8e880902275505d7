"""`RebuildGaps`: gives the stages a gap for the input that their rebuilt state lacks.

The engine decides which results that taints. A gap is reported, and passed on to the readers of an output,
only as far as it concerns results that are published:

- at once, if it overlaps them or their windows, because some may be missing;
- otherwise with the first tainted result, which depends on a state that lasts.

What precedes the `since` of a new task is reported only in the second way.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property
from typing import Any, Final, Literal

from msgspec import structs

from meshfold_core.graph import Graph
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import ProducerKey
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import (
    is_stateless,
    lookbacks,
    rebuilt_from,
    window_before_ns,
)
from meshfold_mesh.consumers.pipelines.analysis.output_progress import report_batch
from meshfold_mesh.consumers.pipelines.analysis.state_sources import unstored_inputs
from meshfold_mesh.consumers.pipelines.gaps.gap_recorder import GapRecorder
from meshfold_mesh.consumers.pipelines.rebuild.missing_input import ALL_INPUTS, InputGap, number_of
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.task import Task, TaskSpec
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.position import CLOCK_SKEW_NS
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import Gap, batch_events, event_gap, first_partial, push_rebuild_gap

__all__ = ("RebuildGaps",)

_CAUSE: Final = "rebuild"


class RebuildGaps:
    """The gaps of one run.

    :param now_ns: returns the time of the wall clock
    """

    def __init__(
        self,
        *,
        spec: TaskSpec,
        head: TaskHeader,
        graph: Graph,
        task: Task,
        recorder: GapRecorder,
        rewind: Rewind | None,
        backfill: Rewind | None,
        now_ns: Callable[[], int],
    ) -> None:
        self._spec = spec
        self._head = head
        self._graph = graph
        self._task = task
        self._recorder = recorder
        self._rewind = rewind
        self._now_ns = now_ns
        #: A run that begins a rewind gives the header another one.
        self.missing = head.missing
        self._inputs = RouteFinder(spec.inputs)
        self._replay = rewind or backfill
        self._pushed: dict[int, InputGap] = {}
        self._lookbacks: dict[frozenset[str], dict[str, int]] = {}
        start = spec.start
        self._has_start_time = start is not None and start.position.event_time_ns is not None
        #: The state does not need the events that were stored up to this time.
        self._start_ns = 0
        if head.start:
            self._start_ns = ReaderOffset.decode(head.start).stream_offset.time_ns
        #: The inputs that this run's replay needs.
        self.replayed_inputs = spec.inputs
        if rewind and rewind.kept:
            needed = self.inputs_of_rebuilt(rewind.kept).values()
            self.replayed_inputs = tuple(
                route for route in spec.inputs if any(route in own for own in needed)
            )
        self._forget_pushed()

    @cached_property
    def _dependencies(self) -> Dependencies:
        return Dependencies(self._graph)

    def inputs_of_rebuilt(self, kept: Collection[str]) -> dict[str, set[Route[Any]]]:
        """Return the other operators that have a state, each with the inputs on which that depends."""
        graph = self._dependencies
        inputs = (*self._spec.inputs, *self._spec.live_inputs)
        names = (name for name in graph.operators if name not in kept and not is_stateless(graph, name))
        return {name: rebuilt_from(graph, inputs, name) for name in names}

    def lacks_stored_input(self, name: str) -> bool:
        """Return whether the state of an operator depends on events that are not stored."""
        return bool(unstored_inputs(self._dependencies, (*self._spec.inputs, *self._spec.live_inputs), name))

    def outputs_only_of(self, inputs: Collection[Route[Any]]) -> list[str]:
        """Return the addresses of the outputs that depend on some of these inputs, and on no other."""
        graph = self._dependencies
        return [
            output.address
            for output in self._spec.outputs
            if (own := set(filter(graph.has_unknown_writer, graph.upstream([output]).routes)))
            and own.issubset(inputs)
        ]

    def lookbacks(self, kept: Collection[str] = ()) -> dict[str, int]:
        """Return the lookbacks of the outputs that depend on the state of the other operators."""
        if (names := frozenset(kept)) not in self._lookbacks:
            spec = self._spec
            inputs = (*spec.inputs, *spec.live_inputs)
            self._lookbacks[names] = lookbacks(self._dependencies, inputs, spec.outputs, names)
        return self._lookbacks[names]

    @cached_property
    def _rebuilt(self) -> dict[str, set[Route[Any]]]:
        return self.inputs_of_rebuilt(self._rewind.kept if self._rewind else ())

    def _given(self, address: str) -> Route[Any] | None:
        route = self._inputs.get(address)
        return None if route is None else self._inputs.given(route)

    # Finding the gaps

    def check_store(self, states: Callable[[], dict[str, RouteState]], upcoming: Batch | None) -> None:
        """In a replay, record what the store no longer has.

        :param states: returns the routes as the voters describe them
        """
        if self._replay is not None and self.missing.estimated != []:
            self.missing.add_removed(states(), self._replay, self._start_ns)
            if upcoming is not None:
                self.missing.add_retained(upcoming)

    def check_batch(self, batch: Batch) -> None:
        """Record the events that precede the start of the reader, but not that of the state."""
        if self._spec.is_stateful and (self._rewind or self._has_start_time) and not self._start_ns:
            for gap in batch.findings.gaps:
                if gap.cause == "before_start" and gap.until_ns is not None:
                    own = InputGap(batch.route.address, gap.until_ns, is_filled=gap.is_filled)
                    self.missing.add(own, (batch.producer, gap.id))

    def awaits_refill(self, unread_ns: dict[str, int]) -> bool:
        """Return whether some events that a rewind has not found are newer than those known to be missing."""
        return any(
            until_ns > self.missing.until_ns(address, given.address, ALL_INPUTS) + CLOCK_SKEW_NS
            for address, until_ns in unread_ns.items()
            if (given := self._given(address)) is not None
        )

    def add_unread(self, rewind: Rewind, read: ReaderOffset, unread_ns: dict[str, int]) -> None:
        """At the end of a rewind, record the events that it has not found, or could not decrypt."""
        unreadable = () if self._start_ns else rewind.unreadable(read, self.replayed_inputs)
        for address, until_ns in (unread_ns | dict.fromkeys(unreadable, rewind.began_ns)).items():
            if until_ns > max(self._start_ns, self.missing.until_ns(address)):
                self.missing.add(InputGap(address, until_ns))

    def add_unreplayed(self, rewind: Rewind) -> None:
        """Record that the operators which a rewind does not keep lack any of the input until now."""
        operators = list(self.inputs_of_rebuilt(rewind.kept))
        self.missing.add(InputGap(ALL_INPUTS, self._now_ns(), operators))

    def end_replay(self, rewind: Rewind) -> None:
        """Repeat the gaps for the operators that get their saved state back, if those follow rebuilt ones."""
        missing = self.missing
        since_ns = rewind.began_ns
        for gap_id, gap in list(missing.gaps.items()) if rewind.kept else ():
            if not (gap.is_filled or gap_id in missing.pending) and self._overlapped(gap):
                operators = gap.operators or self._readers(gap)
                missing.add(structs.replace(gap, operators=operators, since_ns=since_ns), (gap.until_ns,))

    # Giving them to the stages

    def _readers(self, gap: InputGap) -> list[str]:
        """Return the operators whose state lacks the events."""
        if gap.operators is not None:
            return [name for name in gap.operators if name in self._dependencies.operators]
        given = self._given(gap.address)
        return [
            name for name, inputs in self._rebuilt.items() if gap.address == ALL_INPUTS or given in inputs
        ]

    def _outputs(self, gap: InputGap) -> dict[str, int | None]:
        """Return the outputs that depend on those, each with the time of its first result that may lack them.

        That is None for the gap before the `since` of a new task, which its reader passes on.
        """
        rewind = self._rewind
        newest = self._head.marks.newest
        addresses = self.lookbacks(self._dependencies.operators.keys() - self._readers(gap))
        if rewind is not None:
            return dict.fromkeys(addresses, rewind.began_ns)
        if gap.operators is None:
            return dict.fromkeys(addresses)
        if gap.since_ns < END_OF_TIME_NS:
            return dict.fromkeys(addresses, gap.since_ns)
        return {address: newest.get(address, ALL_TIMES) + 1 for address in addresses}

    @cached_property
    def _windows_ns(self) -> dict[str, int]:
        outputs = self._spec.outputs
        return {route.address: window_before_ns(self._dependencies, route) for route in outputs}

    def _overlapped(self, gap: InputGap) -> dict[str, int]:
        """Return those of `_outputs` whose published results may be missing."""
        return {
            address: since_ns
            for address, since_ns in self._outputs(gap).items()
            if since_ns is not None and since_ns <= gap.until_ns + self._windows_ns[address]
        }

    def _entries(self, gap: InputGap) -> Iterator[tuple[Route[Any], int | None, bool]]:
        """Yield each route that gets a gap, its only reader if any, and whether an observer writes it."""
        graph = self._dependencies
        spec = self._spec
        given = self._given(gap.address)
        readers = self._readers(gap)
        inputs = (*spec.inputs, *spec.live_inputs)

        def observed(routes: Collection[Route[Any]]) -> list[Route[Any]]:
            return [route for route in routes if graph.has_unknown_writer(route) and route not in inputs]

        if gap.operators is None and readers:
            yield from ((route, None, False) for route in (spec.inputs if given is None else [given]))
            yield from ((route, None, True) for route in observed(graph.before(readers).routes))
        for name in () if gap.operators is None else readers:
            for port in graph.operators[name].inputs:
                before = graph.upstream([port.route]).routes
                if given is None or given in before or observed(before):
                    yield port.route, graph.operators[name].id, bool(observed(before))

    def push(self) -> None:
        """Deliver the pending gaps, in a step. Call `pushed` when that has succeeded."""
        self._pushed = {gap_id: self.missing.gaps[gap_id] for gap_id in sorted(self.missing.pending)}
        for gap_id, gap in self._pushed.items():
            if self._task.progress is not None:
                self._task.progress.set_rebuilt_since(self._outputs(gap))
            route = self._inputs.get(gap.address)
            device = None
            is_pattern = route is not None and bool(route.placeholders)
            if route is not None and not is_pattern and (given := self._inputs.given(route)).placeholders:
                device = given.addr.device_of(route.addr)
            for entry, operator, is_observed in self._entries(gap):
                scope: Literal["writer", "all"] = "writer" if is_pattern and not is_observed else "all"
                own = Gap(_CAUSE, ALL_TIMES, gap.until_ns, scope=scope, id=gap_id, is_filled=gap.is_filled)
                source = number_of(gap.address)
                push_rebuild_gap(self._graph, entry, operator, own, source, None if is_observed else device)

    def pushed(self) -> None:
        """Record that the stages have got the gaps."""
        missing = self.missing
        for gap_id, gap in self._pushed.items():
            if missing.gaps.get(gap_id) == gap:
                missing.pending.discard(gap_id)
            overlapped = {} if gap.is_filled else self._overlapped(gap)
            since_ns = min(overlapped.values(), default=0)
            until_ns = max(since_ns, gap.until_ns)
            if overlapped or gap.is_filled:
                record = Gap(_CAUSE, since_ns, until_ns, id=gap_id, is_filled=gap.is_filled)
                # Such a gap stands for input that only an operator may have replayed.
                is_stored = gap.address == ALL_INPUTS and not self._spec.live_inputs
                self._recorder.add(
                    ProducerKey(b""), record, self._inputs.get(gap.address), is_stored=is_stored
                )
            else:
                self._recorder.remove(gap_id)
            for address, first_ns in () if gap.is_filled else self._outputs(gap).items():
                end_ns = min(END_OF_TIME_NS, gap.until_ns + self.lookbacks().get(address, END_OF_TIME_NS))
                if address not in overlapped and (first_ns is not None or end_ns == END_OF_TIME_NS):
                    missing.affected_until_ns[address] = max(
                        end_ns, missing.affected_until_ns.get(address, 0)
                    )
        self._pushed = {}
        self._forget_pushed()

    def _forget_pushed(self) -> None:
        if self._replay is None:
            self.missing.gaps = {gap_id: self.missing.gaps[gap_id] for gap_id in self.missing.pending}

    # Reporting them

    def reports_before(self, outputs: Sequence[OutputBatch]) -> list[OutputBatch]:
        """Record the first result of each output that the missing input taints, and return its gap."""
        spec = self._spec
        affected = self.missing.affected_until_ns
        reports: list[OutputBatch] = []
        for output in outputs if affected else ():
            until_ns = affected.get(output.address)
            if until_ns is None or first_partial(output.meta, until_ns) is None:
                continue
            route = next(route for route in spec.outputs if route.address == output.address)
            events = batch_events(route, output.meta, None, bytes(8), bytes(8), ())
            tainted = (own for own in events if Taint.STATE_PARTIAL in own.taints)
            if (result := next((own for own in tainted if own.time <= until_ns), None)) is None:
                continue
            del affected[output.address]
            only_input = spec.inputs[0] if len(spec.inputs) == 1 else None
            self._recorder.add(
                ProducerKey(b""), Gap(_CAUSE, result.time, result.time), only_input, is_stored=False
            )
            if route in spec.reported_outputs:
                reports.append(report_batch(route, event_gap(result, _CAUSE)))
        return reports
