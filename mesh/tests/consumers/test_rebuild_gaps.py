"""A state that is rebuilt without some of its input has a gap, like any other."""

from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.pipelines.analysis.lookback import window_ns

pytestmark = pytest.mark.slow

BRIEF = NUMBERS.with_options(retention_events=3)
SUMS, ROLL_UP, PEAKS = (
    mf.route(f"plant/line/{name}", int, retention="7d") for name in ("sums", "all", "peaks")
)


async def findings(plant: Plant) -> list[str]:
    await plant.mesh.advance(5)
    return [line for line in (await plant.mesh.status()).warnings if "has gaps" in line]


async def publish(plant: Plant, count: int, route: mf.Route[int] = BRIEF) -> None:
    for _ in range(count):
        await plant.source.publish(route, 1, until="broker")
        await plant.mesh.advance(2)


async def tainted(plant: Plant, route: mf.Route[int], **selection: Any) -> list[bool]:
    events = await plant.source.history(route, **selection)
    return ["STATE_PARTIAL" in event.taints for event in events if not event.provisional]


async def test_a_scan_without_its_expired_input_is_reported_and_passed_on(
    simulated_mesh: SimulatedMesh,
) -> None:
    def build(graph: mf.Graph) -> None:
        graph.pipe(BRIEF).scan(lambda total, number: total + number, 0).into(RESULTS)
        graph.pipe(BRIEF).tumbling_window("2s", aggregate=sum).into(SUMS)

    def declare(node: mf.Node) -> None:
        node.pipeline("sums")(build)
        node.pipe(RESULTS).tumbling_window("2s", aggregate=max).into(ROLL_UP, name="roll-up")
        node.pipe(SUMS).scan(max, 0).into(PEAKS, name="peaks")

    plant = await Plant.start(simulated_mesh)
    await plant.workers(declare)
    await publish(plant, 8)
    await plant.mesh.advance(10)
    await plant.mesh.command("consumer rewind sums --yes")
    await plant.mesh.advance(10)
    await publish(plant, 2)
    await plant.mesh.advance(5)
    (finding,) = (await plant.mesh.status()).findings
    warnings = [finding.text, *finding.consequences]
    assert [line.split(" has gaps")[0].split()[-1] for line in warnings] == ["sums", "roll-up"]
    assert all("rebuilt without some of its input" in line for line in warnings)
    for route in (RESULTS, ROLL_UP):
        taints = await tainted(plant, route)
        assert taints[-1] and not taints[0]
        assert "rebuild" in {gap.reason for gap in (await plant.source.history(route)).gaps}
    for route in (SUMS, PEAKS):
        assert not any(await tainted(plant, route))
        assert not (await plant.source.history(route)).gaps
    await plant.mesh.command("route accept-loss --yes")
    await plant.deploy(declare)
    await publish(plant, 2)
    assert not await findings(plant)


async def test_complete_windows_after_expired_input_are_no_finding(simulated_mesh: SimulatedMesh) -> None:
    numbers = NUMBERS.with_options(retention_events=6)

    def declare(node: mf.Node) -> None:
        node.pipe(numbers).tumbling_window("2s", aggregate=sum).into(SUMS, name="sums")
        node.pipe(SUMS).tumbling_window("8s", aggregate=sum).into(ROLL_UP, name="roll-up")

    plant = await Plant.start(simulated_mesh)
    await plant.workers(declare)
    await publish(plant, 14, numbers)
    await plant.mesh.advance(10)
    assert "expired" in (await plant.mesh.command("consumer rewind sums", check=False)).err
    await plant.mesh.command("consumer rewind sums --yes")
    await plant.mesh.advance(15)
    assert not await findings(plant)
    assert not any(event.taints for event in await plant.source.history(SUMS))
    for route in (SUMS, ROLL_UP):
        history = await plant.source.history(route)
        assert sum(event.value for event in history) == 14
        assert not (history.gaps or any(await tainted(plant, route)))


async def test_only_the_device_whose_input_has_expired_is_tainted(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    fleet = mf.route("{device}/line/counts", int, retention="7d")
    plant = await Plant.start(mesh)
    whole, cut = await mesh.start("whole", "cut")
    await plant.workers(lambda node: node.pipe(fleet).scan(max, 0).into(RESULTS, name="sums"))
    expiring = fleet.of("cut").with_options(retention_events=2)
    await whole.publish(fleet.of("whole"), 1, until="broker")
    for _ in range(6):
        await cut.publish(expiring, 1, until="broker")
    await mesh.advance(10)
    await mesh.command("consumer rewind sums --yes")
    await mesh.advance(5)
    await whole.publish(fleet.of("whole"), 1, until="broker")
    await cut.publish(expiring, 1, until="broker")
    assert len(await findings(plant)) == 1
    assert await tainted(plant, RESULTS, device="whole") == [False, False]
    assert (await tainted(plant, RESULTS, device="cut"))[-1]


async def test_a_state_with_the_name_of_its_device_as_key_is_tainted(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    fleet = mf.route("{device}/line/counts", int, retention="7d")
    plant = await Plant.start(mesh)
    cut = await mesh.start("cut")
    await plant.workers(
        lambda node: node.pipe(fleet).key_by(mf.device).scan(mf.count()).into(RESULTS, name="sums")
    )
    expiring = fleet.of("cut").with_options(retention_events=2)
    for _ in range(6):
        await cut.publish(expiring, 1, until="broker")
    await mesh.advance(10)
    await mesh.command("consumer rewind sums --yes")
    await mesh.advance(5)
    await cut.publish(expiring, 1, until="broker")
    await mesh.advance(5)
    last = (await plant.source.history(RESULTS))[-1]
    assert (last.value, "STATE_PARTIAL" in last.taints) == (3, True)


async def test_a_new_window_whose_input_has_all_expired_is_a_gap(simulated_mesh: SimulatedMesh) -> None:
    numbers = NUMBERS.with_options(retention="5s")

    plant = await Plant.start(simulated_mesh)
    await plant.workers(lambda node: node.pipe(numbers).into(RESULTS, name="sums"))
    await publish(plant, 2, numbers)
    await plant.mesh.advance(40)
    await plant.deploy(
        lambda node: node.pipe(numbers).tumbling_window("2d", aggregate=sum).into(SUMS, name="sums")
    )
    assert len(await findings(plant)) == 1
    assert "rebuild" in {gap.reason for gap in (await plant.source.history(SUMS)).gaps}


@pytest.mark.parametrize(("every", "days"), [("1d", 1), ("1mo", 31), ("2y", 731)])
def test_expired_input_affects_a_calendar_window_only_for_its_length(every: str, days: int) -> None:
    with mf.Graph() as graph:
        graph.pipe(BRIEF).calendar_window(every, aggregate=sum).into(SUMS)
        assert days <= window_ns(graph) / (86_400 * 10**9) < days + 2
