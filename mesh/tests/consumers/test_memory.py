"""A consumer keeps nothing of its earlier runs in memory."""

import gc

import pytest

import meshfold as mf
from mesh.tests.support.consumer_kinds import Job, each_of
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


def count_graphs() -> int:
    gc.collect()
    return sum(issubclass(type(value), mf.Graph) for value in gc.get_objects())


@each_of(["window", "thread+failover", "map+partitions", "gateway"])
async def test_a_rewind_frees_the_graph_of_the_previous_run(simulated_mesh: SimulatedMesh, kind: str) -> None:
    simulated_mesh.allow_failures("no price")
    job = await Job.create(simulated_mesh, kind)
    job.error = lambda number: mf.Rejected("no price") if number == 2 else None
    await job.start()
    await job.store(1, 2, 3)
    await job.has_done(1, 3)
    counts = [count_graphs()]
    for _ in range(2):
        await job.command("rewind --yes")
        await simulated_mesh.advance(8)
        assert "rewind" not in (await simulated_mesh.command("consumer ls")).out
        counts.append(count_graphs())
    assert counts[0] >= counts[1] == counts[2]
