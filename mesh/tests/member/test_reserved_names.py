"""No node gets the routes of the mesh itself by its name."""

import pytest

from meshfold.core import Action
from meshfold.core.errors import ConfigError, GrantDenied
from meshfold.testing import SimulatedMesh
from meshfold_consensus.token import election_address
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.enrolment import capabilities_for
from meshfold_mesh.member.enrolment.local_enrolment import check_voters
from meshfold_mesh.rules.reserved_names import RESERVED_NAMES

TASK = TaskName("billing", "main")


def test_the_owners_of_tasks_and_elections_are_reserved() -> None:
    assert {TASK.changelog.addr.owner, election_address("line").owner} <= RESERVED_NAMES.keys()


@pytest.mark.parametrize("name", RESERVED_NAMES)
def test_a_reserved_name_is_no_voter_and_owns_nothing(name: str) -> None:
    with pytest.raises(ConfigError, match="cannot be named"):
        check_voters([name])
    assert not any(capability.actions & Action.OWN for capability in capabilities_for(name, is_open=True))


@pytest.mark.slow
@pytest.mark.mesh(rules='[roles.all]\nleads = ["*"]\n[nodes]\nall = ["*"]')
async def test_only_a_rule_that_says_so_gives_all_consumers(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    refused = await mesh.command("node invite consumers", check=False)
    assert "cannot be named" in refused.err
    assert "belongs to the mesh" in (await mesh.command("node invite operator", check=False)).err
    plain = await mesh.start("plain")
    with pytest.raises(GrantDenied):
        await plain.election(TASK.election).campaign()
    await mesh.apply('[roles.worker]\nruns = ["*"]\n[nodes]\nworker = ["worker"]')
    worker = await mesh.start("worker")
    await worker.election(TASK.election).campaign()


def test_an_open_mesh_grants_the_same_to_every_ordinary_name() -> None:
    outsider, panel = (capabilities_for(name, is_open=True) for name in ("outsider", "panel"))
    assert [capability.actions for capability in outsider] == [capability.actions for capability in panel]
