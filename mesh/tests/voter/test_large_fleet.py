"""A fleet's total is right through a retirement, a key rotation and the loss of the leader."""

import pytest

from mesh.tests.support.large_fleet import GRACE, RULES, VOTERS, run_fleet
from meshfold.testing import SimulatedMesh

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES, voters=VOTERS, grace=GRACE)]


@pytest.mark.soak_variants
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("devices", [40, 10_000])
async def test_the_total_of_a_fleet_is_that_of_a_batch(simulated_mesh: SimulatedMesh, devices: int) -> None:
    totals = await run_fleet(simulated_mesh, devices)
    assert totals.computed == totals.published
    # The lineage of a result has at most 64 parents.
    assert totals.taints <= {"LINEAGE_TRUNCATED"}
