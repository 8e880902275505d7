"""Runs a test in a new simulated mesh, and checks the mesh afterwards."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, Self, TypeVar

from meshfold_testing.durations import Duration
from meshfold_testing.mesh import SimulatedMesh
from meshfold_testing.simulation import Simulation
from meshfold_testing.timeline import MeshFailed

__all__ = ("Run", "simulate")

T = TypeVar("T")

#: How many entries of the timeline, and how many failures, are shown with an error.
SHOWN_ENTRIES: Final = 80
SHOWN_FAILURES: Final = 5


class Run:
    """One simulation with a running mesh. The pytest fixture and `simulate` use it as a context manager."""

    def __init__(
        self,
        *,
        seed: int = 0,
        voters: Sequence[str] = ("hub",),
        grace: Duration | None = None,
        rules: str | Path | None = None,
    ) -> None:
        self.simulation = Simulation(seed)
        try:
            self.mesh = self.simulation.run(
                lambda: SimulatedMesh.create(self.simulation, "local", voters, grace, rules)
            )
        except BaseException:
            self.simulation.close()
            raise

    def test(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run a test, and check the mesh. Its errors get a note with the seed and the timeline.

        :raises MeshFailed: if there was a failure that the test has not allowed
        """
        try:
            result = self.simulation.run(work)
            self.simulation.run(self._check)
            if failures := self.mesh.failures:
                shown = "\n".join(f"{entry.who}: {entry.text}" for entry in failures[:SHOWN_FAILURES])
                raise MeshFailed(f"{shown}\nIf the test expects this, call mesh.allow_failures(PATTERN).")
        except BaseException as error:
            lines = "\n".join(self.mesh.timeline.lines(SHOWN_ENTRIES))
            error.add_note(f"\nThe simulation had the seed {self.mesh.seed}. Its timeline:\n{lines}")
            raise
        return result

    async def _check(self) -> None:
        await self.mesh.check_accounting()
        await self.simulation.report_dead_tasks()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.simulation.close()


def simulate(
    test: Callable[[SimulatedMesh], Awaitable[T]],
    *,
    seed: int = 0,
    voters: Sequence[str] = ("hub",),
    grace: Duration | None = None,
    rules: str | Path | None = None,
) -> T:
    """Create a simulated mesh, and return the result of `await test(mesh)`.

    The pytest fixture `mesh` does the same.

    Every error has a note with the seed and the timeline.
    All processes and folders of the mesh are gone afterwards.

    :param seed: decides the keys, the delays of the network,
        and the order of things that happen at the same time
    :param voters: the names of the voters: 1, 3, 5 or 7. They run when the test begins
    :param grace: how long routes work without a voter, as `meshfold init --grace`
    :param rules: the text of a `rules.toml`, or its path. A node may then do only what they say, as in a
        mesh of `meshfold init`. Without them the mesh is open: every node may read everything and lead
        every election
    :raises CommandFailed: if the rules are not valid
    :raises MeshFailed: if a handler has raised, a task has died or an event is unexplained;
        see `SimulatedMesh.allow_failures`
    :raises TimeoutError: if the test has waited for five simulated minutes without a timeout
    :raises ConfigError: for voters or a grace period that a mesh cannot have
    :raises WiringError: if it is called inside a simulation
    """
    with Run(seed=seed, voters=voters, grace=grace, rules=rules) as run:
        return run.test(lambda: test(run.mesh))
