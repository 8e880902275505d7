"""An offline device changes when its results appear, but not their values, and delays no other device."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import KeyState
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.apps.runner import App

pytestmark = pytest.mark.slow

SECOND = 10**9
MINUTE = 60 * SECOND
FUEL = mf.route("{truck}/engine/fuel", float, retention="30d")
RESULTS = mf.route("shared/fuel/results", float, retention="30d")
OTHER = mf.route("shared/fuel/other", float, retention="30d")


def app_of(declare: Callable[[mf.Node], object]) -> App:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        declare(node)

    return app


async def minutes(mesh: SimulatedMesh, count: int) -> AsyncIterator[int]:
    """Yield the number of each minute, 10 s after it has begun."""
    first_ns = (time.time_ns() // MINUTE + 1) * MINUTE + 10 * SECOND
    for number in range(count):
        await mesh.skip((first_ns + number * MINUTE - time.time_ns()) / SECOND)
        yield number


async def drive_with_an_outage(mesh: SimulatedMesh) -> mf.Node:
    """Let two trucks report a litre in each of eight minutes. One is offline for longer than `idle`."""
    first, second = await mesh.start("truck-1", "truck-2")
    outage = None
    async for minute in minutes(mesh, 8):
        for truck in (first, second):
            await truck.publish(FUEL.of(truck.name), 1.0, until="broker" if minute == 0 else None)
        outage = outage or mesh.disconnect(second)
    assert outage is not None
    outage.end()
    return first


async def final_values(node: mf.Node, route: mf.Route[float], device: str | None = None) -> list[float]:
    events = await node.history(route)
    return [event.value for event in events if not event.provisional and event.device == device]


def _drive(state: KeyState[float], km: float) -> None:
    state.value += km
    state.cancel_timer()
    state.set_timer(state.time + 90 * SECOND)


def _end_tour(state: KeyState[float]) -> Iterator[float]:
    yield state.value
    state.clear()


async def test_an_upload_counts_in_windows_timers_and_state_also_behind_a_route(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    names = ("litres", "direct", "chained", "tours", "totals")
    litres, direct, chained, tours, totals = (
        mf.route(f"office/fuel/{name}", float, retention="30d") for name in names
    )

    def declare(node: mf.Node) -> None:
        node.pipe(FUEL).tumbling_window("1m", aggregate=mf.sum_()).into(direct)
        node.pipe(FUEL).map(mf.value * 1.0).into(litres)
        node.pipe(litres).tumbling_window("1m", aggregate=mf.sum_()).into(chained)
        node.pipe(FUEL).process(_drive, 0.0, on_timer=_end_tour).into(tours)
        node.pipe(FUEL).scan(lambda total, km: total + km, 0.0, expire="90s").into(totals)

    office = await mesh.start(("office", app_of(declare)))
    await drive_with_an_outage(mesh)
    await mesh.advance(20)
    await mesh.skip("3m")
    # The first pipeline reports the progress of the second truck after a pause.
    await mesh.advance(40)
    for truck in ("truck-1", "truck-2"):
        assert await final_values(office, direct, truck) == [1.0] * 8
        assert await final_values(office, chained, truck) == [1.0] * 8
        assert await final_values(office, tours, truck) == [8.0]
        assert max(await final_values(office, totals, truck)) == 8.0


async def test_an_offline_gateway_delays_no_alarm_of_another(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    too_high = mf.route("shared/presses/too-high", bool, retention="30d")
    raised: list[bool] = []

    def declare(node: mf.Node) -> None:
        means = node.pipe(FUEL).tumbling_window("1s", aggregate=mf.mean())
        lowest = means.sliding_count_window(3, aggregate=mf.min_(), full_only=True)
        lowest.map(mf.value > 90).distinct().into(too_high, name="alarm", failover=True)
        node.on(too_high, name="horn")(lambda is_high: raised.append(is_high))

    _, first, second = await mesh.start(("controller", app_of(declare)), "gateway-1", "gateway-2")
    for gateway in (first, second):
        await gateway.publish(FUEL.of(gateway.name), 80.0, until="broker")
    with mesh.disconnect(second):
        for _ in range(7):
            await mesh.advance(1)
            await first.publish(FUEL.of(first.name), 95.0)
        assert True in raised


async def test_new_partitions_repeat_no_result_although_a_truck_is_parked(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh

    def version(**options: Any) -> App:
        return app_of(
            lambda node: (
                node.pipe(FUEL)
                .tumbling_window("2s", aggregate=mf.sum_(), idle="4s")
                .into(RESULTS, name="sums", **options)
            )
        )

    _, truck, parked = await mesh.start(("worker", version(partitions=2)), "truck-1", "truck-2")
    await parked.publish(FUEL.of(parked.name), 1.0, time=time.time_ns())
    for second in range(24):
        if second == 12:
            await mesh.restart("worker", version(partitions=3))
        await truck.publish(FUEL.of(truck.name), 1.0)
        await mesh.advance(1)
    await mesh.skip("2m")
    events = await parked.history(RESULTS)
    assert set(Counter((event.device, event.time) for event in events).values()) == {1}
    assert sum(await final_values(parked, RESULTS, truck.name)) == 24


async def test_a_device_that_has_stopped_does_not_make_a_replay_keep_the_windows_of_others(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    energy = mf.route("shared/meters/kwh", float, retention="30d")
    start_ns = time.time_ns() // MINUTE * MINUTE - 2400 * MINUTE
    active, removed = await mesh.start("gateway-1", "gateway-2")
    await removed.publish(energy, 0.0, key=removed.name, time=start_ns, until="broker")
    await active.bridge.share(energy).ready()
    for first in range(0, 2000, 100):
        times = [start_ns + minute * MINUTE for minute in range(first, first + 100) for _ in range(10)]
        active.bridge.graph.publish_many(
            energy, [1.0] * 1000, times=times, keys=[f"meter-{n % 10}" for n in range(1000)]
        )
        await mesh.advance(0.2)
    worker = await mesh.start("worker")
    windows = worker.pipe(energy).tumbling_window("1m", aggregate=mf.sum_())
    windows.into(RESULTS, name="minutes", failover=True, state_bytes=2**20)
    await mesh.advance(15)
    results = [event for event in await active.history(RESULTS) if event.value and not event.provisional]
    assert len(results) == 19_990 and not any("STATE_PARTIAL" in event.taints for event in results)


@pytest.mark.soak_variants
@pytest.mark.parametrize("stage", ["scan", "process", "left join"])
async def test_a_failure_for_an_event_that_has_waited_loses_no_other(
    simulated_mesh: SimulatedMesh, stage: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("ZeroDivisionError")

    def declare(node: mf.Node) -> None:
        fuel = node.pipe(FUEL)
        results: mf.Pipeline[float, Any]
        if stage == "scan":
            results = fuel.scan(lambda _, litres: 1 / litres, 0.0, out_of_orderness="2s")
        elif stage == "process":
            results = fuel.process(lambda _, litres: [1 / litres], 0.0, out_of_orderness="2s")
        else:
            results = fuel.interval_join(OTHER, "2s", lambda litres, _: 1 / litres, missing="none")
        results.into(RESULTS, name="inverse")

    office, truck = await mesh.start(("office", app_of(declare)), "truck-1")
    await office.publish(OTHER, 0.0, device="depot", key="other")
    for litres in (1.0, 0.0, 2.0, 4.0):
        await truck.publish(FUEL.of(truck.name), litres, key="tank")
        await mesh.advance(3)
    await mesh.advance(70)
    assert await final_values(office, RESULTS, truck.name) == [1.0, 0.5, 0.25]
    (row,) = (await mesh.command("consumer show inverse --json")).json["consumers"]
    assert len(row["dead_letters"]) == 1
