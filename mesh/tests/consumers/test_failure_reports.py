"""What the log, `consumer ls` and `audit flow` show while a consumer fails, and afterwards."""

from __future__ import annotations

import pytest

import meshfold as mf
from mesh.tests.support.consumer_kinds import Job
from meshfold.testing import SimulatedMesh


async def failing_job(mesh: SimulatedMesh, kind: str, error: Exception) -> Job:
    mesh.allow_failures("no price")
    job = await Job.create(mesh, kind)
    job.error = lambda number: error if number > 1 else None
    job.options = {"retry": mf.Retry(1000)}
    await job.start()
    await job.store(1, 2)
    await job.has_done(1)
    return job


@pytest.mark.parametrize("kind", ["sink", "handler", "map"])
async def test_a_failure_is_logged_and_listed_as_retrying_until_it_ends(
    simulated_mesh: SimulatedMesh, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    job = await failing_job(simulated_mesh, kind, OSError("no price"))
    await simulated_mesh.advance(5)
    assert (await simulated_mesh.command("consumer ls")).out.split()[-1] == "retrying"
    assert [line for line in caplog.messages if "will retry" in line and "no price" in line]

    job.error = lambda number: None
    await job.has_done(2)
    assert (await simulated_mesh.command("consumer ls")).out.split()[-1] == "running"
    opened, cleared = (line for line in caplog.messages if "will retry" in line)
    assert "cleared" in cleared and "cleared" not in opened


@pytest.mark.parametrize("kind", ["handler", "map", "queue"])
async def test_a_dead_letter_is_counted_once_however_often_it_is_redriven(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    job = await failing_job(simulated_mesh, kind, mf.Rejected("no price"))
    await job.command("redrive")
    await simulated_mesh.advance(2)
    assert job.calls[2] == 2
    assert await job.audited() == {"delivered": 1, "dead": 1}
    audit = (await simulated_mesh.command("audit flow")).out
    assert "offered 2 = delivered 1 + dropped 0 + dead letters 1 + pending 0" in audit

    job.error = lambda number: None
    await job.command("redrive")
    await job.has_done(2)
    assert await job.audited() == {"delivered": 2}
