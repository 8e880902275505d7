"""Runs model tests: random steps on a class and on a plain model of it, which are compared after each step.

They use one simulated machine without a mesh, so waiting takes no time, and a deadlock fails at once.
"""

import operator
from abc import ABC, abstractmethod
from asyncio import Future
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import NamedTuple, TypeAlias

from hypothesis import Phase, given, note, settings, strategies

from meshfold.core import Event, Graph, ManualClock, route, sum_
from meshfold_core.operators.layers import Rewrite
from meshfold_core.operators.state_changes import Increment, StateChanges
from meshfold_mesh.consumers.checkpoints.records import SavedParts
from meshfold_mesh.consumers.checkpoints.stored_parts import StoredParts
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_testing.simulation import Simulation

#: Each step, with its relative frequency.
Steps: TypeAlias = Mapping[Callable[[], Awaitable[object]], int]

_NUMBERS = route("plant/in/numbers", int)
_TOTALS = route("plant/out/totals", int)
_KEYS = [f"a key with the number {number}" for number in range(60)]


class Content(NamedTuple):
    """What a checkpoint of `KeyedTotals` contains."""

    totals: Mapping[str, int] = {}
    others: Mapping[str, bytes] = {}


class Model(ABC):
    """One history of an object, and the state that it should have."""

    def __init__(self, chance: Random, folder: Path) -> None:
        self.chance = chance
        self.folder = folder

    def maybe(self, probability: float = 0.5) -> bool:
        """Draw a decision."""
        return self.chance.random() < probability

    @abstractmethod
    async def start(self) -> Steps:
        """Create the object, and return what can happen to it."""

    @abstractmethod
    async def compare(self) -> None:
        """Assert that the object agrees with the model, and check its invariants."""


def check_model(kind: type[Model], *, histories: int, steps: int) -> None:
    """Run random histories. A failure shows the seed and the steps.

    Hypothesis draws only the seed, because drawing each argument would take longer than the steps do.
    """

    async def run(model: Model, taken: list[str]) -> None:
        frequencies = await model.start()
        await model.compare()
        # Some states arise only while one kind of step is much more frequent than another.
        weights = [weight * model.chance.choice([1, 1, 3]) for weight in frequencies.values()]
        for step in model.chance.choices(list(frequencies), weights, k=steps):
            taken.append(step.__name__)
            await step()
            await model.compare()

    @settings(max_examples=histories, phases=[Phase.generate], report_multiple_bugs=False)
    @given(strategies.randoms(use_true_random=True))
    def check(chance: Random) -> None:
        taken: list[str] = []
        with closing(Simulation(0)) as simulation:
            try:
                simulation.run(lambda: run(kind(chance, simulation.folder), taken))
            finally:
                note(f"steps: {', '.join(taken)}")
            assert not simulation.timeline.failures

    check()


class CountingStore(LocalStore):
    """Counts the writes. Like a crash, `close` loses the values that wait for the next one."""

    writes = 0

    def write(self, rows: Sequence[Row], values: Mapping[str, bytes]) -> Future[None]:
        """See `LocalStore.write`."""
        self.writes += 1
        return super().write(rows, values)


class KeyedTotals:
    """The parts of a task with a native and a Python total for each key, and small ones that come and go."""

    def __init__(self, saved: Mapping[str, Sequence[bytes]]) -> None:
        self._graph = graph = Graph(clock=ManualClock(0), producer=bytes(8))
        self._results: list[Event[int]] = []
        graph.pipe(_NUMBERS).scan(sum_()).into(_TOTALS, name="native")
        graph.pipe(_NUMBERS).scan(operator.add, 0).into(_TOTALS, name="python")
        graph.observe(_TOTALS, self._results.append)
        self._changes = StateChanges(graph)
        self._others = {name: b"".join(pieces) for name, pieces in saved.items() if name in "abc"}
        for name in saved.keys() - self._others.keys():
            assert self._changes.restore(name, saved[name])

    def capture(self, chance: Random, content: Content, rewrite: Rewrite) -> tuple[SavedParts, Content]:
        """Change some keys. Return the parts of the next checkpoint, and what it contains."""
        totals = dict(content.totals)
        for key in chance.sample(_KEYS, chance.choice([0, 1, 2, 8])):
            number = chance.randrange(1, 1000)
            self._graph.publish(_NUMBERS, number, key=key)
            totals[key] = totals.get(key, 0) + number
        parts = self._changes.capture(rewrite)
        others = {}
        for name in chance.sample("abc", chance.choice([1, 2, 3, 3])):
            data = chance.choice([b"", b"x", b"yy", b"zzzzz"])
            grows = name in self._others and not rewrite.begins and chance.random() < 0.5
            others[name] = self._others[name] + data if grows else data
            parts[name] = Increment(data, len(others[name])) if grows else data
        self._others = others
        return parts, Content(totals, others)

    @classmethod
    def content_of(cls, parts: StoredParts) -> Content:
        """Restore a checkpoint, and read its totals."""
        task = cls(parts.pieces)
        for key in _KEYS:
            task._graph.publish(_NUMBERS, 0, key=key)
        totals = [(event.key or "", event.value) for event in task._results if event.value]
        assert totals[::2] == totals[1::2]
        return Content(dict(totals), task._others)
