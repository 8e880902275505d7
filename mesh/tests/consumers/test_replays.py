"""A replay makes no result final without the events that are still ahead of it in the store."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

SECOND = 10**9
DAY = 86_400
FUEL = mf.route("{truck}/engine/fuel", float, retention="30d")
SUMS = mf.route("shared/fuel/sums", float, retention="30d")
TOTALS = mf.route("shared/fuel/totals", float, retention="30d")


async def upload(truck: mf.Node, litres: float, seconds: range) -> None:
    for second in seconds:
        await truck.publish(FUEL.of(truck.name), litres, time=second * SECOND, until="broker")


async def totals(node: mf.Node) -> list[float]:
    final = (event for event in await node.history(TOTALS) if not event.provisional)
    return [event.value for event in sorted(final, key=lambda event: event.time)]


@pytest.mark.soak_variants
@pytest.mark.parametrize("shape", ["local", "partitions", "two stages", "two pipelines"])
async def test_one_rewind_adds_a_late_backlog(simulated_mesh: SimulatedMesh, shape: str) -> None:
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
    await mesh.command("consumer seek total --to first --yes")
    await mesh.advance(15)
    assert await totals(office) == [4, 24, 444]
    await upload(third, 100.0, range(start + 13, start + 17))
    await mesh.advance(8)
    assert await totals(office) == [4, 24, 444, 444]
    assert not [line for line in (await mesh.status()).warnings if "late" in line]

    await mesh.command("consumer seek total --to first --yes")
    await mesh.advance(15)
    assert await totals(office) == [4, 24, 444, 444]


def daily_totals(node: mf.Node, r: mf.Route[float] = FUEL) -> Any:
    return node.pipe(r).key_by(lambda _: "fleet").window(every="1d", aggregate=mf.sum_())


@pytest.mark.soak_variants
@pytest.mark.parametrize("reader", ["rewind", "new", "partitions", "stream", "lagging"])
async def test_totals_are_complete_after_a_refill(simulated_mesh: SimulatedMesh, reader: str) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        options: dict[str, Any] = {"partitions": 2, "by": lambda _: "fleet"} if reader == "partitions" else {}
        daily_totals(node).into(TOTALS, name="total", **options)

    mesh = simulated_mesh
    viewer, *trucks = await mesh.start("viewer", "truck-1", "truck-2")
    today = int(time.time()) // DAY * DAY
    if reader in ("rewind", "lagging"):
        await mesh.start(office_app)
    for day in range(today - 20 * DAY, today, 4 * DAY):
        for truck in trucks:
            await upload(truck, 1.0, range(day, day + 1))
        if reader == "lagging" and day == today - 20 * DAY:
            await mesh.advance(3)
            await mesh.stop("office")
    await mesh.advance(10)
    mesh.wipe_broker()
    await mesh.advance(60)
    if reader == "stream":
        results = aiter(daily_totals(viewer).stream(since="first"))
        assert [await anext(results) for _ in range(4)] == [2, 2, 2, 2]
        return
    await (
        mesh.command("consumer seek total --to first --yes") if reader == "rewind" else mesh.start(office_app)
    )
    await mesh.advance(15)
    assert await totals(viewer) == [2, 2, 2, 2]
    assert not any(
        "STATE_PARTIAL" in event.taints for event in await viewer.history(TOTALS) if not event.provisional
    )


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_retired", [False, True])
async def test_expiry_neither_hides_an_offline_truck_nor_revives_a_retired_one(
    simulated_mesh: SimulatedMesh, is_retired: bool
) -> None:
    mesh = simulated_mesh
    fuel = FUEL.with_options(retention="1h")
    office, first, second = await mesh.start("office", "truck-1", "truck-2")
    await second.publish(fuel.of("truck-2"), 100.0, until="broker")
    await mesh.advance(10)
    with mesh.disconnect("truck-2"):
        if is_retired:
            mesh.kill(second)
            await mesh.command("node retire truck-2")
        await mesh.skip("2h")
        await mesh.advance(40 - time.time() % 4)
        await first.publish(fuel.of("truck-1"), 1.0)
        if not is_retired:
            await second.publish(fuel.of("truck-2"), 10.0)
        office.pipe(fuel).key_by(lambda _: "fleet").window(width="4s", aggregate=mf.sum_()).into(
            TOTALS, name="total"
        )
        await mesh.advance(30)
        assert await totals(office) == [1] * is_retired
        await mesh.command("consumer seek total --to first --yes")
        await mesh.advance(10)
        assert await totals(office) == [1] * is_retired
    await mesh.advance(70)
    assert await totals(office) == [1 if is_retired else 11]


async def test_a_truck_that_has_joined_late_keeps_no_earlier_window_open(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    office, first, second = await mesh.start("office", "truck-1", "truck-2")
    start = int(time.time()) - 3600
    for minute in range(60):
        for truck in (first, second)[: 1 + (minute >= 55)]:
            readings: list[tuple[float, Any]] = [
                (1.0, {"time": (start + 60 * minute + at) * SECOND}) for at in range(60)
            ]
            await truck.append(FUEL.of(truck.name), readings)
        await mesh.advance(7)
    taken: list[float] = []
    taken_at_results: list[int] = []

    def take(litres: float) -> float:
        taken.append(litres)
        return litres

    def record(total: float) -> float:
        taken_at_results.append(len(taken))
        return total

    fleet = office.pipe(FUEL).map(take).key_by(lambda _: "fleet")
    sums = fleet.window(width="1m", aggregate=mf.sum_())
    sums.map(record).into(TOTALS)
    await mesh.until(lambda: len(taken) == 65 * 60)
    assert taken_at_results[0] < 55 * 60


async def test_a_rewind_waits_for_an_offline_site_whose_events_have_expired(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre = await mesh.add_site("centre")
    first, second = await mesh.start("truck-1", "truck-2")
    await mesh.link(centre, routes=["*/engine/fuel"], options='copy_retention = "1h"')
    office = await centre.start("office")
    fleet = office.pipe(FUEL.at_site("local")).key_by(lambda _: "fleet")
    fleet.window(width="4s", aggregate=mf.sum_()).into(TOTALS, name="total")
    await second.publish(FUEL.of("truck-2"), 100.0, until="replicated")
    await mesh.advance(15)
    with mesh.disconnect("truck-2"):
        await mesh.skip("2h")
        await mesh.advance(20 - time.time() % 4)
        await first.publish(FUEL.of("truck-1"), 1.0)
        await second.publish(FUEL.of("truck-2"), 10.0)
        await mesh.advance(15)
        await centre.command("consumer seek total --to first --yes")
        await mesh.advance(5)
        assert await totals(office) == [100]
    await mesh.advance(70)
    assert await totals(office) == [100, 11]
