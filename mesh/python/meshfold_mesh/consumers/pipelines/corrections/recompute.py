"""Recomputes a range of the results of one output from the stored input.

A run reads what the settings of the stages need. If its data shows that the results need earlier input,
or that the effect of the cause has not ended, it is repeated with a longer range.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, Final, NamedTuple

from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach
from meshfold_mesh.consumers.pipelines.corrections.batch_run import BatchRun, StoredInput
from meshfold_mesh.consumers.pipelines.corrections.extent import SILENT_NS_MAX, Extent, Needs
from meshfold_mesh.consumers.pipelines.corrections.running_states import RecomputedState, RunningStates
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.ranges import (
    ALL_KEYS,
    FIRST_NS,
    LAST_NS,
    FinalTimes,
    Keys,
    Range,
    joined_key,
    key_text,
)
from meshfold_native import Gap, cut_running, findings_of, split_key

__all__ = ("ReadInput", "Recomputed", "StoredInput", "covering", "recompute")

#: Returns a range of an input. The range has keys of that input.
type ReadInput = Callable[[Route[Any], Range], Awaitable[StoredInput]]

_SECOND: Final = 10**9
#: A range that was too short grows by this factor.
GROWTH: Final = 4
#: The input is read in pieces. The first has this length, and later ones should have so many events.
FIRST_PIECE_NS: Final = 3600 * _SECOND
PIECE_EVENTS: Final = 50_000
#: How far the time in a value may be ahead of that of its event, unless the results show more.
_SKEW_NS: Final = 60 * _SECOND


class Recomputed(NamedTuple):
    """The outcome of `recompute`."""

    #: the final results in `covered` that a batch run over the whole stored input has
    results: list[Event[Any]]
    #: the requested range, up to where the effect of the cause ends
    covered: Range
    #: false if the data did not show that end, so that later results may be affected, too
    is_settled: bool
    #: the earliest input time that they depend on, or `FIRST_NS` if that is the first stored event
    needed_since_ns: int
    #: the inputs for which a function has raised, and why
    failures: list[tuple[Event[Any], str]]
    #: where results in `covered` may be missing
    gaps: list[Gap]
    #: unless it `is_settled`: the only full keys whose later results may be affected. None if any may be
    unsettled_keys: frozenset[str | None] | None
    #: `needed_since_ns` by input. A table is listed only if an item has found no version up to its time
    needed_since_of: dict[Route[Any], int]
    #: returns the last result of some keys that the input up to a time affects, as far as the run shows
    end_of: Callable[[int, Keys], int]
    #: see `BatchRun`
    opening: dict[str | None, Event[Any]]
    #: for each stage in `Reach.running`, if the repair has `RunningStates`
    states: Sequence[RecomputedState] = ()
    #: for each stage in `Reach.steps`, what the live graph must know of the run
    findings: Sequence[bytes] = ()


async def recompute(
    wiring: OperatorWiring,
    reach: Reach,
    results: Range,
    cause_until_ns: int,
    read: ReadInput,
    keys: Collection[str | None] | None = None,
    states: RunningStates | None = None,
) -> Recomputed:
    """Return the results of a range, for an output whose outcome is "recomputed".

    :param results: as from `Reach.affected`, or a part of that
    :param cause_until_ns: the last item time of the cause
    :param keys: if given, only these full keys of the output are wanted
    :param states: gets the batch run, which has the running states
    :raises TooLarge: if a table has too many versions
    :raises WiringError: if a failure stops an actor
    """
    return await _Recomputation(wiring, reach, results, cause_until_ns, read, keys, states).run()


class _Recomputation:
    def __init__(
        self,
        wiring: OperatorWiring,
        reach: Reach,
        results: Range,
        cause_until_ns: int,
        read: ReadInput,
        keys: Collection[str | None] | None,
        states: RunningStates | None,
    ) -> None:
        self._states = states
        self._heads = () if states is None else states.heads
        #: no input is expected before this time
        self._first_ns = (
            FIRST_NS if states is None else reach.first_input_ns(min(states.first_ns, results.since_ns))
        )
        self._wiring = wiring
        self._reach = reach
        self._results = results
        self._cause_ns = cause_until_ns
        self._read = read
        self._keys = None if keys is None else frozenset(keys)
        self._selections = [results.keys] if keys is None else [Keys("key", key) for key in keys]
        #: by input: where the last look back has begun, and the first event since then
        self._earlier: dict[Route[Any], tuple[int, int]] = {}
        self._failed_ticks: list[tuple[Event[Any], str]] = []
        self._newest_ns = FIRST_NS
        self._revised: set[tuple[Route[Any], str | None]] = set()
        #: A key that is silent in the range shows only where the cause is that its next result is affected.
        self._since_ns = results.since_ns
        if keys is None and any(step.has_meters for step in reach.steps):
            self._since_ns = min(results.since_ns, max(cause_until_ns, results.since_ns - SILENT_NS_MAX))

    async def run(self) -> Recomputed:
        results = self._results
        wanted = results
        if self._reach.depends_on_data and not self._reach.retimes:
            end_ns = Extent(self._reach, heads=self._heads).end(self._cause_ns, results.keys, Needs())
            wanted = self._grown(results._replace(until_ns=max(results.since_ns, end_ns)), 2)
        while True:
            planned = Extent(self._reach).needs(wanted._replace(since_ns=self._since_ns), [results.keys])
            with ExitStack() as stack:
                run = stack.enter_context(
                    closing(BatchRun(self._wiring, self._reach, wanted, planned.until_ns))
                )
                self._cut(run, planned)
                gaps = await self._feed(run, wanted, planned)
                is_whole = all(self._since(*own) == FIRST_NS for own in planned.streams.items())
                extent = Extent(run.reach, run.graph, is_whole=is_whole, heads=self._heads)
                extent.expect(self._revised)
                needs = extent.needs(wanted, self._selections)
                ends = self._ends(run, extent, needs)
                is_short = max(ends.values(), default=FIRST_NS) > wanted.until_ns < results.until_ns
                has_new_ticks = len(run.failed_ticks) > len(self._failed_ticks)
                self._failed_ticks = max(run.failed_ticks, self._failed_ticks, key=len)
                if not (await self._look_back(planned, needs) or is_short or has_new_ticks):
                    if self._states is not None:
                        self._states.runs.enter_context(stack.pop_all())
                    return self._outcome(run, gaps, extent, needs, ends)
            if is_short:
                wanted = self._grown(wanted, GROWTH)

    def _cut(self, run: BatchRun, planned: Needs) -> None:
        """Let its running states go as far as the live ones. Without those, all wanted timers fire."""
        for number, (live, own) in enumerate(zip(self._reach.running, run.reach.running, strict=True)):
            until_ns = max(items.until_ns for items in planned.states[live])
            if self._heads:
                cut_running(run.graph, own.place, *self._heads[number].cuts(until_ns))
            else:
                cut_running(run.graph, own.place, FinalTimes(LAST_NS, {}), FinalTimes(until_ns, {}))

    def _grown(self, wanted: Range, factor: int) -> Range:
        """Return a range whose input is so many times as long, as far as it was requested."""
        streams = Extent(self._reach).needs(wanted, [wanted.keys]).streams.values()
        # A state that begins with the first event makes the input long, but not the effect of a cause.
        bounded = [
            own._replace(since_ns=wanted.since_ns) if own.since_ns == FIRST_NS else own for own in streams
        ]
        length_ns = max((own.until_ns - own.since_ns for own in bounded), default=0)
        until_ns = wanted.until_ns + (factor - 1) * max(length_ns + 1, _SECOND)
        return wanted._replace(until_ns=min(until_ns, self._results.until_ns))

    def _since(self, route: Route[Any], planned: Range) -> int:
        return self._earlier.get(route, (planned.since_ns,))[0]

    async def _look_back(self, planned: Needs, needs: Needs) -> bool:
        """Let each input that has begun too late begin at an earlier event. Return whether any does."""
        is_needed = False
        for route, needed in needs.streams.items():
            own = planned.streams[route]
            since_ns = self._since(route, own)
            is_needed |= needed.since_ns < since_ns
            while needed.since_ns < since_ns:
                start_ns = max(since_ns - (GROWTH - 1) * max(own.until_ns - since_ns, _SECOND), FIRST_NS)
                # Hardly any event is from before 1970.
                start_ns = FIRST_NS if start_ns < 0 else start_ns
                events = (await self._read(route, Range(own.keys, start_ns, since_ns - 1))).events
                first_ns = self._earlier.get(route, (0, since_ns))[1]
                self._earlier[route] = start_ns, min((event.time for event in events), default=first_ns)
                since_ns = FIRST_NS if events else start_ns
        return is_needed

    async def _feed(self, run: BatchRun, wanted: Range, planned: Needs) -> list[Gap]:
        for event, _ in self._failed_ticks:
            gap = Gap("dead_letter", event.time, event.time, scope="key", key=key_text(event))
            run.add_gap(event.route, gap)
        await self._load_tables(run, planned)
        streams = {r: own._replace(since_ns=self._since(r, own)) for r, own in planned.streams.items()}
        selected = self._input_keys(wanted)
        since_ns = min((own.since_ns for own in streams.values()), default=LAST_NS)
        until_ns = max((own.until_ns for own in streams.values()), default=FIRST_NS)
        first_ns = min((self._earlier.get(r, (0, own.since_ns))[1] for r, own in streams.items()), default=0)
        first_ns = max(first_ns, self._first_ns)
        length_ns = FIRST_PIECE_NS
        while since_ns <= until_ns:
            # Without a first event, nothing tells where the pieces should begin.
            last_ns = until_ns if first_ns == FIRST_NS else max(since_ns, first_ns) + length_ns - 1
            inputs: list[tuple[Route[Any], StoredInput]] = []
            for route, own in streams.items():
                piece = Range(own.keys, max(own.since_ns, since_ns), min(own.until_ns, last_ns))
                stored = StoredInput([], [])
                if piece.since_ns <= piece.until_ns:
                    stored = await self._read(route, piece)
                if (keys := selected.get(route)) is not None:
                    stored = stored._replace(events=[e for e in stored.events if key_text(e) in keys])
                if self._reach.retimes:
                    self._newest_ns = max([self._newest_ns, *(event.time for event in stored.events)])
                self._revised.update((route, key) for key in stored.revised)
                inputs.append((route, stored))
            count = sum(len(stored.events) for _, stored in inputs)
            await run.feed(inputs)
            length_ns = max(1, min(GROWTH * length_ns, length_ns * PIECE_EVENTS // max(count, 1)))
            since_ns = last_ns + 1
        return await run.finish()

    def _input_keys(self, wanted: Range) -> dict[Route[Any], set[str | None]]:
        """Return the full keys that the wanted ones consist of, for the inputs where they are known."""
        selections: dict[Route[Any], list[Keys]] = {}
        for keys in self._selections if self._keys is not None else ():
            for route, own in Extent(self._reach).needs(wanted, [keys]).streams.items():
                selections.setdefault(route, []).append(own.keys)
        known = {r: own for r, own in selections.items() if all(keys.scope == "key" for keys in own)}
        return {route: {keys.text for keys in own} for route, own in known.items()}

    async def _load_tables(self, run: BatchRun, planned: Needs) -> None:
        tables: dict[Route[Any], Range] = {}
        for lookup, items in planned.lookups.items():
            keys = items.keys if lookup.stage.looks_up_own_key and items.keys.scope == "key" else ALL_KEYS
            own = Range(keys, FIRST_NS, LAST_NS if lookup.stage.memory == "all_versions" else items.until_ns)
            for route in lookup.tables:
                assert isinstance(route, Route)
                tables[route] = own.union(tables.get(route, own))
        for route, own in tables.items():
            selections = covering(own.keys) if own.keys.scope == "key" else [ALL_KEYS]
            parts = [await self._read(route, own._replace(keys=keys)) for keys in selections]
            events = [event for part in parts for event in part.events]
            run.load_table(route, StoredInput(events, [gap for part in parts for gap in part.gaps]))

    def _ends(self, run: BatchRun, extent: Extent, needs: Needs) -> dict[Keys, int]:
        """Return where the effect of the cause ends, for each key if the data tells them apart."""
        if not self._reach.depends_on_data:
            return {}
        cause_ns = self._cause_ns
        if self._reach.retimes:
            ahead_ns = run.newest_ns - self._newest_ns if self._newest_ns > FIRST_NS else 0
            cause_ns = min(cause_ns + max(ahead_ns, _SKEW_NS), LAST_NS)
        selections = self._selections
        if self._keys is None and self._reach.keeps_keys and (seen := extent.keys):
            selections = [Keys("key", key) for key in seen if self._results.keys.has(key)] or selections
        return {keys: extent.end(cause_ns, keys, needs) for keys in selections}

    def _outcome(
        self, run: BatchRun, gaps: Sequence[Gap], extent: Extent, needs: Needs, ends: dict[Keys, int]
    ) -> Recomputed:
        covered = self._results
        unsettled = [keys for keys, end_ns in ends.items() if end_ns > covered.until_ns]
        if ends and not unsettled:
            covered = covered._replace(until_ns=max(covered.since_ns, *ends.values()))
        since_of = {route: own.since_ns for route, own in needs.streams.items()}
        for lookup, items in needs.lookups.items():
            if extent.has_missed(lookup, items):
                since_of |= {route: FIRST_NS for route in lookup.tables if isinstance(route, Route)}
        results = [event for event in run.results if event.time <= covered.until_ns]
        is_by_key = all(keys.scope == "key" for keys in unsettled)
        return Recomputed(
            [event for event in results if self._keys is None or key_text(event) in self._keys],
            covered,
            not unsettled,
            min(since_of.values(), default=covered.since_ns),
            [*run.failures, *run.failed_ticks],
            [gap for gap in gaps if covered.overlaps(Range.of_gap(gap))],
            frozenset(keys.text for keys in unsettled) if is_by_key else None,
            since_of,
            partial(extent.end, needs=needs),
            run.opening,
            [
                RecomputedState(
                    dict.fromkeys(extent.restorable(step, needs), run),
                    extent.entering_ns[step]
                    <= min(min(heads.complete.least_of(it.keys), it.until_ns) for it in needs.states[step]),
                )
                for step, heads in zip(run.reach.running, self._heads, strict=False)
            ],
            [findings_of(run.graph, step.place) for step in run.reach.steps],
        )


def covering(keys: Keys) -> list[Keys]:
    """Return the full keys of the rows that apply to one."""
    device, key = split_key(keys.text)
    texts = keys.text, joined_key(device, None), joined_key(None, key), None
    return [Keys("key", text) for text in dict.fromkeys(texts)]
