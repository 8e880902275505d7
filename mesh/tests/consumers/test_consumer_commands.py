"""`meshfold consumer` does the same for every kind of consumer,
with checkpoints on the disk and at the broker.
"""

from datetime import UTC, datetime

import pytest

import meshfold as mf
from mesh.tests.support.consumer_kinds import EFFECTS, IDLE, Job, each_of
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS
from meshfold.core.errors import GrantDenied
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.consumers import (
    CONSUMER_COMMAND,
    CONSUMER_LETTERS,
    CONSUMER_SHOW,
    ChangeDeadLetters,
    ConsumerName,
    ShowTasks,
    SubmitCommand,
)

pytestmark = pytest.mark.slow

PIPELINES = ("map", "map+failover")
KINDS = (*EFFECTS, *PIPELINES, "handler+partitions", "map+partitions", "queue+failover")


@pytest.mark.soak_variants
@each_of(KINDS)
async def test_a_stopped_consumer_is_listed_with_its_lag_and_skips_at_its_next_start(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    job = await Job.create(mesh, kind)
    await job.start()
    await job.store(1, 2)
    await job.has_done(1, 2)
    assert "runs on worker" in (await job.command("unregister", check=False)).err
    await mesh.stop("worker")
    await job.store(3, 4, 5)
    assert not (await job.command("seek --to now --yes")).json["done"]
    assert await job.listed() == IDLE | {"running": False, "lag": 3, "pending": "seek"}
    assert "has not applied the command seek" in (await job.command("seek --to now --yes", check=False)).err

    await job.store(6)
    await mesh.restart("worker")
    await job.has_done(6)
    await mesh.advance(5)
    assert await job.listed() == IDLE
    assert (await job.command("show")).json["consumers"][0]["counters"]["skipped"] == 3
    await mesh.stop("worker")
    await job.command("unregister --yes")
    assert "no consumer" in (await mesh.command("consumer ls")).out


@pytest.mark.soak_variants
@each_of(KINDS[:-1])
async def test_a_rewind_reads_again_but_never_skips(simulated_mesh: SimulatedMesh, kind: str) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("no price")
    job = await Job.create(mesh, kind)
    await job.store(1)
    await mesh.advance(2)
    job.options = {"since": datetime.now(UTC)}
    job.error = lambda number: mf.Rejected("no price") if number == 3 else None
    await job.start()
    await job.store(2, 3)
    await job.has_done(2)
    job.error = lambda number: None
    assert (await job.command("rewind --yes")).json["done"]
    await job.has_done(1, 2, 3)
    assert await job.listed() == IDLE

    await mesh.stop("worker")
    await job.store(4)
    assert "only skips forward" in (await job.command("seek --yes --to=first", check=False)).err
    await job.command(f"rewind --yes --since {datetime.now(UTC).isoformat()}")
    await mesh.restart("worker")
    await job.has_done(4)


@pytest.mark.soak_variants
@each_of(EFFECTS)
async def test_an_event_that_always_fails_can_be_skipped_alone(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    simulated_mesh.allow_failures("no price")
    job = await Job.create(simulated_mesh, kind)
    job.error = lambda number: KeyError("no price") if number == 2 else None
    await job.start()
    events = await job.store(1, 2, 3)
    # A sink writes in order, and a handler only for each key.
    blocked = [3] if job.kind == "sink" else []
    await job.has_done(*{1, 3}.difference(blocked))
    assert await job.listed() == IDLE | {"lag": 1 + len(blocked)}
    await job.command(f"skip --event {events[1].id}")
    await job.has_done(*blocked)
    assert await job.listed() == IDLE | {"dead": 1}
    too_late = await job.command(f"skip --event {events[0].id}", check=False)
    assert too_late.code == 1 and "has already processed the event" in too_late.json["refusal"]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("kind", "line", "advice"),
    [
        ("queue+failover", "rewind --yes", "queue purge"),
        ("queue+failover", "skip --event {}", "queue cancel"),
        ("map", "skip --event {}", "dead letter after its retries"),
    ],
)
async def test_a_command_that_does_not_apply_says_what_to_do(
    simulated_mesh: SimulatedMesh, kind: str, line: str, advice: str
) -> None:
    job = await Job.create(simulated_mesh, kind)
    await job.start()
    (event,) = await job.store(1)
    assert advice in (await job.command(line.format(event.id), check=False)).err


async def test_consumers_with_one_name_on_several_disks_need_their_node(
    simulated_mesh: SimulatedMesh,
) -> None:
    job = await Job.create(simulated_mesh, "handler")
    await job.start()
    await job.start("other")
    await job.store(1)
    await job.has_done(1, 1)
    assert "--node with one of other, worker" in (await job.command("rewind --yes", check=False)).err
    await job.command("rewind --yes --node other")
    await job.has_done(1)


@pytest.mark.mesh(
    rules='[roles.all]\nreads = ["plant/line/*"]\n'
    '[roles.work]\npublishes = ["plant/line/*"]\nruns = ["job"]\n'
    '[nodes]\nall = ["*"]\nwork = ["source", "worker"]'
)
@pytest.mark.parametrize("kind", ["handler", "map+failover"])
async def test_a_reader_of_the_route_sees_the_numbers_but_no_dead_letter_and_changes_nothing(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    job = Job(mesh, kind, await mesh.start("source"))
    await job.start()
    reader = await mesh.start("reader")
    task = ("job", "main")
    assert (await reader.admin.query(CONSUMER_SHOW, ShowTasks([task]), node="worker")).tasks
    for refused in (
        reader.admin.query(CONSUMER_SHOW, ShowTasks([task], letters=1), node="worker"),
        reader.admin.query(CONSUMER_LETTERS, ChangeDeadLetters(*task, "1", "discard"), node="worker"),
        reader.admin.query(
            CONSUMER_COMMAND,
            SubmitCommand(ConsumerName("job", "" if job.failover else "worker"), "1", "seek_backward"),
        ),
    ):
        with pytest.raises(GrantDenied):
            await refused


@pytest.mark.parametrize("kind", PIPELINES)
async def test_why_names_the_node_and_the_consumer_of_an_output(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    job = await Job.create(mesh, kind)
    await job.start()
    reader = await mesh.start("reader")
    await job.store(1)
    await job.has_done(1)
    (result,) = await reader.history(RESULTS)
    cause = await reader.diagnostics.why(result.id)
    assert (cause.node, cause.task, cause.causes[0].route) == ("worker", "job/main", NUMBERS.text)
    for node in ("worker", "source"):
        await mesh.stop(node)
    assert "in consumer job/main on worker" in (await mesh.command(f"why {result.id}", check=False)).out
