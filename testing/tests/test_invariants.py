"""The simulation checks the invariants of registered objects."""

import asyncio
import weakref
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.support.simulated_server import simulated_local_mesh
from meshfold.testing import MeshFailed, SimulatedMesh, simulate
from meshfold_core.ports.invariants import invariant_checkers, register_invariants
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_testing.runner import Run
from meshfold_testing.simulation import Simulation

VIOLATION = "an invariant of Account is violated: the balance is negative"


class Account:
    def __init__(self, balance: int) -> None:
        self.balance = balance
        register_invariants(self)

    def check_invariants(self) -> None:
        assert self.balance >= 0, "the balance is negative"


@pytest.mark.parametrize("moment", ["end", "kill", "stop"])
def test_a_violation_fails_a_test_that_allows_all_failures(moment: str) -> None:
    accounts: list[Account] = []

    async def bank_app(node: mf.Node, stop: asyncio.Event) -> None:
        accounts.append(Account(-1))

    async def test(mesh: SimulatedMesh) -> None:
        mesh.allow_failures()
        await mesh.start(bank_app)
        if moment == "end":
            return
        if moment == "kill":
            mesh.kill("bank")
        else:
            await mesh.stop("bank")
        accounts.clear()

    with pytest.raises(MeshFailed, match=f"bank: {VIOLATION}"):
        simulate(test)


@pytest.mark.parametrize(("at_start", "at_stop"), [(-1, 0), (0, -1)])
def test_a_node_that_the_test_enters_itself_is_checked(tmp_path: Path, at_start: int, at_stop: int) -> None:
    async def test(mesh: LocalMesh) -> None:
        account = Account(at_start)
        async with mesh.node("hub"):
            account.balance = at_stop
        account.balance = 0

    with Run() as run:
        for mesh in simulated_local_mesh(run.mesh, tmp_path / "state", ["hub"]):
            with pytest.raises(MeshFailed, match=VIOLATION):
                run.test(partial(test, mesh))


def test_registration_keeps_nothing_alive() -> None:
    async def test() -> None:
        reference = weakref.ref(Account(-1))
        assert reference() is None

    with closing(Simulation(0)) as simulation:
        simulation.run(test)
    assert not invariant_checkers
