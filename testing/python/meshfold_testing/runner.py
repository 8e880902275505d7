"""Runs a test in a new simulated mesh, and checks the mesh afterwards.

Any error is annotated with the seed and the end of the timeline, so that the run can be reproduced.
"""

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, Self

from meshfold_testing.durations import Duration
from meshfold_testing.mesh import SimulatedMesh
from meshfold_testing.simulation import Simulation
from meshfold_testing.timeline import MeshFailed

__all__ = ("Run", "simulate")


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

    def test[T](self, work: Callable[[], Awaitable[T]]) -> T:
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


def simulate[T](
    test: Callable[[SimulatedMesh], Awaitable[T]],
    *,
    seed: int = 0,
    voters: Sequence[str] = ("hub",),
    grace: Duration | None = None,
    rules: str | Path | None = None,
) -> T:
    """Create a simulated mesh, run `await test(mesh)` in it, and return the result.

    This is the equivalent of the `mesh` pytest fixture for code that does not use pytest. Any exception gets
    a note with the seed and the timeline. All processes and folders of the mesh are removed afterwards.

    :param seed: determines the keys, the network delays and the order of concurrent events. The same seed
        reproduces the same run
    :param voters: the names of the 1, 3, 5 or 7 voters, which are running when the test starts
    :param grace: how long routes keep working without a voter, like `meshfold init --grace`
    :param rules: the content of a `rules.toml`, or its `Path`. Nodes may then do only what the rules allow,
        as in a mesh created by `meshfold init`. Without rules, every node may read every route and lead every
        election
    :raises CommandFailed: if the rules are not valid
    :raises MeshFailed: if a handler raised an exception, a task crashed or an event is unaccounted for. See
        `SimulatedMesh.allow_failures`
    :raises TimeoutError: if the test waits for five simulated minutes with no timeout set
    :raises ConfigError: if the voters or the grace period are not valid
    :raises WiringError: if this function is called inside a simulation
    """
    with Run(seed=seed, voters=voters, grace=grace, rules=rules) as run:
        return run.test(lambda: test(run.mesh))
