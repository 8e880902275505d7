"""What holds for every kind of consumer, with checkpoints on the disk and at the broker.

`consumer_kinds.py` has the kinds.

1. Each event is pending, done, a dead letter, or counted as missed.
   `consumer ls`, `status` and `status --flow` agree.
2. Offset, state, dead letters and outputs change in one checkpoint, and outputs leave only after it.
3. `Retry` and `Rejected` mean the same everywhere.
   A failed attempt leaves no trace, so a retry or a redrive counts once.
4. One consumer's failure, redrive, seek or addition changes no other.
5. A checkpoint costs what has changed, and checkpoints are rare while nothing waits for one.
6. Without failover, a consumer of its own node's events needs neither broker nor voter.
7. Adding or removing failover keeps offset, state and dead letters.
8. A node that replaces another continues where that has stopped.
   On a temporary folder, a consumer needs failover.
"""

import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

import meshfold as mf
from mesh.tests.support.consumer_kinds import (
    AT_BROKER,
    BASE,
    IDLE,
    KINDS,
    ON_DISK,
    RESULTS,
    SILENT,
    Job,
    each_of,
)
from mesh.tests.support.simulated_consumers import NUMBERS
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers import dead_letters
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.records import ChangelogRecord
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.telemetry.metrics import render

pytestmark = pytest.mark.slow

TOTALS = mf.route("plant/line/totals", int, retention="7d")
#: The event stays in a window whose function fails, and only the result is a dead letter.
#: That cannot be redriven.
WINDOWS = ("window", "window+failover")
REDRIVEN = [kind for kind in KINDS if kind not in WINDOWS]


@pytest.fixture
async def job(simulated_mesh: SimulatedMesh, kind: str) -> Job:
    simulated_mesh.allow_failures("no price")
    return await Job.create(simulated_mesh, kind)


def rejecting(*numbers: int) -> Callable[[int], Exception | None]:
    return lambda number: mf.Rejected("no price") if number in numbers else None


async def problems(job: Job) -> list[str]:
    return list((await job.mesh.status()).problems)


@each_of(KINDS)
async def test_rules_1_3_4_a_failure_is_retried_listed_and_redriven_once_and_changes_no_other_consumer(
    job: Job, kind: str
) -> None:
    """The event 2 fails once, 3 fails until it is fixed, and 4 is rejected."""

    def error(number: int) -> Exception | None:
        if number == 3 or (number, job.calls[number]) == (2, 1):
            return KeyError("no price")
        return rejecting(4)(number)

    mesh = job.mesh
    job.options = {"retry": mf.Retry(2)}
    job.error = error
    await job.start()
    events = [(await job.store(number, settle_s=0.5))[0] for number in (1, 2, 3, 4, 5)]
    await job.has_done(1, 2, 5)
    assert [job.calls[number] for number in (2, 3, 4)] == [2, 3, 1]
    assert await job.audited() == ({"delivered": 5} if kind in WINDOWS else {"delivered": 3, "dead": 2})

    job.beside = lambda node: node.pipe(NUMBERS).key_by(lambda _: "all").scan(mf.sum_()).into(TOTALS)
    worker = await job.crash()
    await mesh.advance(5)
    assert await job.listed() == IDLE | {"dead": 2}
    assert await job.audited() == ({} if kind in WINDOWS else {"dead": 2})
    lines = await problems(job)
    assert all("the consumer job" in line and "`meshfold consumer redrive job" in line for line in lines)
    assert sum(int(line.split("has dead letters: ")[1][0]) for line in lines) == 2
    metrics = render([await worker.diagnostics.report()]).decode().splitlines()
    assert sum(float(line.split()[-1]) for line in metrics if 'type="dead_letters"}' in line) == 2
    letters = await job.dead_letters()
    assert sorted(letter["attempts"] for letter in letters) == [1, 3]
    assert all(
        "no price" in letter["reason"] and letter["at_ms"] >= events[2].time // 10**6 for letter in letters
    )

    job.error = rejecting()
    if kind in WINDOWS:
        assert (await job.command("redrive", check=False)).json["unusable"] == 2
        assert job.counts() == [[1, 2, 5]]
        await job.command("discard --yes")
    else:
        rejected = next(letter["event"] for letter in letters if letter["attempts"] == 1)
        assert [letter["value"] for letter in await job.dead_letters(f"--event {rejected}")] == ["4"]
        assert (await job.command(f"discard --event {rejected} --yes")).json["discarded"] == 1
        assert (await job.command(f"redrive --event {rejected}", check=False)).code == 1
        assert (await job.command("redrive")).json["redriven"] == 1
        await job.has_done(3)
        assert job.has_counted_each_once()
        assert await job.audited() == {"delivered": 1, "dead_letter": 1}
    if job.kind != "queue":
        await job.command("rewind --yes")
        if job.has_state:
            await mesh.advance(8)
            results = await job.source.history(RESULTS)
            assert sorted(value % BASE for value in results.values) == [1, 2, 3, 4, 5]
        else:
            await job.has_done(1, 2, 3, 4, 5)
    assert (await job.listed(), await problems(job)) == (IDLE, [])
    assert [event.value for event in await job.source.history(TOTALS)] == [1, 3, 6, 10, 15]


