"""No node gets the routes of the mesh itself by its name."""

from __future__ import annotations

import pytest
from meshfold.consensus.token import election_address
from meshfold.core import Action
from meshfold.core.errors import ConfigError, GrantDenied
from meshfold.mesh.member.enrolment import capabilities_for
from meshfold.mesh.member.enrolment.local_enrolment import check_voters
from meshfold.mesh.member.enrolment.reserved_names import RESERVED_NAMES
from meshfold.mesh.member.work_names import TaskName
from meshfold.testing import SimulatedMesh

TASK = TaskName("billing", "main")


def test_the_owners_of_tasks_and_elections_are_reserved() -> None:
    assert {TASK.journal.addr.owner, election_address("line").owner} <= RESERVED_NAMES.keys()


@pytest.mark.parametrize("name", RESERVED_NAMES)
def test_a_reserved_name_is_no_voter_and_owns_nothing(name: str) -> None:
    with pytest.raises(ConfigError, match="cannot be named"):
        check_voters([name])
    assert not any(capability.actions & Action.OWN for capability in capabilities_for(name))


async def test_only_an_invitation_that_says_so_gives_all_work(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    refused = await mesh.command("invite work", check=False)
    assert "--owner work" in refused.err
    plain = await mesh.start("plain")
    with pytest.raises(GrantDenied):
        await plain.election(TASK.election).campaign()
    worker = await mesh.start("worker", owners=["work"])
    await worker.election(TASK.election).campaign()
