"""`ReplayComparison`: corrects the stored results at the end of a rewind's replay.

It leaves to repairs what they can recompute, and compares the rest with the results of the replay. It can be
repeated, and never replaces a result whose input has expired or is lost.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, Final

from meshfold_core.errors import GrantDenied, TooLarge
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_core.model.versions import first_id
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.pipelines.analysis.lookback import window_ns
from meshfold_mesh.consumers.pipelines.corrections.difference import (
    Change,
    changes_between,
    is_partial,
    updates_between,
    with_earlier_versions,
)
from meshfold_mesh.consumers.pipelines.corrections.pending_changes import PendingChanges
from meshfold_mesh.consumers.pipelines.corrections.present import last_by_key, with_present
from meshfold_mesh.consumers.pipelines.corrections.repair import RepairOutcome, StoredRange, for_rewind
from meshfold_mesh.consumers.pipelines.corrections.replayed_results import ReplayedOutput, ReplayedResults
from meshfold_mesh.consumers.pipelines.running.checkpoint_store import CheckpointStore
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import FIRST_NS, LAST_NS, Range, key_text, span_of
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.durable import ReaderOffset
from meshfold_native import Gap

__all__ = ("ReplayComparison",)

#: The causes of the gaps whose events an earlier run may have had.
_MISSING: Final = ("lost", "rebuild", "before_start")

_log = get_logger("meshfold.mesh")


class ReplayComparison:
    """That of one run, which reads no input meanwhile.

    :param commit: takes a checkpoint
    """

    def __init__(
        self,
        context: RunContext,
        state: TaskGraph,
        replayed: ReplayedResults,
        checkpoints: Checkpoints,
        between_steps: asyncio.Lock,
        commit: Callable[[], Awaitable[None]],
    ) -> None:
        self._context = context
        self._state = state
        self._replayed = replayed
        self._checkpoints = checkpoints
        self._between_steps = between_steps
        self._commit = commit

    async def run(self, former_producers: Collection[bytes]) -> int | None:
        """Return the time from which another pass has to compare results, if any has to.

        It raises the errors of `Node.history` and of a checkpoint.
        """
        state = self._state
        replayed = self._replayed
        await self._commit()
        replayed.is_complete = True
        await self._flush()
        store = CheckpointStore(self._context, state, ReaderOffset(), LAST_NS)
        next_ns: list[int] = []
        for address, output in replayed.outputs.items():
            if former_producers:
                await self._withdraw_former(
                    store.for_rewind().for_comparison(LAST_NS), output.route, former_producers
                )
            async with self._between_steps:
                is_repaired = state.repairs.can_recompute(address, replayed.results)
            if is_repaired:
                await self._compare_rest(store.for_rewind(), output)
            elif not replayed.is_whole:
                next_ns.append(replayed.results.since_ns)
            else:
                await self._compare(store.for_rewind(), output, output.results, lambda _: True)
                next_ns += [output.results.until_ns + 1] * (output.results != replayed.results)
            if replayed.is_whole and state.repairs.has_started:
                await self._compare_gaps(store, output)
        return min(next_ns, default=None)

    async def _flush(self) -> None:
        # The outputs of a checkpoint are released before the next one is taken.
        await self._commit()
        await self._commit()
        await self._checkpoints.wait_until_stored()

    @property
    def _withdrawable(self) -> Range:
        results = self._replayed.results
        return results._replace(since_ns=max(results.since_ns, self._state.head.recomputed_ns))

    async def _withdraw_former(
        self, store: CheckpointStore, route: Route[Any], producers: Collection[bytes]
    ) -> None:
        """The task cannot replace these results later, so it publishes its own in their place."""
        past = self._state.repairs.past
        stored = await store.read_results(route, self._withdrawable)
        former = [
            own
            for own in stored.events
            if not own.provisional and parse_event_id(first_id(own))[0] in producers
        ]
        past.foreign_ns = max([past.foreign_ns, *(own.time + 1 for own in former)])
        try:
            await self._context.withdraw_results(route, former)
        except (GrantDenied, TooLarge) as error:
            _log.warning("%s keeps the results of its former tasks: %s", self._state.spec.name.text, error)

    async def _compare_rest(self, store: CheckpointStore, output: ReplayedOutput) -> None:
        """Leave the final results up to the last one of the replay to repairs, and compare the others."""
        repairs = self._state.repairs
        address = output.route.address
        keys, since_ns, until_ns = results = self._replayed.results
        first_ns, last_ns = repairs.past.replayed_ns.get(address, (FIRST_NS + 1, FIRST_NS))
        if (reach := repairs.reach_of(address)) is not None and reach.emits_states:
            # A repair also publishes the state that holds without the later results.
            last_ns = max(last_ns, self._state.head.marks.newest.get(address, FIRST_NS))
        async with self._between_steps:
            final = output.final
        has_all = self._replayed.is_whole and output.results == results

        def is_selected(event: Event[Any]) -> bool:
            is_open = has_all and event.time > max(output.forgotten_ns, final.of(key_text(event)))
            return is_open or event.time > last_ns

        rest_ns = min(last_ns, final.least_of(keys)) + 1
        await self._compare(store, output, Range(keys, max(since_ns, rest_ns), until_ns), is_selected)
        if first_ns <= last_ns:
            first_ns = repairs.past.between_windows(address, first_ns).since_ns
        repairs.invalidate_rewound(address, Range(keys, max(since_ns, first_ns), min(until_ns, last_ns)))
        earlier_ns = max(0, self._withdrawable.since_ns)
        repairs.invalidate_rewound(address, Range(keys, earlier_ns, min(until_ns, first_ns - 1)))

    async def _compare(
        self,
        store: CheckpointStore,
        output: ReplayedOutput,
        selected: Range,
        is_selected: Callable[[Event[Any]], bool],
    ) -> None:
        state = self._state
        reach = state.repairs.reach_of(output.route.address)
        are_states = reach is not None and reach.emits_states
        for part, events in output.slices(selected):
            stored = await store.read_results(output.route, part)
            stored = stored._replace(events=list(filter(is_selected, stored.events)))
            results = list(filter(is_selected, events))
            changes = _changes(stored.events, results, are_states=are_states)
            decided = self._permitted(output, changes, stored)
            permitted = set(map(id, decided))
            left = [own for own in changes if id(own) not in permitted and own.stored is not None]
            late = [own for own in left if state.commands.gaps.has_late(*span_of(own.event))]
            state.recorder.add_uncorrected("kept", output.route, late)
            if not state.repairs.has_started:
                wrong = [own for own in decided if own.kind in ("replacement", "withdrawal")]
                state.recorder.add_uncorrected("level", output.route, wrong)
                decided = [own for own in decided if own.kind not in ("replacement", "withdrawal")]
            outcome = RepairOutcome(for_rewind(decided, changes, stored, state.repairs.past))
            if state.repairs.has_started and any(own.kind == "addition" for own in outcome.changes):
                earlier = part._replace(since_ns=min(span_of(own.event)[0] for own in outcome.changes))
                withdrawn = await store.read_withdrawals(output.route, earlier)
                outcome.changes = with_earlier_versions(outcome.changes, withdrawn)
            if are_states:
                is_last = part.until_ns == LAST_NS and len(decided) == len(changes)
                after = last_by_key(results if is_last else ())
                outcome.changes, outcome.present = with_present(
                    outcome.changes, last_by_key(stored.events), after, ()
                )
            self._replayed.pending = pending = PendingChanges(
                state.graph, output.route, outcome, state.counters
            )
            while not pending.is_done:
                await self._commit()

    def _missing(self, output: ReplayedOutput) -> list[Range]:
        """Return the input that an earlier run may have had, and that the replay has lacked."""
        state = self._state
        missing = [Range.of_gap(gap) for _, gap in output.gaps.values() if gap.cause in _MISSING]
        times_ns = [
            gap.until_ns for gap in state.rebuild.missing.gaps.values() if gap.address and not gap.is_filled
        ]
        return [*missing, *(Range(output.results.keys, FIRST_NS, ns) for ns in times_ns)]

    def _permitted(
        self, output: ReplayedOutput, changes: Sequence[Change], stored: StoredRange
    ) -> list[Change]:
        missing = self._missing(output)
        expired = [Range.of_gap(gap) for gap in stored.expired]
        withdrawable_ns = self._withdrawable.since_ns
        silences = self._state.commands.gaps.silences(self._state.repairs.past.expired_ns)
        width_ns = window_ns(self._state.graph)

        def is_permitted(change: Change) -> bool:
            event = change.event
            key = key_text(event)
            if change.stored is None:
                return not any(own.has(key, event.time) for own in expired)
            if change.stored.provisional:
                return True
            lacking = [own for own in missing if own.keys.has(key) and own.since_ns <= event.time]
            if change.kind == "replacement":
                if is_partial(change.stored) and not is_partial(event):
                    # The replay may have had nothing of a silent device.
                    return not any(
                        own.since_ns <= event.time
                        for own in silences
                        if own.keys.has(key) or not event.device
                    )
                return not (is_partial(event) and (lacking or event.time < withdrawable_ns))
            first_ns = min(span_of(event)[0], event.time - width_ns)
            return event.time >= withdrawable_ns and all(own.until_ns < first_ns for own in lacking)

        return list(filter(is_permitted, changes))

    async def _compare_gaps(self, store: CheckpointStore, output: ReplayedOutput) -> None:
        """End the gaps that the replay has not found again, and report its new ones."""
        selected = self._withdrawable._replace(until_ns=output.results.until_ns)
        reported = await store.read_reported(output.route, selected)
        known = {_place(gap) for _, gap in reported}
        replayed_places = {_place(gap) for _, gap in output.gaps.values()}
        news = [
            (source, _copy(gap, gap.id, is_filled=True))
            for source, gap in reported
            if _place(gap) not in replayed_places and selected.union(Range.of_gap(gap)) == selected
        ]
        news += [
            (source, _copy(gap, gap.id ^ source, is_filled=False))
            for source, gap in output.gaps.values()
            if _place(gap) not in known and gap.cause not in _MISSING and selected.overlaps(Range.of_gap(gap))
        ]
        self._state.recorder.report(output.route, news)


def _changes(
    stored: Sequence[Event[Any]], results: Sequence[Event[Any]], *, are_states: bool
) -> list[Change]:
    """Return what turns the stored results into those of a replay, which has every update of a window."""
    final = [own for own in results if not own.provisional]
    closed = {(key_text(own), own.time) for own in final}
    updates = {(key_text(own), own.time): own for own in results if own.provisional}
    updates = {place: own for place, own in updates.items() if place not in closed}

    def is_open(event: Event[Any]) -> bool:
        return event.provisional and (key_text(event), event.time) in updates

    changes = changes_between((own for own in stored if not is_open(own)), final, are_states=are_states)
    return [*changes, *updates_between(filter(is_open, stored), updates.values())]


def _place(gap: Gap) -> tuple[object, ...]:
    """A replay may find another start, and gives a gap another id."""
    return gap.cause.removesuffix("_version"), Range.of_gap(gap).keys, gap.until_ns


def _copy(gap: Gap, gap_id: int, *, is_filled: bool) -> Gap:
    return Gap(
        gap.cause, gap.since_ns, gap.until_ns, scope=gap.scope, key=gap.key, id=gap_id, is_filled=is_filled
    )
