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
from meshfold_mesh.consumers.pipelines.analysis.lookback import lookahead_ns, window_ns
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import TaskInputs
from meshfold_mesh.consumers.pipelines.rebuild.missing_input import ALL_INPUTS, InputGap
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.running.step_runner import StepRunner
from meshfold_mesh.consumers.pipelines.steps.step_attempts import RESULT_PREFIX
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import FIRST_NS
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.consumers import CommandResult, ConsumerCommand
from meshfold_mesh.protocol.lineage import DURABLE_LOCATE, LocateRoute
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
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
        self._last_kept_ns = 0
        #: Whether this run has to end, and the offset at which the next one then starts.
        self._is_restarting = False
        self._next_offset: ReaderOffset | None = None
        #: When the replay ran out of events, by the clock of the event loop, and how many it had taken.
        self._drained_at: float | None = None
        self._drained_events = 0
        self._reported_ns = 0
        self._has_read_backlog = asyncio.Event()
        #: by address: when an input was last purged, as far as it has asked the voters
        self._purged_ns: dict[str, int] = {}

    @property
    def _now_ns(self) -> int:
        return self._context.me.clock.physical.now()[0]

    @property
    def _passed(self) -> ReaderOffset:
        rewind = self._state.replay.rewind
        return self._inputs.offset().copy() if rewind is None else rewind.passed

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
        if state.is_edited and state.head.has_offset and current is None:
            rebuilt = state.rebuild.outputs_only_of(state.replay.unread_inputs)
            rebuilt += () if lost is None else state.rebuild.lookbacks(lost.kept)
            state.repairs.invalidate_open(state.head.stored_ns, rebuilt)
        if lost is not None and state.head.has_offset:
            rewind = Rewind(self._passed, self._now_ns, kept=lost.kept if current is None else current.kept)
            if current is not None or self._can_rebuild(rewind):
                rewind.continued = self._continued([*lost.retimed, *(current.continued if current else ())])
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
        newest = head.marks.newest | self._state.results.closed.final_ns
        return {address: newest.get(address, 0) + 1 for address in known}

    def _can_rebuild(self, rewind: Rewind, *, origins: bool = False) -> bool:
        """Return whether to replay. Only a user may have side effects repeated, with a seek.

        :param origins: whether the task has also lost the origins that it reports, which may be offline
        """
        state = self._state
        has_lost = bool(state.rebuild.lookbacks(rewind.kept)) or (
            origins and bool(state.spec.reported_outputs)
        )
        return has_lost and state.task.can_replay(rewind.kept)

    def _begin(self, rewind: Rewind) -> None:
        state = self._state
        rewind.include(state.replay.rewind)
        if not rewind.is_silent:
            state.head.recompute(ALL_TIMES if rewind.since_ns is None else rewind.since_ns)
            state.repairs.past.reopen(FIRST_NS if rewind.since_ns is None else rewind.since_ns)
            state.repairs.forget(FIRST_NS if rewind.since_ns is None else rewind.since_ns)
            for route in (route for route in state.spec.outputs if route.has_history and not route.local):
                self._context.durable.indexer.of(route).cut()
            has_predecessors = state.results.repeats is not None and self._context.me.predecessors is not None
            state.commands.gaps.recompute(rewind.since_ns or 0, has_predecessors=has_predecessors)
        if any(port.is_output for port in state.spec.remote_ports):
            # Their backpressure compares the numbers in the graph with those that were published.
            rewind.since_ns = None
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
        """Read what `seek` needs, at any time before it. It raises the errors of `Node.history`."""
        state = self._state
        if not command.is_forward:
            expired_ns = self._expired_ns(command)
            self._last_kept_ns = await state.results.kept.last_window_ns(
                self._context, state.graph, expired_ns
            )

    def seek(self, command: ConsumerCommand) -> None:
        """Apply a command. It raises the errors of `Task.clear`."""
        state = self._state
        command = structs.replace(command, expired_ns=self._expired_ns(command))
        skipped = skipped_events(self._passed, state.spec.inputs, command)
        if command.is_forward:
            state.counters["skipped"] += skipped or 0
            self._seek_forward(command)
        elif not command.is_downstream or self._inputs.superseded.outdated_ns < NEVER:
            self._seek_backward(command)
        if not command.is_downstream:
            state.commands.update_skip_rules(command)
            if self._may_repeat(command):
                state.replay.watch_backlog(command)
            else:
                state.replay.forget_backlog()
        state.commands.seek = CommandResult(command.id, skipped)

    def _may_repeat(self, command: ConsumerCommand) -> bool:
        """Return whether late events may repeat a command: only once, and without side effects."""
        state = self._state
        return (
            not command.is_forward
            and command.id != state.commands.seek.id
            and state.spec.is_stateful
            and state.spec.reads_progress
            and state.task.can_replay(kept=Dependencies(state.graph).operators)
        )

    def check_backlog(self) -> None:
        """Let `repetition` continue if the task has read the input that was stored before its rewind."""
        inputs = self._inputs
        if (backlog := self._state.replay.backlog) is not None and (
            inputs.caught_up or inputs.offset().stream_offset.time_ns > backlog.end_ns
        ):
            self._has_read_backlog.set()

    async def repetition(self) -> ConsumerCommand | None:
        """Wait for that input, and return the command that repeats the rewind if some of it was late.

        It raises the errors of `DurableLog.state`.
        """
        state = self._state
        if (backlog := state.replay.backlog) is None:
            return None
        await self._has_read_backlog.wait()
        if not backlog.has_late_events:
            if state.replay.backlog is backlog:
                state.replay.forget_backlog()
            return None
        stored = [await self._context.log.state(route) for route in state.spec.inputs if not route.local]
        expired_ns = max([backlog.expired_ns, *(route.expired_ns for route in stored if route)])
        command_id = state.commands.seek.id
        return ConsumerCommand(command_id, "seek_backward", time_ns=backlog.time_ns, expired_ns=expired_ns)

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
            if not self._state.spec.remote_ports:
                rewind.since_ns = max(rewind.since_ns or 0, command.time_ns)
                kept = self._state.results.kept.saved
                kept.since_ns = max(kept.since_ns, command.time_ns)
            self._restart(self._inputs.found_offset())

    def _recomputable(self, command: ConsumerCommand, since_ns: int) -> int | None:
        """Return the time from which results are recomputed, or None for all.

        A result that depends on expired input stays as it is, unless all later ones do, too. The time is
        in whole milliseconds, so that a table with less precision can tell which rows it affects.
        """
        if command.expired_ns:
            lookbacks = self._state.rebuild.lookbacks().values()
            lookback_ns = max(
                [window_ns(self._state.graph), *(ns for ns in lookbacks if ns < END_OF_TIME_NS)]
            )
            kept_ns = max(command.expired_ns + lookback_ns, self._last_kept_ns)
            since_ns = max(since_ns, min(self._now_ns, kept_ns) + 10**6)
        return since_ns - since_ns % 10**6 if since_ns > 0 else None

    def _awaited(self, expired_ns: int) -> list[tuple[str, bytes]]:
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
            and expired_ns
        ]

    def _seek_backward(self, command: ConsumerCommand) -> None:
        state = self._state
        state.start_repairs()
        awaited = self._awaited(command.expired_ns)
        state.clear("state")
        asked_ns = NEVER if command.is_downstream else command.time_ns or 0
        state.head.extend_back_to(asked_ns)
        since_ns = self._apply_supersessions(command, asked_ns)
        time_ns = self._recomputable(command, since_ns)
        # Skipped results are recomputed. The dead letter of an event is removed when the event is replayed.
        state.dead.cancel_redrives()
        results = (letter for letter in state.dead.find() if letter.id.startswith(RESULT_PREFIX))
        state.dead.remove(letter for letter in results if letter.at_ms >= (time_ns or 0) // 10**6)
        rewind = Rewind(self._passed, self._now_ns, time_ns, awaited=awaited)
        self._begin(rewind)
        state.results.kept.begin(state.graph, max(0, since_ns), rewind, command.expired_ns)

    def _apply_supersessions(self, command: ConsumerCommand, asked_ns: int) -> int:
        """Return the time from which results change, because the new state lacks the superseded inputs."""
        outdated_ns = self._inputs.superseded.apply()
        changed_ns = outdated_ns - lookahead_ns(self._state.graph) if outdated_ns < NEVER else asked_ns
        repairs = self._state.repairs
        # With `closed_after="0s"`, it is only rewinds that correct results.
        closed_ns = repairs.closed_ns if repairs.closed_after_ns else repairs.past.closed_ns
        if changed_ns < min(asked_ns, closed_ns):
            repairs.check_closed(changed_ns)
            # `_recomputable` rounds down.
            changed_ns = closed_ns + -closed_ns % 10**6
        since_ns = min(asked_ns, changed_ns)
        return max(since_ns, self._start_ns) if command.is_downstream else since_ns

    @property
    def _start_ns(self) -> int:
        """The event time that `since` names, or 0. An age named an earlier time at the first start."""
        start = self._state.spec.start
        if start is None or start.position.age_ns is not None:
            return 0
        return start.position.event_time_ns or 0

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
        if self._steps.has_stopped or self._state.task.is_paused():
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
            self._state.results.kept.end_replay(self._now_ns)
            self._end(rewind, rewind.passed)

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
        recomputed = {
            address: min(ns, rewind.began_ns)
            for address, ns in state.head.marks.newest.items()
            if is_inexact or (address in rewind.continued and not state.results.closed.knows_all(address))
        }
        state.rebuild.end_replay(rewind)
        state.task.restore_unchanged()
        state.recorder.repeat_acceptance()
        state.head.end_rewind(rewind, recomputed)
        if not rewind.is_silent:
            state.commands.gaps.remove_late(rewind.since_ns or 0, NEVER)
        self._restart(offset)
