"""Runs model tests: random steps on a class and on a plain model of it, which are compared after each step.

They use one simulated machine without a mesh, so waiting takes no time, and a deadlock fails at once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from asyncio import Future
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import TypeAlias

from hypothesis import Phase, given, note, settings, strategies

from meshfold_core.operators.state_changes import Increment
from meshfold_mesh.consumers.checkpoints.records import SavedParts
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_testing.simulation import Simulation

#: Each step, with its relative frequency.
Steps: TypeAlias = Mapping[Callable[[], Awaitable[object]], int]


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


def next_state(chance: Random, state: Mapping[str, bytes]) -> tuple[SavedParts, dict[str, bytes]]:
    """Draw the parts of the next checkpoint. Return them, and the state that results."""
    parts: dict[str, bytes | Increment] = {}
    result = {}
    for name in chance.sample("abc", chance.choice([1, 2, 3, 3])):
        data = chance.choice([b"", b"x", b"yy", b"zzzzz"])
        grows = name in state and chance.random() < 0.5
        parts[name] = Increment(data) if grows else data
        result[name] = state[name] + data if grows else data
    return parts, result