@each_of(REDRIVEN)
async def test_rule_1_with_a_full_dead_letter_store_the_other_events_stay_pending(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_limited_by_size = job.place == "failover"
    monkeypatch.setattr(dead_letters, *(("DEAD_BYTES_MAX", 1000) if is_limited_by_size else ("DEAD_MAX", 4)))
    numbers = range(1, 25)
    job.error = rejecting(*numbers)
    await job.start()
    for first in numbers[::6]:
        await job.store(*range(first, first + 6))
    await job.crash()
    await job.mesh.advance(5)
    listed = await job.listed()
    assert 4 <= listed["dead"] < 24 <= listed["dead"] + listed["lag"] and not listed["missed"]
    assert is_limited_by_size or len(job.calls) == listed["dead"]
    lines = await problems(job)
    assert lines and all("its dead-letter store is full, so it waits" in line for line in lines)

    job.error = rejecting()
    for _ in range(4):
        await job.command("redrive")
        await job.mesh.advance(1)
    await job.has_done(*numbers)
    assert job.has_counted_each_once()
    assert (await job.listed(), await problems(job)) == (IDLE, [])


@each_of(KINDS)
async def test_rule_1_events_that_expire_before_they_are_read_are_counted_as_missed(job: Job) -> None:
    mesh = job.mesh
    await job.start()
    await job.store(1)
    await job.has_done(1)
    await mesh.stop("worker")
    await job.store(2, 3)
    assert await job.listed() == IDLE | {"running": False, "lag": 2}
    await mesh.command(f"route retention {NUMBERS.text} --for 1m --yes")
    await mesh.skip("10m")
    await job.store(4)
    await job.start()
    await job.has_done(4)
    assert await job.listed() == IDLE | {"missed": 2}
    assert await job.audited() == {"delivered": 1, "expired": 2}
    (warning,) = (line for line in (await mesh.status()).warnings if "job has gaps" in line)
    assert "events expired, were lost" in warning


@each_of(KINDS)
async def test_rules_2_3_kills_and_the_default_retries_lose_no_event_and_repeat_no_result(job: Job) -> None:
    chance = random.Random(1)
    numbers = range(1, 25)
    job.error = lambda number: OSError("no price") if number % 5 == 0 and job.calls[number] == 1 else None
    await job.start()
    for number in numbers:
        await job.store(number, settle_s=chance.choice((0, 0.001, 0.003, 0.01, 0.3)))
        if number % 4 == 0:
            await job.crash()
            await job.mesh.until(lambda: len(set(job.done)) == number, within=120)  # noqa: B023 - it is called at once
    if job.kind in ("handler", "sink"):
        # An effect is repeated if a kill comes before its checkpoint.
        await job.mesh.advance(5)
        job.done = list(set(job.done))
    await job.has_done(*numbers)
    assert job.has_counted_each_once()
    assert await job.listed() == IDLE


@each_of(ON_DISK[2:])
async def test_rule_2_no_result_leaves_while_its_checkpoint_cannot_be_saved(job: Job) -> None:
    await job.start()
    await job.mesh.advance(2)
    with job.mesh.fill_disk("worker"):
        await job.store(1, settle_s=10)
        assert job.calls[1] and not job.done
        assert "no checkpoint is saved" in str(await problems(job))
    await job.store(2)
    await job.has_done(1, 2)
    assert job.has_counted_each_once()


@each_of(("map", "map+failover", "map+partitions"))
async def test_rule_5_checkpoints_have_only_the_changes_and_are_rare_while_nothing_waits(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    apply = ChangelogState.apply

    def measuring(state: ChangelogState, record: ChangelogRecord, position: int = 0) -> bool:
        sizes.append(len(msgspec.msgpack.encode(record)))
        return apply(state, record, position)

    job.keys = 1000
    await job.start()
    await job.store(1)
    await job.has_done(1)
    # Progress reports become rare with the time since the last result.
    monkeypatch.setattr("meshfold_mesh.consumers.pipelines.analysis.output_progress.QUIET_SHARE", 1000)
    monkeypatch.setattr(ChangelogState, "apply", measuring)
    for _ in range(20):
        job.source.bridge.graph.publish_many(NUMBERS, list(range(SILENT, SILENT + job.keys)))
        await job.mesh.advance(1)
    whole_bytes = max(sizes)
    tasks = 2 if job.place == "partitions" else 1
    assert whole_bytes > 5 * job.keys and sum(size > whole_bytes / 2 for size in sizes) <= 6 * tasks

    await job.store(*range(2, 12))
    sizes.clear()
    for _ in range(10):
        await job.store(7, settle_s=0.1)
    assert len(sizes) >= 10 and sorted(sizes)[-tasks - 1] < whole_bytes / 4


@each_of(ON_DISK)
async def test_rule_6_own_events_are_processed_once_without_a_broker_across_restarts_and_kills(
    job: Job,
) -> None:
    mesh = job.mesh
    worker = await job.start()
    await worker.publish(NUMBERS, 1, until="broker")
    job.error = rejecting(3) if job.kind != "window" else rejecting()
    with mesh.disconnect("worker"):
        for number in (2, 3, 4, 5):
            await worker.publish(NUMBERS, number, until="processed")
            assert job.calls[number]
            worker = await (job.crash() if number % 2 else mesh.restart("worker"))
        job.error = rejecting()
    await mesh.advance(10)
    await worker.publish(NUMBERS, 6, until="broker")
    await job.command("redrive")
    await job.has_done(1, 2, 3, 4, 5, 6)
    assert job.has_counted_each_once()
    assert (await job.listed(), await problems(job)) == (IDLE, [])
    await mesh.check_accounting()


@each_of([kind for kind in AT_BROKER if kind not in ("map+partitions", "queue+failover")])
async def test_rule_7_adding_and_removing_failover_keeps_offset_state_and_dead_letters(job: Job) -> None:
    """A node without the checkpoint gets the new version first.

    `test_migration.py` has faults, and the partitions of pipelines.
    """
    mesh = job.mesh
    at_broker = job.place
    job.place = ""
    job.error = rejecting(9) if job.kind != "window" else rejecting()
    dead = int(job.kind != "window")
    await job.start()
    await job.store(100, *[9] * dead)
    await job.has_done(100)
    await mesh.stop("worker")
    job.place = at_broker
    await job.start("second")
    await job.store(20)
    await job.start()
    await job.has_done(20)
    await mesh.advance(3)
    assert await job.listed() == IDLE | {"dead": dead}

    for node in ("worker", "second"):
        await mesh.stop(node)
    job.place = ""
    await job.store(3)
    await job.start("second")
    await job.has_done(3)
    job.error = rejecting()
    await job.command("redrive")
    await job.has_done(*[9] * dead)
    assert job.has_counted_each_once()
    assert (await job.listed(), await problems(job)) == (IDLE, [])


@pytest.fixture
def temporary_folders(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the nodes that start from now on the option `--temporary-state`."""

    def find_temporary(context: None, config: None, options: dict[str, Any]) -> object:
        return find_mesh(context, config, options | {"temporary_state": True})

    monkeypatch.setattr("meshfold_testing.programs.find_mesh", find_temporary)


@pytest.mark.usefixtures("temporary_folders")
@each_of(AT_BROKER)
async def test_rule_8_a_new_node_continues_after_a_stop_and_after_a_kill(job: Job) -> None:
    dead = int(job.kind != "window")
    job.error = rejecting(9)
    await job.start("pod-1")
    await job.store(1, *[9] * dead)
    await job.has_done(1)
    await job.mesh.stop("pod-1")
    await job.store(2)
    await job.start("pod-2")
    await job.has_done(2)

    await job.start("pod-3")
    await job.mesh.advance(2)
    job.is_held = True
    await job.store(3)
    job.mesh.kill("pod-2")
    job.is_held = False
    await job.has_done(3)
    await job.mesh.advance(3)
    job.error = rejecting()
    await job.command("redrive")
    await job.has_redriven(*[9] * dead)
    assert job.has_counted_each_once()
    assert {row["node"] for row in (await job.command("show")).json["consumers"]} == {"pod-3"}


@pytest.mark.usefixtures("temporary_folders")
@pytest.mark.parametrize("kind", ["handler"])
async def test_rule_8_a_temporary_folder_refuses_each_consumer_without_failover(job: Job) -> None:
    job.mesh.allow_failures("temporary folder")
    for job.kind in ON_DISK:
        with pytest.raises(WiringError, match="consumer job .*failover=True.*persistent folder"):
            await job.start()
