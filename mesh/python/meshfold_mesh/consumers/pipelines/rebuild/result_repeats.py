"""`ResultRepeats`: lets a pipeline without failover omit the results that `EarlierRuns` have stored.

A repeat has the `result_id` of a stored final result, or else its key, time and parents. Any other result
with the key and the time of a stored one is published with a taint and a gap, and so is one whose key is new,
because it may have been renamed. If the program has other keys, the keys of stored results do not count.
Local input may have been lost with the earlier disk, so the windows that reach back to it are tainted, unless
they are repeats. A closed period gets no further results.
"""

import contextlib
from collections.abc import Container, Sequence
from typing import Any

from msgspec.structs import replace

from meshfold_core.errors import MeshfoldError
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.disk import DiskCheckpoints
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.gap_records import GapRecords
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import lookahead_ns, window_before_ns
from meshfold_mesh.consumers.pipelines.analysis.output_progress import report_batch
from meshfold_mesh.consumers.pipelines.rebuild.version_cuts import KeyChange
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.ranges import span_of
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.durable.disk.local_rows import outbox_name
from meshfold_mesh.durable.disk.restores import Restore
from meshfold_mesh.durable.earlier_runs import EarlierRuns
from meshfold_mesh.durable.history.stored_events import AHEAD_NS
from meshfold_mesh.durable.writing.writer_clock import load_writers
from meshfold_mesh.protocol.succession import replaced_tags
from meshfold_native import Gap, Report, batch_events, runs_since, taint_batch

__all__ = ("ResultRepeats",)


