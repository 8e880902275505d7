"""The broker loses all checkpoints of a partitioned consumer, and the node with their copies is gone."""

import pytest

from mesh.tests.support.consumer_kinds import Job, each_of
from mesh.tests.support.simulated_consumers import RESULTS
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


@each_of(["handler+partitions", "map+partitions"])
async def test_status_reports_it_and_repeated_results_are_tainted(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("the broker has lost")
    job = await Job.create(mesh, kind)
    await job.start("first")
    await job.store(1, 2, 3, 4, settle_s=15)
    await job.has_done(1, 2, 3, 4)
    mesh.kill("first")
    mesh.wipe_broker()
    await job.start("second")
    await job.has_done(1, 2, 3, 4)
    assert "commits lost since" in "".join((await mesh.status()).warnings)
    await job.store(5)
    await job.has_done(5)
    if job.has_state:
        taints = ["DELIVERY_DUPLICATED" in event.taints for event in await job.source.history(RESULTS)]
        assert taints == [True] * 4 + [False]
