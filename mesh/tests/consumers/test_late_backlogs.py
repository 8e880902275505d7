"""The backlog of a new producer is late for final totals. `status` gives the command that adds it."""

from __future__ import annotations

import asyncio
import re
import time
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

SECOND = 10**9
FUEL = mf.route("{truck}/engine/fuel", float, retention="30d")
SUMS = mf.route("shared/fuel/sums", float, retention="30d")
TOTALS = mf.route("shared/fuel/totals", float, retention="30d")


async def upload(truck: mf.Node, litres: float, seconds: range) -> None:
    for second in seconds:
        await truck.publish(FUEL.of(truck.name), litres, time=second * SECOND, until="broker")


async def totals(node: mf.Node) -> list[float]:
    final = (event for event in await node.history(TOTALS) if not event.provisional)
    return [event.value for event in sorted(final, key=lambda event: event.time)]


async def backlog_warnings(mesh: SimulatedMesh) -> list[str]:
    return [line for line in (await mesh.status()).warnings if "backlog" in line]


@pytest.mark.parametrize("shape", ["local", "partitions", "two stages", "two pipelines"])
async def test_the_command_in_the_warning_adds_the_backlog(simulated_mesh: SimulatedMesh, shape: str) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        litres = node.pipe(FUEL)
        if shape.startswith("two"):
            litres = litres.window(width="2s", aggregate=mf.sum_())
        if shape == "two pipelines":
            litres.into(SUMS, name="sums")
            litres = node.pipe(SUMS)
        options: dict[str, Any] = {"partitions": 2, "by": lambda _: "fleet"} if shape == "partitions" else {}
        fleet = litres.key_by(lambda _: "fleet").window(width="4s", aggregate=mf.sum_())
        fleet.into(TOTALS, name="total", **options)

    mesh = simulated_mesh
    office, first, second, third = await mesh.start(office_app, "truck-1", "truck-2", "truck-3")
    start = int(time.time()) // 4 * 4 - 3600
    await upload(first, 1.0, range(start, start + 17))
    await mesh.advance(8)
    await upload(second, 10.0, range(start + 6, start + 17))
    await mesh.advance(8)
    # This one goes offline in the middle of its backlog.
    await upload(third, 100.0, range(start + 8, start + 13))
    await mesh.advance(20)
    assert await totals(office) == [4, 4, 4, 4]

    office = await mesh.restart("office")
    await mesh.advance(10)
    (warning,) = await backlog_warnings(mesh)
    assert (SUMS if shape == "two pipelines" else FUEL.of("truck-2")).text in warning
    (command,) = re.findall("`meshfold (consumer seek .*?)`", warning)
    await mesh.command(f"{command} --yes")
    await mesh.advance(15)
    assert await totals(office) == [4, 24, 444]
    await upload(third, 100.0, range(start + 13, start + 17))
    await mesh.advance(8)
    assert await totals(office) == [4, 24, 444, 444]
    assert not [line for line in (await mesh.status()).warnings if "late" in line]

    await mesh.command("consumer seek total --to first --yes")
    await mesh.advance(15)
    assert await totals(office) == [4, 24, 444, 444]


async def test_a_wrong_clock_and_disorder_are_not_a_backlog(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office, first, second = await mesh.start("office", "truck-1", "truck-2")
    office.pipe(FUEL).key_by(lambda _: "fleet").window(width="4s", aggregate=mf.sum_()).into(TOTALS)
    start = int(time.time()) - 3600
    await upload(first, 1.0, range(start, start + 9))
    await upload(first, 1.0, range(start, start + 1))
    await upload(second, 1.0, range(1, 3))
    await mesh.advance(20)
    assert not await backlog_warnings(mesh)
    assert any("dropped as late" in line for line in (await mesh.status()).warnings)
