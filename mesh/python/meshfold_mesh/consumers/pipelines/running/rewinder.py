"""`Rewinder`: applies seeks to a task in a graph, and begins and ends its rewinds.

Each change ends the run. Its last checkpoint has the offset from which the next run starts.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final

from msgspec import structs

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import producer_key
from meshfold_mesh.consumers.commands import input_counts, moved, skipped_events
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import window_ns
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import TaskInputs
from meshfold_mesh.consumers.pipelines.rebuild.missing_input import ALL_INPUTS, InputGap
from meshfold_mesh.consumers.pipelines.rebuild.new_inputs import extended_offset
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind, rewound_range
from meshfold_mesh.consumers.pipelines.running.step_runner import StepRunner
from meshfold_mesh.consumers.pipelines.steps.step_attempts import RESULT_PREFIX
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import FIRST_NS, LAST_NS
from meshfold_mesh.consumers.runner import RunContext, has_unreplayable_predecessor
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.consumers import CommandResult, ConsumerCommand, RewindLimits
from meshfold_mesh.protocol.lineage import DURABLE_LOCATE, LocateRoute
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import waiting_origins

__all__ = ("Rewinder",)

#: Seconds that the end of a replay waits for events that are missing without having expired.
#: Their producers may be refilling a broker that has lost its data.
REFILL_S: Final = 60.0
#: Seconds that it waits for the results of actors.
ACTORS_S: Final = 5.0
#: Seconds after which a rewind is reported, because new events wait for it, and between two updates.
SLOW_S: Final = 2.0
#: A producer that has stored nothing for this long is offline. A quiet one reports every three minutes.
SILENT_NS: Final = 300 * 10**9


class Rewinder:
    """The seeks and rewinds of one run. Call its methods between steps."""

    def __init__(self, context: RunContext, state: TaskGraph, inputs: TaskInputs, steps: StepRunner) -> None:
        self._context = context
        self._state = state
        self._inputs = inputs
        self._steps = steps
        #: Whether this run has to end, and the offset at which the next one then starts.
        self._is_restarting = False
        self._next_offset: ReaderOffset | None = None
        #: When the replay ran out of events, by the clock of the event loop, and how many it had taken.
        self._drained_at: float | None = None
        self._drained_events = 0
        self._reported_ns = 0
        #: set when the results of an operator's rewind can be compared. Nothing is read from then on
        self.has_replayed = asyncio.Event()
        #: whether `prepare` runs. Nothing is read meanwhile
        self.is_preparing = False
        #: what it has found for a task that `_is_new`
        self._stored_offset: ReaderOffset | None = None
        #: by address: when an input was last purged, as far as it has asked the voters
        self._purged_ns: dict[str, int] = {}

    @property
    def _now_ns(self) -> int:
        return self._context.me.clock.physical.now()[0]

    @property
    def _passed(self) -> ReaderOffset:
        rewind = self._state.replay.rewind
        return self._inputs.offset().copy() if rewind is None else rewind.passed

    @property
    def _is_new(self) -> bool:
        """Whether it has read nothing. It may still have results, if it has lost its checkpoint."""
        return not any(seen.ranges for seen in self._passed.sources.values())

    def offset_to_save(self) -> ReaderOffset | None:
        """Return the offset for the next checkpoint, or None for that of a new task."""
        return self._next_offset if self._is_restarting else self._inputs.found_offset()

    def _restart(self, offset: ReaderOffset | None) -> None:
        self._is_restarting = True
        self._next_offset = None if offset is None else offset.copy()
        self._state.head.probe = None
        self._steps.stop()

    def rebuild_lost_state(self) -> None:
        """Rebuild the state that is missing or does not fit. Call it before the first step."""
        state = self._state
        current = state.replay.rewind
        lost = state.task.lost_state()
        cuts = state.results.cuts
        if state.is_edited and state.head.has_offset and current is None:
            rebuilt = state.rebuild.outputs_only_of(state.replay.unread_inputs)
            rebuilt += () if lost is None else state.rebuild.lookbacks(lost.kept)
            state.repairs.invalidate_open(state.head.stored_ns, state.head.marks.newest, rebuilt)
        if lost is not None and state.head.has_offset:
            rewind = Rewind(self._passed, self._now_ns, kept=lost.kept if current is None else current.kept)
            if current is not None or self._can_rebuild(rewind):
                rewind.continued = self._continued([*lost.retimed, *(current.continued if current else ())])
                rewind.continued |= cuts.continued
                if state.replay.extended_offset is not None:
                    rewind.passed = state.replay.extended_offset
                    # No version has published the results of these inputs.
                    unread = state.replay.unread_inputs
                    for address in (*state.rebuild.outputs_only_of(unread), *(own.address for own in unread)):
                        rewind.continued.setdefault(address, ALL_TIMES)
                state.clear("changed")
                self._begin(rewind)
            else:
                state.rebuild.add_unreplayed(rewind)
        elif current is None and state.head.has_offset and cuts.needs_rebuild:
            # The earlier version has held input, whose results need no state in this one.
            operators = list(Dependencies(state.graph).operators)
            if state.task.can_replay(operators):
                state.clear("changed")
                self._begin(Rewind(self._passed, self._now_ns, kept=operators, continued=cuts.continued))
        elif current is not None and current.is_silent and not self._can_rebuild(current, origins=True):
            state.rebuild.add_unreplayed(current)
            self._end(current, current.passed)
        elif current is not None and current.is_silent:
            self._add_unreplayable(current, lambda name, _: state.rebuild.lacks_stored_input(name))

    def rebuild_erased_state(self) -> bool:
        """Rebuild the state if open windows hold erased input. Return whether that ends the run."""
        state = self._state
        if self._steps.has_stopped or state.replay.is_active or not state.repairs.take_erased_state():
            return False
        rewind = Rewind(self._passed, self._now_ns)
        if not self._can_rebuild(rewind):
            return False
        state.clear("state")
        self._begin(rewind)
        return True

    def _add_unreplayable(self, rewind: Rewind, is_affected: Callable[[str, set[Route[Any]]], bool]) -> None:
        """Give a gap to the rebuilt operators with an input that a rewind cannot replay."""
        state = self._state
        rebuilt = state.rebuild.inputs_of_rebuilt(rewind.kept)
        if operators := [name for name, inputs in rebuilt.items() if is_affected(name, inputs)]:
            state.head.missing.add(InputGap(ALL_INPUTS, rewind.began_ns, operators))

    def _continued(self, addresses: list[str]) -> dict[str, int]:
        """Return the time after the last result of each of these outputs, unless the output is new."""
        head = self._state.head
        known = (address for address in addresses if address in head.numbers)
        return {address: head.marks.newest.get(address, 0) + 1 for address in known}

    def _can_rebuild(self, rewind: Rewind, *, origins: bool = False) -> bool:
        """Return whether to replay. Only a user may have side effects repeated, with a seek.

        :param origins: whether the task has also lost the origins that it reports, which may be offline
        """
        state = self._state
        has_lost = bool(state.rebuild.lookbacks(rewind.kept)) or (
            origins and bool(state.spec.reported_outputs)
        )
        has_lost |= state.results.cuts.needs_rebuild
        return has_lost and state.task.can_replay(rewind.kept)

    def _begin(self, rewind: Rewind) -> None:
        state = self._state
        rewind.include(state.replay.rewind)
        state.head.begin_rewind(rewind)
        if state.replay.extended_offset is None:
            # A new input is read after the rewind, which is too late for a state that also has another one.
            self._add_unreplayable(
                rewind, lambda _, own: len(own) > 1 and bool(own & state.replay.new_inputs)
            )
        self._restart(state.head.first_offset)

    def _expired_ns(self, command: ConsumerCommand) -> int:
        return max(command.expired_ns, self._context.log.outboxes.expired_ns(self._state.spec.inputs))

    async def prepare(self, command: ConsumerCommand) -> None:
        """Find the offset up to which a new task is rewound. It raises the errors of `LogReader.poll`."""
        spec = self._state.spec
        if command.is_forward or not self._is_new:
            return
        self.is_preparing = True
        try:
            filters = {} if spec.partitioner is None else spec.partitioner.filters(int(spec.name.task))
            start = ReaderOffset(missed=self._passed.missed, partitions=self._passed.partitions)
            log = self._context.log
            self._stored_offset = await extended_offset(log, start, spec.inputs, command.end_ns, filters)
        finally:
            self.is_preparing = False

    def seek(self, command: ConsumerCommand) -> None:
        """Apply a command. It raises the errors of `Task.clear`."""
        state = self._state
        command = structs.replace(command, expired_ns=self._expired_ns(command))
        skipped = skipped_events(self._passed, state.spec.inputs, command)
        if command.is_forward:
            state.counters["skipped"] += skipped or 0
            self._seek_forward(command)
        elif not command.is_downstream:
            self._seek_backward(command)
        if not command.is_downstream:
            state.commands.update_skip_rules(command)
        state.commands.seek = CommandResult(command.id, skipped)

    def _seek_forward(self, command: ConsumerCommand) -> None:
        target = moved(self._passed, command)
        past = self._state.repairs.past
        past.kept_ns = max(past.kept_ns, command.time_ns or FIRST_NS)
        if (rewind := self._state.replay.rewind) is None:
            self._restart(target)
        elif command.time_ns is None:
            self._state.rebuild.add_unreplayed(rewind)
            self._end(rewind, target)
        else:
            rewind.since_ns = max(rewind.since_ns or 0, command.time_ns)
            self._restart(self._inputs.found_offset())

    def _retained_ns(self, command: ConsumerCommand) -> int:
        """Return the time of the first result that has lost no input, unless all later ones have, too."""
        if not command.expired_ns:
            return FIRST_NS
        lookbacks = self._state.rebuild.lookbacks().values()
        lookback_ns = max([window_ns(self._state.graph), *(ns for ns in lookbacks if ns < END_OF_TIME_NS)])
        return min(self._now_ns, command.expired_ns + lookback_ns) + 1

    def _awaited(self, *, has_expired: bool) -> list[tuple[str, bytes]]:
        """See `Rewind.awaited`."""
        passed = self._passed
        addresses = {parse_address(address).tag: address for address in passed.first_keys}
        origins = waiting_origins(self._state.graph, END_OF_TIME_NS)
        waiting = {(tag, producer) for tag, producer, *_, has_published, _, _ in origins if has_published}
        return [
            (addresses[tag], producer)
            for tag, producer in sorted(waiting)
            if tag in addresses
            and (known := passed.producers.get(producer_key(tag, producer)))
            and known.stored_ns <= self._now_ns - SILENT_NS
            and has_expired
        ]

    def _seek_backward(self, command: ConsumerCommand) -> None:
        state = self._state
        state.start_repairs()
        past = state.repairs.past
        awaited = self._awaited(has_expired=command.expired_ns > 0)
        state.clear("state")
        state.head.extend_back_to(command.time_ns or 0)
        since_ns = command.time_ns or FIRST_NS
        if state.replay.rewound is not None:
            since_ns = min(since_ns, state.replay.rewound.since_ns)
        retained_ns = self._retained_ns(command)
        first_ns = max(since_ns, retained_ns) if since_ns < past.foreign_ns else since_ns
        results = rewound_range(first_ns, command.limits or RewindLimits())
        # Skipped results are recomputed. The dead letter of an event is removed when the event is replayed.
        state.dead.cancel_redrives()
        skipped = (letter for letter in state.dead.find() if letter.id.startswith(RESULT_PREFIX))
        state.dead.remove(own for own in skipped if not command.limits and own.at_ms >= first_ns // 10**6)
        state.head.recompute(max(since_ns, retained_ns))
        past.rewind_limits = None if command.limits is None else results
        past.replayed_ns = {}
        past.expired_ns = command.expired_ns
        passed = self._stored_offset if self._is_new and self._stored_offset else self._passed
        past.unskipped_ns = passed.since_ns or 0
        past.state_ns = FIRST_NS
        state.repairs.forget(LAST_NS if command.limits else first_ns)
        if command.limits is None:
            is_inherited = has_unreplayable_predecessor(self._context, state.spec.inputs)
            past.reopen(max(first_ns, past.foreign_ns) if is_inherited else first_ns)
            state.commands.gaps.recompute(max(0, since_ns), retained_ns, command.expired_ns)
        self._begin(Rewind(passed, self._now_ns, first_ns if first_ns > 0 else None, awaited=awaited))

    def can_begin(self, command: ConsumerCommand, received_s: float) -> bool:
        """See `TaskRunner.can_apply`, for a rewind."""
        state = self._state
        if state.replay.rewound is not None:
            # Together they would change results that neither has.
            return not (command.limits or state.repairs.past.rewind_limits)
        is_repaired = state.repairs.covers_all and state.repairs.closed_after_ns is None
        if is_repaired or self._is_new or state.dead.is_full or state.task.is_retrying():
            return True
        # It replays only what the task has passed, and nothing would correct the results of late input.
        if not (state.spec.is_stateful and state.task.can_replay(kept=Dependencies(state.graph).operators)):
            return True
        return state.replay.rewind is None and self._inputs.has_read(command.end_ns, received_s)

    def end_pass(self, next_ns: int | None) -> None:
        """End the replay of an operator's rewind.

        :param next_ns: see `ReplayComparison.run`
        """
        state = self._state
        rewind = state.replay.rewind
        if self._steps.has_stopped or rewind is None:
            return
        if next_ns is None:
            self._end(rewind, rewind.passed)
        else:
            awaited = self._awaited(has_expired=state.head.recomputed_ns > (rewind.since_ns or FIRST_NS))
            state.clear("state")
            since_ns = next_ns if next_ns > FIRST_NS else None
            state.head.begin_rewind(structs.replace(rewind, since_ns=since_ns, awaited=awaited))
            self._restart(state.head.first_offset)

    async def learn_purges(self) -> None:
        """At the end of a replay, ask the voters whether the input that it has not found was purged."""
        rewind = self._state.replay.rewind
        if rewind is None or not (self._context.log.reachable and self._inputs.is_replayed(rewind)):
            return
        unread = rewind.unread(self._inputs.offset(), self._state.rebuild.replayed_inputs)
        with contextlib.suppress(MeshfoldError):
            for address in unread.keys() - self._purged_ns.keys():
                query = LocateRoute(parse_address(address).tag)
                located = await self._context.voters.ask(DURABLE_LOCATE, query)
                self._purged_ns[address] = located.purged_ms * 10**6

    def end_if_replayed(self) -> None:
        """End the rewind or the backfill of this run if nothing is left to replay."""
        if self._steps.has_stopped or self._state.task.is_paused() or self.has_replayed.is_set():
            return
        if self._state.replay.rewind is not None:
            self._check_rewind(self._state.replay.rewind)
        elif self._state.replay.backfill is not None:
            self._check_backfill(self._state.replay.backfill)

    def _check_backfill(self, backfill: Rewind) -> None:
        """Catching up does not end it, because windows from before its time can still be open."""
        state = self._state
        since_ns = backfill.since_ns or 0
        has_caught_up = self._inputs.caught_up and self._context.log.reachable
        if has_caught_up and since_ns <= self._now_ns and state.has_results_since(since_ns):
            state.head.end_backfill()
            self._restart(self._inputs.found_offset())

    def _check_rewind(self, rewind: Rewind) -> None:
        self._report_if_slow(rewind)
        if self._steps.taken != self._drained_events:
            # New entries must not restart the wait, because they may never pause.
            self._drained_at = None
            self._drained_events = self._steps.taken
        if not self._inputs.is_replayed(rewind):
            return
        now = self._context.scope.loop.time()
        self._drained_at = self._drained_at or now
        read = self._inputs.offset()
        rebuild = self._state.rebuild
        unread_ns = {
            address: written_ns
            for address, written_ns in rewind.unread(read, rebuild.replayed_inputs).items()
            if written_ns > self._purged_ns.get(address, 0)
        }
        if rebuild.awaits_refill(unread_ns):
            if not self._context.log.reachable:
                self._drained_at = now
            if now < self._drained_at + REFILL_S:
                return
        rebuild.add_unread(rewind, read, unread_ns)
        if not (self._inputs.push_gaps() and self._inputs.release_results()) or self._state.task.is_paused():
            return
        if self._state.task.is_idle() or now >= self._drained_at + ACTORS_S:
            if rewind.is_silent:
                self._end(rewind, rewind.passed)
            else:
                self.has_replayed.set()

    def _report_if_slow(self, rewind: Rewind) -> None:
        if self._now_ns - max(rewind.began_ns, self._reported_ns) > SLOW_S * 1e9:
            self._reported_ns = self._now_ns
            done, total = (
                sum(count.events or 0 for count in input_counts(offset, self._state.spec.inputs))
                for offset in (self._inputs.offset(), rewind.passed)
            )
            progress = f": {min(done, total)} of {total} events are replayed" if total else ""
            self._state.graph.problems.report(
                "rewind",
                f"new events wait while it rebuilds its state{progress}",
                fix="wait for the rebuild to end",
                severity="warning",
            )

    def _end(self, rewind: Rewind, offset: ReaderOffset) -> None:
        state = self._state
        # Otherwise the replay has repeated all results, and older ones that follow are of a late origin.
        is_inexact = state.task.uses_clock or state.spec.live_inputs or state.rebuild.missing.gaps
        newest = state.head.marks.newest if is_inexact else {}
        recomputed = {address: min(ns, rewind.began_ns) for address, ns in newest.items()}
        state.graph.problems.clear("rewind")
        state.rebuild.end_replay(rewind)
        state.task.restore_unchanged()
        state.recorder.repeat_acceptance()
        state.head.end_rewind(rewind, recomputed)
        if self.has_replayed.is_set() and state.repairs.past.rewind_limits is None:
            state.commands.gaps.remove_late(rewind.since_ns or 0)
        self._restart(offset)
