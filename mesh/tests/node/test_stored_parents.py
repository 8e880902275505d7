"""The stored output of a consumer has stored inputs as its parents, so `why` needs only the store."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.testing import SimulatedMesh

LOAD = mf.route("press/line/load", float, retention="7d")
LIMIT = mf.route("press/line/limit", float, retention="7d")
FIRST = mf.route("line-7/steps/first", float, layer="internal")
SECOND = mf.route("line-7/steps/second", float, layer="internal")
ROWS = mf.route("line-7/press/rows", float, retention="7d")
LATEST = mf.route("line-7/press/latest", float, latest=True)
LIVE = mf.route("line-7/press/live", float)
RULES = """
[roles.worker]
reads = ["press/>"]
publishes = ["line-7/press/*"]
runs = ["line"]
[roles.panel]
reads = ["press/>", "line-7/press/*"]
[nodes]
worker = ["worker-*"]
panel = ["panel"]
"""

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]

Build = Callable[[mf.Graph], object]


def windows(graph: mf.Graph) -> None:
    graph.pipe(LOAD).map(mf.value + 1).into(FIRST)
    graph.pipe(FIRST).sliding_count_window(4, aggregate=mf.mean(), full_only=True).into(SECOND)
    graph.pipe(SECOND).sliding_count_window(21, aggregate=mf.max_(), full_only=True).map(float).into(ROWS)


def sliding(graph: mf.Graph) -> None:
    graph.pipe(LOAD).map(lambda value: value + 1).into(LIVE)
    graph.connect(LIVE, FIRST)
    graph.pipe(FIRST).sliding_count_window(22, aggregate=mf.mean(), full_only=True).into(SECOND)
    graph.pipe(SECOND).sliding_count_window(3, aggregate=mf.max_(), full_only=True).into(ROWS)


class Adder(Actor):
    """Adds its inputs."""

    wait = "latest"
    a = In(float)
    b = In(float)
    out = Out(float)

    def run(self, tick: Tick[None]) -> None:
        tick.emit(self.out, tick[self.a] + tick[self.b])
        tick.done()


def actors(graph: mf.Graph) -> None:
    net = Network(graph, "net")
    net.add("add", Adder)
    net.publish("add.b", 1.0)
    graph.connect(LOAD, net.route("add.a"))
    graph.pipe(net.route("add.out")).sliding_count_window(24, aggregate=mf.mean(), full_only=True).into(ROWS)
    net.start()


async def start(mesh: SimulatedMesh, name: str, build: Build, *, failover: bool = False) -> mf.Node:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipeline("line", failover=failover)(build)

    return await mesh.start((name, app))


async def causes_of(panel: mf.Node, event: mf.Event[Any]) -> list[str]:
    causes = (await panel.diagnostics.why(event.id)).causes
    assert all(cause.stored for cause in causes)
    return sorted(cause.event for cause in causes)


@pytest.mark.soak_variants
@pytest.mark.parametrize("build", [windows, sliding, actors])
async def test_a_result_is_explained_after_a_failover(simulated_mesh: SimulatedMesh, build: Build) -> None:
    mesh = simulated_mesh
    press, panel = await mesh.start("press", "panel")
    rows = panel.stream(ROWS)
    first = await start(mesh, "worker-a", build, failover=True)
    # Single events and a batch take different paths through the engine.
    readings = [await press.publish(LOAD, 1.0, until="broker") for _ in range(10)]
    await mesh.advance(2)
    second = await start(mesh, "worker-b", build, failover=True)
    mesh.kill(first)
    readings += await asyncio.gather(*(press.publish(LOAD, 2.0) for _ in range(14)))
    row = await anext(rows)
    await mesh.stop(second)
    assert await causes_of(panel, row) == sorted(reading.id for reading in readings)
    assert row.taints == []


async def test_overlapping_windows_of_one_key_name_each_input_once(simulated_mesh: SimulatedMesh) -> None:
    def build(graph: mf.Graph) -> None:
        graph.pipe(LOAD).sliding_count_window(3, aggregate=mf.mean()).into(FIRST)
        graph.pipe(FIRST).sliding_count_window(70, aggregate=mf.mean(), full_only=True).into(ROWS)

    press, panel = await simulated_mesh.start("press", "panel")
    rows = panel.stream(ROWS)
    await start(simulated_mesh, "worker-a", build)
    readings = await press.bridge.append(LOAD, [(1.0, {"key": key}) for key in "ab" * 70])
    row = await anext(rows)
    assert (row.parents, row.taints) == ([reading.id for reading in readings[::2]], [])


async def test_a_join_of_internal_routes_names_both_inputs(simulated_mesh: SimulatedMesh) -> None:
    def build(graph: mf.Graph) -> None:
        graph.pipe(LOAD).filter(mf.value > 0).into(FIRST)
        graph.pipe(LIMIT).map(mf.value * 2).into(SECOND)
        graph.pipe(FIRST).join_latest(SECOND, combine=max).into(ROWS)
        graph.pipe(ROWS).map(mf.value + 1).into(LATEST)

    mesh = simulated_mesh
    press, panel = await mesh.start("press", "panel")
    rows = panel.stream(ROWS)
    worker = await start(mesh, "worker-a", build)
    limit = await press.publish(LIMIT, 1.0, until="broker")
    await mesh.advance(2)
    worker = await mesh.restart(worker)
    _, load, _ = await asyncio.gather(*(press.publish(LOAD, value) for value in (0.0, 5.0, 0.0)))
    row = await anext(rows)
    await mesh.advance(2)
    await mesh.stop(worker)
    assert await causes_of(panel, row) == sorted([limit.id, load.id])
    # A stored output remains a parent, and a latest value is stored, too.
    (latest,) = (await panel.latest(LATEST)).values()
    assert await causes_of(panel, latest) == [row.id]


@pytest.mark.parametrize(("count", "by_id"), [(20, False), (3, True)])
async def test_an_actor_can_name_earlier_events_of_its_port(
    simulated_mesh: SimulatedMesh, count: int, by_id: bool
) -> None:
    class Collector(Actor):
        in_ = In(float)
        out = Out(float)

        def start(self, tick: Tick[None]) -> None:
            self._events: list[mf.Event[float]] = []

        def run(self, tick: Tick[None]) -> None:
            self._events.append(tick.event(self.in_))
            if len(self._events) == count:
                tick.emit(self.out, 1.0, parents=[e.id if by_id else e for e in self._events])
            tick.done()

    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("collect", Collector)
        graph.connect(LOAD, net.route("collect.in"))
        graph.connect(net.route("collect.out"), ROWS)
        net.start()

    press, panel = await simulated_mesh.start("press", "panel")
    rows = panel.stream(ROWS)
    await start(simulated_mesh, "worker-a", build)
    readings = [await press.publish(LOAD, 1.0) for _ in range(count)]
    assert await causes_of(panel, await anext(rows)) == sorted(reading.id for reading in readings)


async def test_a_handler_publishes_with_the_events_of_its_call_as_parents(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    press, panel, worker = await mesh.start("press", "panel", "worker-a")
    rows = panel.stream(ROWS)
    later: list[asyncio.Task[None]] = []

    async def afterwards() -> None:
        await asyncio.sleep(1)
        await worker.publish(ROWS, 4.0)

    @worker.on(LOAD, batch=3, linger="1s")
    async def total(values: list[float]) -> None:
        await worker.publish(ROWS, 1.0)
        await worker.bridge.append(ROWS, [(2.0, {})])
        await worker.publish(ROWS, 3.0, parents=[])
        later.append(asyncio.create_task(afterwards()))

    await mesh.advance(2)
    readings = sorted([(await press.publish(LOAD, 1.0)).id for _ in range(3)])
    results = [await anext(rows) for _ in range(4)]
    await later[0]
    await mesh.stop(worker)
    causes = {row.value: await causes_of(panel, row) for row in results}
    assert causes == {1.0: readings, 2.0: readings, 3.0: [], 4.0: []}


async def test_the_result_of_a_queue_has_its_job_as_parent(simulated_mesh: SimulatedMesh) -> None:
    press, panel, worker = await simulated_mesh.start("press", "panel", "worker-a")
    rows = panel.stream(ROWS)
    async with worker.queue("line", LOAD, results=ROWS).consumer() as consumer:
        reading = await press.publish(LOAD, 1.0)
        (await consumer.areceive()).ack(2.0)
        row = await anext(rows)
    await simulated_mesh.stop(worker)
    assert await causes_of(panel, row) == [reading.id]


async def test_a_local_route_of_a_node_needs_no_grant(simulated_mesh: SimulatedMesh) -> None:
    press, worker = await simulated_mesh.start("press", "worker-a")
    reading = await press.publish(LOAD, 812.0, until="broker")
    step = worker.bridge.graph.publish(FIRST, 1.0, parents=[reading])
    row = await worker.publish(ROWS, 1.0, parents=[step], until="broker")
    text = (await simulated_mesh.command(f"why {row.id}")).out
    assert "refused" not in text and "(reported by worker-a)" in text and "= 812.0 on press" in text
