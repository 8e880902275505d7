"""A rewind keeps the results of expired input, and still publishes the windows that had none."""

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import meshfold as mf
from core.tests.window_kinds import windowed
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

BRIEF = NUMBERS.with_options(retention_events=6)
COPIES = mf.route("plant/line/copies", int, retention="7d")


def line(_: int) -> str:
    return "a"


async def publish(plant: Plant, count: int) -> None:
    for _ in range(count):
        await plant.source.publish(BRIEF, 1, until="broker")
        await plant.mesh.advance(2)


async def rows(plant: Plant, route: mf.Route[int] = RESULTS) -> list[tuple[int, int]]:
    return sorted((event.time, event.value) for event in await plant.source.history(route))


async def finding(plant: Plant) -> str:
    return "".join(line for line in (await plant.mesh.status()).warnings if "sums has gaps" in line)


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{}, {"failover": True}, {"partitions": 2, "key_by": line}], ids="-".join)
async def test_a_backfill_adds_its_windows_and_names_those_that_have_a_result(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    def declare(node: mf.Node) -> None:
        totals = node.pipe(BRIEF).key_by(line).tumbling_window("2s", aggregate=sum)
        totals.into(RESULTS, name="sums", closed_after="0s", **options)
        node.pipe(RESULTS).map(abs).into(COPIES, name="copies")

    mesh = simulated_mesh
    plant = await Plant.start(mesh)
    await plant.workers(declare)
    await publish(plant, 12)
    before = await rows(plant)
    first = datetime.fromtimestamp(before[0][0] // 10**9 - 1, UTC)
    archive = await mesh.start("archive")
    for moment in (first - timedelta(days=1), first, None):
        await archive.publish(BRIEF, 100, time=moment, until="broker")
    await mesh.advance(10)
    expected = [(before[0][0] - 86_400 * 10**9, 100), *await rows(plant)]
    (command,) = re.findall("`meshfold (consumer rewind .*?)`", await finding(plant))
    for _ in range(2):
        await mesh.command(f"{command} --yes")
        await mesh.advance(12)
        assert await rows(plant) == await rows(plant, COPIES) == expected
        warning = await finding(plant)
        assert "could not be corrected" in warning and f"from {first:%FT%T}Z" in warning
        assert "consumer rewind" not in warning


@pytest.mark.parametrize(
    ("old", "new"),
    [({"gap": "3s"}, {"gap": "3s"}), ({"width": "10s"}, {"width": "2s"})],
    ids=["session", "edit"],
)
async def test_a_window_that_has_lost_some_of_its_input_keeps_its_result(
    simulated_mesh: SimulatedMesh, old: dict[str, Any], new: dict[str, Any]
) -> None:
    def version(extent: dict[str, Any]) -> Any:
        return lambda node: windowed(node.pipe(BRIEF), **extent, aggregate=sum).into(RESULTS, name="sums")

    mesh = simulated_mesh
    plant = await Plant.start(mesh)
    await plant.workers(version(old))
    await mesh.advance(10.5 - datetime.now(UTC).timestamp() % 10)
    await publish(plant, 10)
    await mesh.advance(10)
    await publish(plant, 1 + 2 * (old != new))
    await mesh.advance(10)
    before = await rows(plant)
    assert sum(value for _, value in before[:2]) >= 10
    await mesh.stop("w1")
    await mesh.command("consumer rewind sums --since 1h --yes")
    await plant.deploy(version(new))
    await mesh.advance(10)
    assert (await rows(plant))[:2] == before[:2]
    assert not (await mesh.status()).problems
