"""What fails a test by itself, and how a run is repeated."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from msgspec import structs

import meshfold as mf
from meshfold.core.errors import WiringError
from meshfold.testing import MeshFailed, SimulatedMesh, simulate
from meshfold_mesh.protocol.route_rows import FlowRow

pytestmark = pytest.mark.slow

pytest_plugins = ("pytester",)
from testing.tests import test_tracker

COUNTS = mf.route("sensor", "line", "count", schema=mf.Schema.int(), retention="7d")
HALVES = mf.route("sensor", "line", "half", schema=mf.Schema.int(), retention="7d")


def broken(*arguments: object) -> int:
    raise ValueError("broken")


async def broken_task() -> None:
    broken()


BREAKS: dict[str, Callable[[mf.Node], object]] = {
    "observer": lambda node: node.bridge.graph.observe(COUNTS, broken),
    "queued observer": lambda node: node.bridge.graph.observe(COUNTS, broken, capacity=8),
    "operator": lambda node: node.bridge.graph.pipe(COUNTS).map(broken).into(HALVES, name="half"),
    "pipeline": lambda node: node.pipeline("half", failover=True, outputs=[HALVES])(
        lambda graph: graph.pipe(COUNTS).map(broken).into(HALVES, name="half")
    ),
    "callback": lambda node: asyncio.get_running_loop().call_soon(broken),
    "task": lambda node: asyncio.get_running_loop().create_task(broken_task()),
    "thread": lambda node: threading.Thread(target=broken).start(),
}


@pytest.mark.parametrize("what", BREAKS)
def test_an_error_that_nobody_handles_fails_the_test(what: str) -> None:
    async def sensor_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.bridge.share(COUNTS)
        BREAKS[what](node)
        node.bridge.graph.publish(COUNTS, 1)

    async def test(mesh: SimulatedMesh) -> None:
        await mesh.apply('[roles.worker]\nruns = ["*"]\n[nodes]\nworker = ["sensor"]')
        await mesh.start(sensor_app)
        await mesh.advance(3)

    with pytest.raises(MeshFailed, match=r"(?s)sensor: .*ValueError: broken") as raised:
        simulate(test, seed=5)
    assert "had the seed 5" in raised.value.__notes__[0]
    assert "sensor       starts" in raised.value.__notes__[0]


def test_a_task_that_has_died_fails_the_test_although_its_node_is_killed_later() -> None:
    async def sensor_app(node: mf.Node, stop: asyncio.Event) -> None:
        task = asyncio.get_running_loop().create_task(broken_task())
        await stop.wait()
        task.cancel()

    async def test(mesh: SimulatedMesh) -> None:
        mesh.kill(await mesh.start(sensor_app))

    with pytest.raises(MeshFailed, match="the task broken_task has died"):
        simulate(test)


GLOBAL_LOCK = threading.Lock()
GLOBAL_POOL = ThreadPoolExecutor(2)


@pytest.mark.parametrize("seed", [1, 2])
def test_a_global_lock_and_a_global_pool_take_turns(seed: int) -> None:
    def work() -> tuple[int, str]:
        with GLOBAL_LOCK:
            time.sleep(0.1)
        return time.gmtime().tm_year, time.strftime("%Y %m", time.gmtime())

    async def test(mesh: SimulatedMesh) -> object:
        loop = asyncio.get_running_loop()
        return await asyncio.gather(*(loop.run_in_executor(GLOBAL_POOL, work) for _ in range(2)))

    assert simulate(test, seed=seed) == [(2030, "2030 01")] * 2


def test_a_task_that_has_died_fails_the_test_although_the_app_still_holds_it() -> None:
    async def sensor_app(node: mf.Node, stop: asyncio.Event) -> None:
        task = asyncio.get_running_loop().create_task(broken_task())
        await stop.wait()
        await task

    with pytest.raises(MeshFailed, match="ValueError: broken"):
        simulate(lambda mesh: mesh.start(sensor_app))


async def test_an_app_that_raises_ends_its_node(mesh: SimulatedMesh) -> None:
    async def early_app(node: mf.Node, stop: asyncio.Event) -> None:
        broken()

    async def late_app(node: mf.Node, stop: asyncio.Event) -> None:
        await asyncio.sleep(5)
        broken()

    with pytest.raises(ValueError, match="broken"):
        await mesh.start(early_app)
    assert not mesh.failures
    await mesh.start(late_app)
    await mesh.until(lambda: not mesh.is_running("late"))
    assert isinstance(mesh.exit_error("late"), ValueError)
    mesh.allow_failures("another node")
    assert [failure.who for failure in mesh.failures] == ["late"]
    mesh.allow_failures("late: .*broken")


def test_an_unexplained_event_fails_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    """No healthy node has one, so the test makes a reader miscount."""
    from meshfold_mesh.node.introspection.reporter import Reporter

    own = Reporter.own

    async def miscounted(reporter: Reporter, sections: tuple[str, ...]) -> object:
        report = await own(reporter, sections)
        rows: list[FlowRow] = [structs.replace(row, unexplained=1) for row in report.rows.flow]
        return structs.replace(report, rows=structs.replace(report.rows, flow=rows))

    async def test(mesh: SimulatedMesh) -> None:
        sensor, panel = await mesh.start("sensor", "panel")
        await sensor.bridge.share(COUNTS).ready()
        await panel.bridge.read(COUNTS).ready()
        sensor.bridge.graph.publish(COUNTS, 1)
        await mesh.advance(2)

    monkeypatch.setattr(Reporter, "own", miscounted)
    with pytest.raises(MeshFailed, match="panel: 1 events of sensor/line/count are unexplained"):
        simulate(test)


def test_the_same_seed_gives_the_same_run() -> None:
    async def test(mesh: SimulatedMesh) -> object:
        sensor, panel = await mesh.start("sensor", "panel")
        events = list[object]()
        panel.bridge.graph.observe(COUNTS, lambda event: events.append((event.id, event.time)))
        sensor.bridge.share(COUNTS)
        bridge = panel.bridge.read(COUNTS)
        with mesh.disconnect(sensor):
            sensor.bridge.graph.publish(COUNTS, 1)
            await mesh.advance(20)
        await mesh.until(lambda: events)
        return events, dict(bridge.counters), mesh.timeline.lines(), mesh.timeline.digest()

    assert simulate(test, seed=1) == simulate(test, seed=1) != simulate(test, seed=2)


def test_the_same_seed_wakes_the_consumers_of_a_node_in_the_same_order() -> None:
    async def test(mesh: SimulatedMesh) -> list[str]:
        sensor = await mesh.start("sensor")
        calls = list[str]()

        async def handle(name: str, _: int) -> None:
            calls.append(name)

        for name in "abcdefgh":
            sensor.on(COUNTS, name=name)(partial(handle, name))
        for count in range(2):
            await sensor.publish(COUNTS, count)
            await mesh.advance(2)
        assert len(calls) == 16
        return calls

    assert simulate(test, seed=1) == simulate(test, seed=1)


def test_a_mesh_cannot_be_used_outside_its_simulation() -> None:
    async def test(mesh: SimulatedMesh) -> SimulatedMesh:
        return mesh

    with pytest.raises(WiringError, match="outside its simulation"):
        simulate(test).kill("hub")


USERS_TESTS = """
import pytest

class TestPlant:
    @pytest.fixture
    async def truck(self, mesh):
        return await mesh.start("truck")

    async def test_passes(self, mesh, truck):
        assert (mesh.seed, truck.name) == (3, "truck")

@pytest.mark.mesh(seed=9)
async def test_fails(mesh):
    mesh.disconnect("hub")
    assert False

def test_is_not_async(mesh):
    pass
"""


def test_the_fixture_needs_no_other_plugin(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(USERS_TESTS)
    result = pytester.runpytest_subprocess(
        "-p", "no:asyncio", "-p", "no:anyio", "-W", "error", "--mesh-seed=3"
    )
    result.assert_outcomes(passed=1, failed=2)
    result.stdout.fnmatch_lines(["*had the seed 9*", "*fault*hub disconnected*", "*must be an `async def`*"])


@pytest.mark.seeds([7], new=40)
def test_an_event_that_is_about_to_be_sent_again_is_not_unexplained(seed: int) -> None:
    """The test of the tutorial ends while its truck reconnects."""
    simulate(test_tracker.test_a_silent_truck, seed=seed)