class ResultRepeats:
    """The state of one run. Call `attach` when its operators are installed."""

    def __init__(self, context: RunContext, spec: TaskSpec, earlier: dict[str, EarlierRuns]) -> None:
        self._context = context
        self._spec = spec
        self._inputs = RouteFinder(spec.inputs)
        self._outputs = {route.address: route for route in spec.outputs}
        self._lookahead_ns = 0
        #: see `TaskHeader.first_inputs_ns` and `ResultMarks.newest`
        self._first_ns: dict[str, int] = {}
        self._newest_ns: dict[str, int] = {}
        # The rest is by the address of an output.
        self._earlier = earlier
        #: the length of its windows, and the inputs that lead to it
        self._windows_ns: dict[str, int] = {}
        self._upstream: dict[str, set[str]] = {}
        #: the restore whose losses are known, and the time up to which results are tainted
        self._restores: dict[str, Restore] = {}
        self._partial_ns: dict[str, int] = {}
        self._reports: dict[str, Report] = {}
        #: whether readers may still wait for a backlog or an origin that only the lost runs knew of
        self.needs_reset = False
        #: the time before which an operator has closed the results, or 0
        self.closed_ns = 0

    @classmethod
    def of(cls, context: RunContext, spec: TaskSpec, checkpoints: Checkpoints) -> ResultRepeats | None:
        """Return None unless the task may continue from an earlier position."""
        may_continue = context.me.predecessors is not None or context.log.restores.is_possible
        is_pipeline = spec.kind == "pipeline" and spec.inputs and not spec.remote_ports
        if not (may_continue and is_pipeline and isinstance(checkpoints, DiskCheckpoints)):
            return None
        earlier = {
            address: EarlierRuns(context.me, context.durable, writer, checkpoints.producer_id)
            for address, writer in checkpoints.outputs.writers.items()
            if not writer.route.local
        }
        return cls(context, spec, earlier)

    def attach(self, graph: Graph, first_ns: dict[str, int], newest_ns: dict[str, int]) -> None:
        """Find out which results depend on which input."""
        self._lookahead_ns = lookahead_ns(graph)
        self._first_ns = first_ns
        self._newest_ns = newest_ns
        dependencies = Dependencies(graph)
        for address, output in self._outputs.items():
            self._windows_ns[address] = window_before_ns(dependencies, output)
            self._upstream[address] = {route.address for route in dependencies.upstream([output]).routes}
        for address in first_ns:
            self._taint_first_windows(address)

    def _taint_until(self, output: str, time_ns: int) -> None:
        self._partial_ns[output] = min(END_OF_TIME_NS - 1, max(time_ns, self._partial_ns.get(output, 0)))

    def _taint_first_windows(self, address: str) -> None:
        route = self._inputs.get(address)
        me = self._context.me
        if (
            route is not None
            and not route.local
            and (route.addr.owner != me.name or replaced_tags(me.identity))
        ):
            # It can read the earlier input, and its reader finds what is missing.
            return
        for output, window_ns in self._windows_ns.items():
            if window_ns and address in self._upstream[output]:
                self._taint_until(output, self._first_ns[address] - 1 + window_ns)

    async def prepare(self, events: Sequence[Event[Any]]) -> None:
        """Wait until the task may take its next step. Only old input needs the broker.

        It raises the errors of `LocalStore`.
        """
        if events and self._context.me.predecessors is not None:
            await self._record_first(events[0])
        for address, earlier in self._earlier.items():
            await earlier.update()
            if earlier.restore is not None and earlier.restore != self._restores.get(address):
                await self._add_loss(address, earlier.restore)
            if earlier.until_ns and earlier.stored is None:
                is_old = any(event.time <= earlier.until_ns + self._lookahead_ns for event in events)
                # A progress report can release a result that it has held since an earlier run.
                has_state = earlier.restore or (self._spec.shapes[address].holding.ns and self._first_ns)
                has_old_state = has_state and self._newest_ns.get(address, 0) <= earlier.until_ns
                if is_old or (has_old_state and earlier.is_recent):
                    await earlier.fetch(self._context.scope, waits_offline=is_old)

    async def _record_first(self, event: Event[Any]) -> None:
        address = self._inputs.given(event.route).address
        if address in self._first_ns:
            return
        complete = [output for output in self._earlier if await self._reads_again(output)]
        is_whole = await self._has_all_input()
        self._first_ns[address] = event.time
        self._taint_first_windows(address)
        for output in complete:
            inputs = [route.address for route in self._spec.inputs if route.address in self._upstream[output]]
            if address in inputs and self._first_ns.keys() >= set(inputs):
                self._report(output).replayed(0 if is_whole else max(self._first_ns[own] for own in inputs))
            # The source of an input that is not local states this gap itself.
            is_local = address in inputs and self._inputs.given(event.route).local
            if is_local and (times_ns := self._earlier[output].gap_before(event.time)):
                self._report(output).gap(Gap("retired", *times_ns))

    async def _has_all_input(self) -> bool:
        """Return whether the task reads all that its predecessor may have had results of."""
        log = self._context.log
        start = self._spec.start
        if not log.reachable or (start is not None and start.position.kind != "first"):
            return False
        with contextlib.suppress(MeshfoldError):
            states = [
                own
                for route in self._spec.inputs
                if not route.local
                for own in (await log.layouts(route)).values()
            ]
            is_stored = not any(route.local for route in self._spec.inputs)
            return is_stored and not any(own.has_expired_events or own.is_incomplete for own in states)
        return False

    async def _reads_again(self, output: str) -> bool:
        """Return whether all that this node publishes for an output comes from sources that read it again."""
        for route in self._spec.inputs:
            if route.address in self._upstream[output]:
                writers = (
                    await load_writers(self._context.durable.committer.store, outbox_name(route))
                ).writers
                if (route.local and not writers) or not all(writer.has_positions for writer in writers):
                    return False
        return True

    async def _add_loss(self, output: str, restore: Restore) -> None:
        if not await self._reads_again(output):
            window_ns = self._windows_ns[output]
            until_ns = min(END_OF_TIME_NS, restore.found_ns + window_ns)
            if window_ns:
                self._taint_until(output, until_ns)
            if self._newest_ns.get(output, 0) <= restore.found_ns:
                self._report(output).gap(Gap("lost", None, restore.found_ns))
        self._restores[output] = restore
        self.needs_reset = True

    def _report(self, output: str) -> Report:
        return self._reports.setdefault(output, Report())

    def repeats_in(
        self, output: OutputBatch, records: GapRecords, keys: KeyChange, omitted: Container[int]
    ) -> set[int]:
        """Return the numbers of the results that are stored, and record the gap of those that may be.

        :param omitted: the numbers of the results that are not published in any case
        """
        earlier = self._earlier.get(output.address)
        if earlier is None or not earlier.until_ns:
            return set()
        if not runs_since(output.meta, -END_OF_TIME_NS, earlier.until_ns + AHEAD_NS):
            return set()
        stored = earlier.stored
        repeats: set[int] = set()
        doubtful: list[int] = []
        for event in batch_events(
            self._outputs[output.address], output.meta, output.payload, bytes(8), bytes(8), ()
        ):
            if stored and (
                stored.has_result_of_parents(event, with_key=keys != "changed")
                if event.result_id is None
                else stored.has_result(event.full_key, event.result_id)
            ):
                repeats.add(event.seq)
            elif 0 <= event.time < min(self.closed_ns, earlier.until_ns):
                repeats.add(event.seq)
                if not event.provisional:
                    now_ns = self._context.me.clock.physical.now()[0]
                    records.add_kept(event.route.text, event.device or "", span_of(event), now_ns, "closed")
            elif not (event.provisional or event.seq in omitted) and self._may_repeat(event, earlier, keys):
                doubtful.append(event.time)
        if doubtful:
            self._taint_until(output.address, max(doubtful))
            self._report(output.address).gap(Gap("repeat", min(doubtful), max(doubtful)))
        return repeats

    def _may_repeat(self, result: Event[Any], earlier: EarlierRuns, keys: KeyChange) -> bool:
        if (stored := earlier.stored) is None:
            return result.time <= earlier.until_ns
        if keys == "changed":
            return stored.may_have_any(result.time)
        producers = {parent[0] for parent in result.parent_ranges}
        # The sources of this node may have read the input again, with other keys.
        is_read_again = not producers or self._context.me.identity.tag in producers
        may_have = stored.may_have(result.full_key, result.time)
        if keys == "unknown" or is_read_again or earlier.restore is not None:
            return may_have or stored.may_have_renamed(result.full_key, result.time)
        return may_have if keys == "same" else result.time <= stored.unknown_until_ns

    def tainted(self, output: OutputBatch) -> OutputBatch:
        """Return a batch with the taints that its results need."""
        until_ns = self._partial_ns.get(output.address)
        if until_ns is None or not runs_since(output.meta, -END_OF_TIME_NS, until_ns + 1):
            return output
        return replace(output, meta=taint_batch(output.meta, [Taint.STATE_PARTIAL], until_ns))

    def take_reports(self) -> list[OutputBatch]:
        """Return the reports that precede the next results."""
        reports = [
            report_batch(self._outputs[address], report.encode()) for address, report in self._reports.items()
        ]
        self._reports = {}
        return reports
