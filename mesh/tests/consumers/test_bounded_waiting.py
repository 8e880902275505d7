"""What happens to results that wait for an origin, when the origin, the state or the pipeline changes."""

import time
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.consumers.test_late_uploads import FUEL, MINUTE, RESULTS, SECOND, app_of, final_values
from mesh.tests.durable.test_producer_progress import stored_reports
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh
from meshfold_core.operators import savepoints
from meshfold_mesh.consumers import options
from meshfold_mesh.consumers.checkpoints import records, round_schedule
from meshfold_mesh.consumers.pipelines.operators_task import OperatorsTask

pytestmark = pytest.mark.slow

ENERGY = mf.route("shared/meters/kwh", float, retention="30d")
STATE_BYTES = 2**20


def minutes_ago(count: int) -> int:
    return time.time_ns() // MINUTE * MINUTE - count * MINUTE


@pytest.fixture(params=[STATE_BYTES // 4, pytest.param(STATE_BYTES, marks=pytest.mark.soak)])
def state_bytes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr(options, "STATE_BYTES_MIN", request.param)
    return request.param


@pytest.fixture
def sheddings(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The result of each attempt to end windows at the state limit."""
    results: list[object] = []
    shed = OperatorsTask.shed

    def recording(task: OperatorsTask) -> object:
        results.append(shed(task))
        return results[-1]

    monkeypatch.setattr(OperatorsTask, "shed", recording)
    return results


async def test_at_the_state_limit_the_oldest_windows_become_final_after_a_warning(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    start_ns = minutes_ago(1300)
    worker, active, offline = await mesh.start("worker", "gateway-1", "gateway-2")
    totals = worker.pipe(ENERGY).key_by(mf.key).tumbling_window("1m", aggregate=mf.sum_())
    totals.results("final").into(RESULTS, name="minutes", failover=True, state_bytes=STATE_BYTES)
    await offline.publish(ENERGY, 0.0, key="meter-0", time=start_ns, until="broker")
    await active.bridge.share(ENERGY).ready()
    has_warned = False
    for first in range(0, 1200, 30):
        times = [start_ns + minute * MINUTE for minute in range(first, first + 30) for _ in range(10)]
        keys = [f"meter-{number % 10}" for number in range(300)]
        active.bridge.graph.publish_many(ENERGY, [1.0] * 300, times=times, keys=keys)
        await mesh.advance(3)
        if not has_warned and any("state_bytes" in line for line in (await mesh.status()).warnings):
            has_warned = True
            assert not await active.history(RESULTS)
    forced = await active.history(RESULTS)
    assert has_warned and forced and all("STATE_PARTIAL" in event.taints for event in forced)
    assert not (await mesh.status()).problems

    await offline.publish(ENERGY, 0.0, key="meter-0", time=start_ns + 1200 * MINUTE, until="broker")
    await active.publish(ENERGY, 0.0, key="meter-0", time=start_ns + 1200 * MINUTE, until="broker")
    await mesh.advance(10)
    results = await active.history(RESULTS)
    assert len({(event.key, event.time) for event in results}) == len(results) == 12_000
    assert not any("STATE_PARTIAL" in event.taints for event in list(results)[len(forced) :])


async def test_a_window_that_has_ended_at_the_state_limit_never_gets_a_clean_result_later(
    simulated_mesh: SimulatedMesh, state_bytes: int, sheddings: list[object]
) -> None:
    mesh = simulated_mesh
    start_ns = minutes_ago(10)
    keys = [f"meter-{number}" for number in range(6000 * state_bytes // STATE_BYTES)]
    worker, meters = await mesh.start("worker", "gateway-1")
    sums = worker.pipe(ENERGY).tumbling_window("1m", aggregate=mf.sum_())
    sums.into(RESULTS, name="sums", failover=True, state_bytes=state_bytes)
    for second in range(4):
        times = [start_ns + second * SECOND] * len(keys)
        await meters.publish_many(ENERGY, [1.0] * len(keys), times=times, keys=keys, until="broker")
        await mesh.advance(5)
        assert any(sheddings)
    await meters.publish(ENERGY, 1.0, key=keys[0], time=start_ns + 2 * MINUTE)
    await mesh.advance(15)
    results = await meters.history(RESULTS)
    assert {event.key for event in results} == set(keys)
    assert all(event.value == 4 or "STATE_PARTIAL" in event.taints for event in results)


@pytest.mark.parametrize("ending", ["upload", "retirement"])
@pytest.mark.parametrize("keys", [10, pytest.param(1000, marks=pytest.mark.soak)])
async def test_shared_keys_wait_a_day_for_an_offline_site_through_failovers(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, keys: int, ending: str
) -> None:
    """All windows end with one entry. With fewer keys, the limits are lower in proportion."""
    for module, limit in (
        (savepoints, "STEP_RESULTS"),
        (records, "RECORD_BYTES"),
        (round_schedule, "BURST_BYTES"),
    ):
        monkeypatch.setattr(module, limit, getattr(module, limit) * keys // 1000)
    mesh = simulated_mesh
    minutes = 1440
    start_ns = minutes_ago(minutes + 5)
    names = [f"product-{number}" for number in range(keys)]
    energy = mf.route("shared/meters/kwh", float, retention="30d", retention_bytes=1 << 30)
    sums = mf.route("shared/meters/sums", float, retention="30d", retention_bytes=1 << 30)
    results: dict[tuple[str | None, int], float] = {}
    unexpected: list[object] = []

    def declare(node: mf.Node) -> None:
        windows = node.pipe(energy).key_by(mf.key).tumbling_window("1m", aggregate=mf.sum_())
        windows.results("final").into(sums, name="minutes", failover=True, state_bytes=keys * 2**19)

    def collect(event: mf.Event[float]) -> None:
        place = event.key, (event.time - start_ns) // MINUTE
        if event.taints or place in results:
            unexpected.append((place, list(event.taints)))
        results[place] = event.value

    async def fail_over() -> None:
        (task,) = (await mesh.command("consumer show minutes --json")).json["consumers"]
        mesh.kill(task["node"])
        await mesh.advance(10)
        await mesh.restart(task["node"])

    workers = (("worker-1", app_of(declare)), ("worker-2", app_of(declare)))
    _, _, office, site = await mesh.start(*workers, "office", "site")
    office.bridge.graph.observe(sums, collect)
    office.bridge.read(sums, since="first")
    await site.publish(energy, 0.0, key=names[0], time=start_ns, until="broker")
    shared = await office.bridge.share(energy).ready()
    with mesh.disconnect(site):
        for first in range(0, minutes + 1, 30):
            own = [
                (minute, key) for minute in range(first, min(first + 30, minutes + 1)) for key in range(keys)
            ]
            office.bridge.graph.publish_many(
                energy,
                [float(minute + key) for minute, key in own],
                times=[start_ns + minute * MINUTE for minute, _ in own],
                keys=[names[key] for _, key in own],
            )
            await shared.reached("broker", 60)
            await mesh.advance(2)
            if first == minutes // 2:
                await fail_over()
        await mesh.advance(20)
        assert not results
        if ending == "upload":
            times = [start_ns + minute * MINUTE for minute in range(minutes + 1)]
            site.bridge.graph.publish_many(
                energy, [0.5] * len(times), times=times, keys=[names[0]] * len(times)
            )
        else:
            mesh.kill("site")
            await mesh.command("node retire site")
    await mesh.until(lambda: results, within=300)
    assert len(results) < keys * minutes // 2
    await fail_over()
    await mesh.until(lambda: len(results) >= keys * minutes, within=3000)
    added = 0.5 * (ending == "upload")
    assert results == {
        (name, minute): minute + key + added * (key == 0)
        for minute in range(minutes)
        for key, name in enumerate(names)
    }
    if ending == "upload":
        assert not unexpected
        assert not (await mesh.status()).problems


@pytest.mark.soak_variants
@pytest.mark.parametrize("origin", ["key", "device"])
async def test_a_device_that_invents_keys_or_origins_stops_no_window_of_another(
    simulated_mesh: SimulatedMesh, origin: Any
) -> None:
    mesh = simulated_mesh
    start_ns = minutes_ago(10)
    worker, honest, broken = await mesh.start("worker", "truck-1", "truck-2")
    sums = worker.pipe(FUEL).tumbling_window("1m", aggregate=mf.sum_())
    sums.into(RESULTS, name="sums", failover=True, state_bytes=STATE_BYTES)
    await broken.bridge.share(FUEL.of(broken.name)).ready()
    for step in range(12):
        await honest.publish(FUEL.of(honest.name), 1.0, time=start_ns + step * 20 * SECOND)
        keys = [f"invented-{step}-{number}" for number in range(1000)]
        route = FUEL.of(broken.name)
        for key in keys:
            envelope: Any = {origin: key}
            broken.bridge.graph.publish(route, 1.0, time=start_ns, **envelope)
        await mesh.advance(2)
    own = [event for event in await honest.history(RESULTS) if event.device == honest.name]
    assert [(event.value, list(event.taints)) for event in own if not event.provisional] == [(3.0, [])] * 3
    assert not (await mesh.status()).problems


async def test_the_reports_of_a_silent_output_become_rare(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    alarm = app_of(lambda node: node.pipe(FUEL).filter(mf.value > 90).into(RESULTS))
    _, truck = await mesh.start(("office", alarm), "truck-1")
    await truck.publish(FUEL.of(truck.name), 1.0, until="broker")
    await mesh.advance(5)
    await mesh.skip("10m")
    before = await stored_reports(truck, RESULTS)
    for _ in range(90):
        await truck.publish(FUEL.of(truck.name), 1.0)
        await mesh.advance(1)
    assert 1 <= await stored_reports(truck, RESULTS) - before <= 3


async def test_a_stage_that_would_wait_for_a_whole_fleet_requires_a_choice(
    simulated_mesh: SimulatedMesh,
) -> None:
    office = await simulated_mesh.start("office")
    totals = office.pipe(FUEL).key_by(lambda _: "fleet").tumbling_window("1m", aggregate=mf.sum_())
    with pytest.raises(WiringError, match='results\\("first"\\)'):
        totals.filter(mf.value > 90).into(RESULTS)
    totals.results("first").filter(mf.value > 90).into(RESULTS)


async def test_time_passes_behind_the_first_results_of_a_quiet_fleet(simulated_mesh: SimulatedMesh) -> None:
    def declare(node: mf.Node) -> None:
        totals = node.pipe(FUEL).key_by(lambda _: "fleet").tumbling_window("2s", aggregate=mf.sum_())
        totals.results("first").filter(mf.value > 0.5).debounce("20s").into(RESULTS)

    _, truck = await simulated_mesh.start(("office", app_of(declare)), "truck-1")
    await truck.publish(FUEL.of(truck.name), 1.0)
    await simulated_mesh.advance(75)
    assert await final_values(truck, RESULTS) == [1.0]
