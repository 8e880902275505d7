"""`Extent`: how far results reach back into the input, and how far a cause reaches into the results.

For sessions, meters, empty windows and running state, the items that a batch run has shown them decide that.
Those items are only right where the input of the run was complete. But an answer depends only on the
items within it, so it is right if the run has covered it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach, Source, Step
from meshfold_mesh.consumers.pipelines.corrections.heads import Heads
from meshfold_mesh.consumers.ranges import FIRST_NS, LAST_NS, Keys, Range
from meshfold_native import observed_items

__all__ = ("SILENT_NS_MAX", "Extent", "Needs")

#: A result that combines several meters stops waiting for the next values of one after so long.
SILENT_NS_MAX: Final = 8 * 86_400 * 10**9


class _Series(NamedTuple):
    """What a stage has seen of one key."""

    #: so many of `times` in a row decide its state
    needed: int
    times: list[int]
    last_ns: int


_UNSEEN: Final = _Series(1, [], FIRST_NS)


@dataclass(slots=True)
class Needs:
    """The input that some results depend on."""

    streams: dict[Route[Any], Range] = field(default_factory=dict[Route[Any], Range])
    #: the lookups, each with its items
    lookups: dict[Step, Range] = field(default_factory=dict[Step, Range])
    #: the earliest item that each stage needs
    since_ns: dict[Step, int] = field(default_factory=dict[Step, int])
    #: the items of the stages with running state, without those that only lead to their state
    states: dict[Step, list[Range]] = field(default_factory=dict[Step, list[Range]])
    #: the latest result that a stage must have, even if it is an empty window
    until_ns: int = FIRST_NS


class Extent:
    """The answers for one output.

    :param graph: a batch run that has ended. Without it, the answers follow only from the settings
    :param is_whole: whether that has begun with the first stored event
    :param heads: those of `Reach.running`. The effect of a cause ends where a state is restored
    """

    def __init__(
        self, reach: Reach, graph: Graph | None = None, *, is_whole: bool = False, heads: Sequence[Heads] = ()
    ) -> None:
        self._reach = reach
        self._heads = dict(zip(reach.running, heads, strict=False))
        #: after `end`: the time of the last item of each of those stages that the cause affects
        self.entering_ns: dict[Step, int] = {}
        self._is_whole = is_whole
        self._seen: dict[Step, dict[str | None, list[_Series]]] = {}
        for step in reach.steps:
            if graph is not None and (step.has_memory or step.tables):
                self._seen[step] = {}
                for key, count, times, last_ns in observed_items(graph, step.operator, step.number):
                    self._seen[step].setdefault(key, []).append(_Series(count, times, last_ns))

    def expect(self, revised: Collection[tuple[Route[Any], str | None]]) -> None:
        """Count the keys of some inputs as seen, because a revision may have taken their only item."""
        for step in (own for own in self._seen if own.has_meters):
            for route, key in revised:
                keys = self._reach.keys_into(step, route, Keys("key", key))
                if keys is not None and keys.scope == "key":
                    self._seen[step].setdefault(keys.text, [_UNSEEN])

    @property
    def keys(self) -> set[str | None]:
        """The keys of the stages whose reach depends on the data."""
        known = {key for heads in self._heads.values() for key in heads.by_key}
        return known | {key for step, seen in self._seen.items() if step.has_memory for key in seen}

    def _running_keys(self, step: Step, items: Range) -> set[str | None]:
        """Return the keys of a stage with running state that have, or have had, one of some items."""
        if items.keys.scope == "key":
            return {items.keys.text}
        heads = self._heads[step].of(items.keys) if step in self._heads else ()
        seen = self._seen.get(step, {}).items()
        return {key for key, head in heads if head.last_ns >= items.since_ns} | {
            key for key, (series,) in seen if series.last_ns >= items.since_ns and items.keys.has(key)
        }

    def restorable(self, step: Step, needs: Needs) -> list[str | None]:
        """Return the keys whose state the run has computed as far as the live graph."""
        return [
            key
            for items in needs.states.get(step, ())
            for key in self._running_keys(step, items)
            if self._heads[step].last_of(key) <= items.until_ns
        ]

    def has_missed(self, lookup: Step, items: Range) -> bool:
        """Return whether one of the items of a lookup has found no version up to its time."""
        times = self._seen[lookup].get(None, [_UNSEEN])[0].times
        return bisect_left(times, items.since_ns) < bisect_right(times, items.until_ns)

    def _series(self, step: Step, keys: Keys) -> Iterator[_Series]:
        seen = self._seen[step]
        if keys.scope == "key":
            return iter(seen.get(keys.text, [_UNSEEN]))
        return (own for key, series in seen.items() if keys.has(key) for own in series)

    def needs(self, results: Range, selections: Collection[Keys]) -> Needs:
        """Return what the results of some selections of keys depend on."""
        needs = Needs()
        for keys in selections:
            for source in self._reach.sources:
                self._add_needs(source, results._replace(keys=keys), needs)
        return needs

    def _add_needs(self, source: Source, results: Range, needs: Needs) -> None:
        if not isinstance(source, Step):
            assert source is not None
            needs.streams[source] = results.union(needs.streams.get(source, results))
            return
        stage = source.stage
        since_ns, until_ns = stage.needs(results.since_ns, results.until_ns)
        if stage.running:
            needs.states.setdefault(source, []).append(results)
            since_ns = self._state_start(source, results._replace(since_ns=since_ns))
        elif source.has_memory and source in self._seen:
            since_ns = self._first_needed(source, Range(results.keys, since_ns, until_ns))
        if stage.memory_ns and not stage.running:
            needs.until_ns = max(needs.until_ns, results.until_ns)
        if source.tables:
            needs.lookups[source] = results.union(needs.lookups.get(source, results))
        needs.since_ns[source] = min(since_ns, needs.since_ns.get(source, since_ns))
        if stage.retimes:
            since_ns = FIRST_NS
            until_ns = LAST_NS
        for port, own in source.streams():
            keys = Keys(*stage.keys_before(port, results.keys))
            self._add_needs(own, Range(keys, since_ns, until_ns), needs)

    def _state_start(self, step: Step, items: Range) -> int:
        """Return the time of the first item that decides the running state before these."""
        memory = step.stage.memory
        since_ns = items.since_ns
        if memory == "all":
            return FIRST_NS
        first_ns = since_ns - step.stage.memory_ns
        for key in self._running_keys(step, items) if step in self._seen else ():
            times = self._seen[step].get(key, [_UNSEEN])[0].times
            place = bisect_left(times, since_ns)
            if memory == "pause":
                own_ns = _chain_start([*times[:place], since_ns], place, items, step.stage.memory_ns)
            elif place:
                own_ns = times[place - 1]
            elif step in self._heads and items.keys.scope != "key":
                # One new key must not make it read all events of the others.
                own_ns = self._heads[step].first_of(key)
            else:
                own_ns = FIRST_NS
            first_ns = min(first_ns, own_ns)
        return max(first_ns, FIRST_NS)

    def _first_needed(self, step: Step, items: Range) -> int:
        """Return the time of the first item that decides the state of a stage for these."""
        memory = step.stage.memory
        memory_ns = step.stage.memory_ns
        since_ns = items.since_ns
        # A key that has had no item yet may still have empty windows.
        silent_ns = since_ns if memory == "pause" else since_ns - memory_ns
        first_ns = since_ns if items.keys.scope == "key" else silent_ns
        for count, times, last_ns in self._series(step, items.keys):
            place = bisect_left(times, since_ns)
            if memory == "pause":
                own_ns = _chain_start(times, place, items, memory_ns)
            elif last_ns < since_ns and not memory_ns:
                own_ns = since_ns
            elif place >= count or (place and self._is_whole):
                own_ns = times[max(0, place - count)]
            else:
                own_ns = silent_ns if memory == "presence" or last_ns == FIRST_NS else FIRST_NS
            first_ns = min(first_ns, own_ns)
        return max(first_ns, FIRST_NS)

    def end(self, cause_until_ns: int, keys: Keys, needs: Needs) -> int:
        """Return the time of the last result of some keys that a cause affects. It may be `LAST_NS`."""
        ends = (self._end(source, cause_until_ns, keys, needs) for source in self._reach.sources)
        return max(ends, default=cause_until_ns)

    def _end(self, source: Source, cause_ns: int, keys: Keys, needs: Needs) -> int:
        if not isinstance(source, Step):
            return cause_ns
        stage = source.stage
        before = ((own, Keys(*stage.keys_before(port, keys))) for port, own in source.streams())
        last_ns = max((self._end(own, cause_ns, its, needs) for own, its in before), default=cause_ns)
        # The run says nothing of the time before its input.
        known_ns = max(last_ns, needs.since_ns.get(source, FIRST_NS) - 1)
        if stage.running:
            self.entering_ns[source] = max(last_ns, self.entering_ns.get(source, last_ns))
            own_keys = self._running_keys(source, Range(keys, FIRST_NS, LAST_NS))
            last_ns = max(
                (self._state_end(source, key, last_ns, known_ns) for key in own_keys), default=last_ns
            )
        elif source.has_memory and source in self._seen and last_ns < LAST_NS:
            ends = (self._last_affected(source, own, last_ns, known_ns) for own in self._series(source, keys))
            last_ns = max(ends, default=last_ns)
        return stage.affects(last_ns, last_ns)[1]

    def _state_end(self, step: Step, key: str | None, cause_ns: int, known_ns: int) -> int:
        """Like `_last_affected`, for a key with running state."""
        heads = self._heads.get(step)
        restored_ns = LAST_NS if heads is None else cause_ns if heads.are_right else heads.last_of(key)
        if step.stage.memory == "all":
            return max(cause_ns, restored_ns)
        if step not in self._seen:
            return cause_ns
        needed, times, _ = self._seen[step].get(key, [_UNSEEN])[0]
        place = bisect_right(times, known_ns)
        if step.stage.memory == "pause":
            end_ns = _chain_end(times, place, known_ns, step.stage.memory_ns) + step.stage.memory_ns
        else:
            place += needed - 1
            end_ns = times[place] if place < len(times) else LAST_NS
        return max(cause_ns, min(end_ns, restored_ns))

    def _last_affected(self, step: Step, series: _Series, cause_ns: int, known_ns: int) -> int:
        """Return the time of the last item whose results depend on the items up to `cause_ns`."""
        memory = step.stage.memory
        memory_ns = step.stage.memory_ns
        times = series.times
        place = bisect_right(times, known_ns)
        if memory == "pause":
            return _chain_end(times, place, known_ns, memory_ns)
        place += series.needed - 1
        next_ns = times[place] if place < len(times) else LAST_NS
        if memory == "presence":
            return min(next_ns, cause_ns + memory_ns)
        return next_ns if self._reach.keeps_keys else min(next_ns, cause_ns + SILENT_NS_MAX)


def _chain_start(times: Sequence[int], place: int, items: Range, pause_ns: int) -> int:
    """Return since when the input must be known to show the pause before the item at a place."""
    if place == len(times) or times[place] > items.until_ns:
        return items.since_ns
    while place and times[place] - times[place - 1] < pause_ns:
        place -= 1
    return times[place] - pause_ns + 1


def _chain_end(times: Sequence[int], place: int, last_ns: int, pause_ns: int) -> int:
    """Return the time of the last item before the first pause after `last_ns`."""
    while place < len(times) and times[place] - last_ns < pause_ns:
        last_ns = times[place]
        place += 1
    return last_ns
