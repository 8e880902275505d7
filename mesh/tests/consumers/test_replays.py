"""A replay makes no result final without the events that are still ahead of it in the store."""

import time
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

SECOND = 10**9
FUEL = mf.route("{truck}/engine/fuel", float, retention="30d")
TOTALS = mf.route("shared/fuel/totals", float, retention="30d")


async def totals(node: mf.Node) -> list[float]:
    final = (event for event in await node.history(TOTALS) if not event.provisional)
    return [event.value for event in sorted(final, key=lambda event: event.time)]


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
        office.pipe(fuel).key_by(lambda _: "fleet").tumbling_window("4s", aggregate=mf.sum_()).into(
            TOTALS, name="total"
        )
        await mesh.advance(30)
        assert await totals(office) == [1] * is_retired
        await mesh.command("consumer rewind total --yes")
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
            await truck.bridge.append(FUEL.of(truck.name), readings)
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
    sums = fleet.tumbling_window("1m", aggregate=mf.sum_())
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
    fleet.tumbling_window("4s", aggregate=mf.sum_()).into(TOTALS, name="total")
    await second.publish(FUEL.of("truck-2"), 100.0, until="replicated")
    await mesh.advance(15)
    with mesh.disconnect("truck-2"):
        await mesh.skip("2h")
        await mesh.advance(20 - time.time() % 4)
        await first.publish(FUEL.of("truck-1"), 1.0)
        await second.publish(FUEL.of("truck-2"), 10.0)
        await mesh.advance(15)
        await centre.command("consumer rewind total --yes")
        await mesh.advance(5)
        assert await totals(office) == [100]
    await mesh.advance(70)
    assert await totals(office) == [100, 11]
