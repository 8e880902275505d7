"""`RunningStates`: replaces the running state of some keys in the live graph by that of a repair.

See `core/src/operator/running.rs`. This module uses no network and no clock. Call its methods between steps.

The live graph goes on meanwhile. The results of that **tail** come from the wrong state, so they are invalid,
and so is the state of a later stage that has taken them. Therefore each repair makes at least one more stage
right, beginning with the first, and a last one only corrects results.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Final, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.operators.operator import fold_at
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach, Step
from meshfold_mesh.consumers.pipelines.corrections.batch_run import BatchRun
from meshfold_mesh.consumers.pipelines.corrections.heads import Head, Heads
from meshfold_mesh.consumers.ranges import FIRST_NS, LAST_NS, FinalTimes, Keys, Range
from meshfold_native import begin_tail, copy_keys, end_tail, feed_tail, taint_running

__all__ = ("RecomputedState", "Restoration", "RunningStates")

#: The most results that one repair of several keys holds.
RESULTS_MAX: Final = 1_000_000


class RecomputedState(NamedTuple):
    """What a repair has for one stage."""

    #: by full key: the batch run that has its state
    runs: Mapping[str | None, BatchRun]
    #: whether the stage has had all items that the cause affects
    is_complete: bool


class Restoration(NamedTuple):
    """The outcome of `RunningStates.restore`."""

    #: so many stages have the right state now, and that was wrong up to this time
    right: int
    until_ns: int
    #: the keys of the output, with the times of their tails
    tails: Sequence[Range] = ()
    #: the keys that have results in those
    later_keys: frozenset[str | None] = frozenset()


class RunningStates:
    """Those of one repair. Close it when that has ended.

    :param keys: those of the output
    :param right: so many stages already have the right state
    """

    def __init__(self, graph: Graph, reach: Reach, keys: Keys, right: int) -> None:
        self._graph = graph
        self._reach = reach
        self._right = right
        #: closes the batch runs
        self.runs: Final = ExitStack()
        #: for each stage in `Reach.running`
        self.heads: Final[list[Heads]] = []
        for number, step in enumerate(reach.running):
            rows, others_ns, fired_ns, complete = begin_tail(graph, step.place, reach.keys_at(step, keys))
            by_key = {row[0]: Head(*row[1:]) for row in rows}
            self.heads.append(Heads(by_key, others_ns, fired_ns, FinalTimes(*complete), number < right))
            if number < right:
                end_tail(graph, step.place)

    def close(self) -> None:
        """Stop recording the tails, and close the batch runs."""
        for step in self._reach.running:
            end_tail(self._graph, step.place)
        self.runs.close()

    @property
    def first_ns(self) -> int:
        """A time that precedes no item of its keys."""
        return min(heads.first_ns for heads in self.heads)

    @property
    def last_ns(self) -> int:
        """The time of their last item."""
        return max(heads.last_ns for heads in self.heads)

    @property
    def wrong_until_ns(self) -> int:
        """The same for the stages whose state may be wrong."""
        return max((heads.last_ns for heads in self.heads[self._right :]), default=FIRST_NS)

    def can_recompute(self, results: Range) -> bool:
        """Return whether a range of the results is within the limits of a repair."""
        items = 0.0
        for step, heads in zip(self._reach.running, self.heads, strict=True):
            for _, head in heads.of(self._reach.keys_at(step, results.keys)) if step.accumulates else ():
                if not head.is_repairable:
                    return False
                items += head.items_since(results.since_ns)
        return items <= RESULTS_MAX

    def restore(self, states: Sequence[RecomputedState]) -> Restoration | None:
        """Copy the states into the live graph. Return None if the repair has to be repeated."""
        tails: dict[int, list[Range]] = {}
        later_keys: set[str | None] = set()
        # The tail of an earlier stage would reach the later ones a second time.
        for number in reversed(range(self._right, len(states))):
            by_run = defaultdict[BatchRun, list[str | None]](list)
            for key, run in states[number].runs.items():
                by_run[run].append(key)
            for run, keys in by_run.items():
                if (own := self._restore(number, run, keys)) is None:
                    return None
                tails.setdefault(number, []).extend(own)
                later_keys |= run.later_keys
        right = self._right
        while right < len(states) and states[right].is_complete:
            right += 1
            if tails.get(right - 1):
                break
        until_ns = max((heads.last_ns for heads in self.heads[self._right : right]), default=FIRST_NS)
        return Restoration(
            right, until_ns, [own for some in tails.values() for own in some], frozenset(later_keys)
        )

    def _restore(self, number: int, run: BatchRun, keys: list[str | None]) -> list[Range] | None:
        step = self._reach.running[number]
        recomputed = run.graph, run.reach.running[number].place
        live = self._graph, step.place
        if (tail := feed_tail(recomputed, live, keys)) is None:
            return None
        if step.stage.running > 1:
            source, target = (fold_at(graph, place[0], place[1] + 1) for graph, place in (recomputed, live))
            target.copy_keys(source, keys)
        copy_keys(recomputed, live, keys)
        return [Range(self._reach.keys_from(step, Keys("key", key)), *times) for key, times in tail.items()]

    def taint(self, results: Range, final_ns: int) -> Restoration:
        """Taint the states instead, and the results that are not final after a time."""
        until_ns = min(max(self.wrong_until_ns, results.since_ns), LAST_NS - 1)
        since_ns = min(max(results.since_ns, final_ns + 1), until_ns + 1)
        steps: Sequence[Step] = self._reach.running[self._right :]
        for step in steps:
            keys = self._reach.keys_at(step, results.keys)
            taint_running(self._graph, step.place, keys, (since_ns, until_ns + 1))
        return Restoration(len(self.heads), self.wrong_until_ns)
