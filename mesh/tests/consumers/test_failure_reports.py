"""What the log, `consumer ls` and `status --flow` show while a consumer fails, and afterwards."""

import pytest

import meshfold as mf
from mesh.tests.support.consumer_kinds import Job
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


async def failing_job(mesh: SimulatedMesh, kind: str, error: Exception) -> Job:
    mesh.allow_failures("no price")
    job = await Job.create(mesh, kind)
    job.error = lambda number: error if number > 1 else None
    job.options = {"retry": mf.Retry(1000)}
    await job.start()
    await job.store(1, 2)
    await job.has_done(1)
    return job


@pytest.mark.soak_variants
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


@pytest.mark.soak_variants
@pytest.mark.parametrize("kind", ["handler", "map", "queue"])
async def test_a_dead_letter_is_counted_once_however_often_it_is_redriven(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    job = await failing_job(simulated_mesh, kind, mf.Rejected("no price"))
    await job.command("redrive")
    await simulated_mesh.advance(2)
    assert job.calls[2] == 2
    assert await job.audited() == {"delivered": 1, "dead": 1}
    audit = (await simulated_mesh.command("status --flow")).out
    assert "offered 2 = delivered 1 + dropped 0 + dead letters 1 + pending 0" in audit

    job.error = lambda number: None
    await job.command("redrive")
    await job.has_done(2)
    assert await job.audited() == {"delivered": 2}


@pytest.mark.parametrize("kind", ["handler", "map"])
async def test_the_log_shows_that_a_retried_event_has_become_a_dead_letter(
    simulated_mesh: SimulatedMesh, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    simulated_mesh.allow_failures("no price")
    job = await Job.create(simulated_mesh, kind)
    job.error = lambda number: OSError("no price")
    job.options = {"retry": mf.Retry(1)}
    await job.start()
    await job.store(1, settle_s=5)
    await job.store(2, settle_s=5)
    cleared = [line for line in caplog.messages if "cleared" in line]
    assert ["has given up" in line for line in cleared] == [True, True]
    (opened,) = (line for line in caplog.messages if "has dead letters" in line)
    assert "consumer redrive" in opened
    assert ": :" not in caplog.text

    job.error = lambda number: None
    await job.command("redrive")
    await simulated_mesh.advance(5)
    _, resolved = (line for line in caplog.messages if "has dead letters" in line)
    assert "cleared" in resolved and "stopped" not in resolved


@pytest.mark.parametrize("kind", ["sink", "handler", "map"])
async def test_the_log_does_not_show_a_stop_as_a_recovery(
    simulated_mesh: SimulatedMesh, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    await failing_job(simulated_mesh, kind, OSError("no price"))
    await simulated_mesh.stop("worker")
    (cleared,) = (line for line in caplog.messages if "cleared" in line and "will retry" in line)
    assert "because its component has stopped" in cleared


async def test_a_dead_letter_is_logged_even_if_the_node_stops_at_once(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    job = await Job.create(simulated_mesh, "handler")
    job.error = lambda number: mf.Rejected("no price")
    await job.start()
    await job.store(1, settle_s=0)
    await simulated_mesh.until(lambda: job.calls[1])
    await simulated_mesh.stop("worker")
    opened, *later = (line for line in caplog.messages if "has dead letters" in line)
    assert "cleared" not in opened and all("has stopped" in line for line in later)
