"""A `LocalMesh` in the simulation, for tests that enter their nodes themselves and look at their parts."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_testing.programs import PORT, BrokerProgram
from meshfold_testing.simulation import Simulation


class _Server:
    """What `LocalMesh` uses of an `EmbeddedServer`."""

    port = PORT

    def __init__(self, program: BrokerProgram) -> None:
        self.url = program.url_of(program.machine)
        self._program = program
        program.launch()

    def stop(self) -> None:
        assert self._program.process is not None
        self._program.process.kill()


class _SimulatedLocalMesh(LocalMesh):
    def __init__(self, simulation: Simulation, folder: Path, voters: Sequence[str]) -> None:
        super().__init__(folder, voters=voters)
        self._simulation = simulation
        self._program: BrokerProgram | None = None

    def _start_server(self, port: int | None) -> None:
        assert self._authority is not None
        if self._program is None:
            machine = self._simulation.add_machine("server")
            self._program = BrokerProgram(machine, self._simulation.timeline, self._authority.accounts)
        self.server = cast(Any, _Server(self._program))


def simulated_local_mesh(outer: SimulatedMesh, folder: Path, voters: Sequence[str]) -> Iterator[LocalMesh]:
    """Yield a mesh that runs in the simulation of `outer`, in place of that one.

    As with a real server, the test judges failures.
    """
    mesh = _SimulatedLocalMesh(outer._simulation, folder, voters)

    async def start() -> None:
        outer.kill("hub")
        outer.allow_failures()
        mesh.start()

    outer._simulation.run(start)
    try:
        yield mesh
    finally:
        mesh.stop()
