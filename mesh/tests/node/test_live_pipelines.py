"""`Node.pipeline` on live inputs, and what happens when a declaration is repeated."""

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick, template
from meshfold.core.errors import GrantDenied, WiringError
from meshfold.mesh import Consumer
from meshfold.testing import SimulatedMesh
from meshfold_core.shapes.join_plan import JoinInput
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring

pytestmark = pytest.mark.slow

SPEEDS = mf.route("rover/wheels/speed", int)
STORED = mf.route("rover/wheels/stored", int, retention="1d")
LIMITS = mf.route("rover/wheels/limit", int, latest=True)
STEPS = mf.route("pilot/course/steps", int, layer="internal")
TOTALS = mf.route("pilot/course/totals", int)
OTHERS = mf.route("pilot/course/others", int)


def totals(graph: mf.Graph) -> None:
    graph.pipe(SPEEDS).map(lambda speed: 100 // speed).into(STEPS)
    graph.pipe(STEPS).scan(mf.sum_()).into(TOTALS)


def with_actor(actor: Any, source: mf.Route[int] = SPEEDS) -> Callable[[mf.Graph], None]:
    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("model", actor, run="thread")
        net.start()
        graph.connect(source, net.route("model.speed"))
        graph.connect(net.route("model.out"), TOTALS)

    return build


class Model(Actor):
    speed = In(int)
    out = Out(int)

    def start(self, tick: Tick[None]) -> None:
        time.sleep(5)

    def run(self, tick: Tick[None]) -> None:
        time.sleep(0.1)
        tick.done(out=100 // tick[self.speed])


async def send(mesh: SimulatedMesh, rover: mf.Node, *speeds: int) -> list[int]:
    """Publish, and return the results that reach the producer."""
    with rover.stream(TOTALS) as results:
        await mesh.advance(2)
        for speed in speeds:
            await rover.publish(SPEEDS, speed)
        await mesh.advance(2)
        return [event.value for event in results.blocking(0)]


async def test_a_pipeline_on_live_inputs_counts_failures_and_saves_nothing(
    simulated_mesh: SimulatedMesh,
) -> None:
    consumers: list[Consumer] = []

    async def pilot(node: mf.Node, stop: asyncio.Event) -> None:
        consumers.append(node.pipeline("totals")(totals))

    mesh = simulated_mesh
    mesh.allow_failures("ZeroDivisionError")
    rover, _ = await mesh.start("rover", pilot)
    assert await send(mesh, rover, 10, 0, 20) == [10, 15]
    assert consumers[0].counters == {"read": 3, "published": 2, "failed": 1, "late": 0}
    await mesh.restart("pilot")
    # The new run starts with the producer's latest value, which is 20, and without the earlier total.
    assert await send(mesh, rover, 50) == [5 + 2]


async def test_what_needs_a_checkpoint_is_rejected_and_installs_nothing(
    simulated_mesh: SimulatedMesh,
) -> None:
    pilot = await simulated_mesh.start("pilot")
    options: dict[str, Any] = {
        "failover": True,
        "partitions": 2,
        "retry": mf.Retry(1),
        "key_by": mf.key,
        "lease": 9,
    }
    for option, value in options.items():
        with pytest.raises(WiringError, match=f"speed has no history, so {option}= does not apply"):
            pilot.pipeline("totals", **{option: value})(totals)
    with pytest.raises(WiringError, match="cannot be partitioned"):
        pilot.plan_join("join", JoinInput(SPEEDS), JoinInput(OTHERS), within="1s").install(max, TOTALS)
    with pytest.raises(GrantDenied):
        pilot.pipeline("back")(lambda graph: graph.pipe(OTHERS).into(SPEEDS))
    assert not pilot.bridge.graph.operators()
    pilot.pipeline("totals")(totals)
    with pytest.raises(WiringError, match="would mix their events on .*steps"):
        pilot.pipeline("again")(totals)
    assert len(pilot.bridge.graph.operators()) == 2


def test_the_error_of_a_function_reaches_the_caller_also_after_it_has_started_a_network() -> None:
    def build(graph: mf.Graph) -> None:
        with_actor(Model)(graph)
        raise KeyError("speed")

    with pytest.raises(KeyError):
        OperatorWiring.of("job", build, None)


def test_only_a_pipeline_that_live_inputs_alone_drive_has_no_checkpoint() -> None:
    def with_timer(graph: mf.Graph) -> None:
        with_actor(Model)(graph)
        net = Network(graph, "timer")
        net.add("clock", template("interval", every=1.0))
        net.start()

    def is_in_memory(build: Callable[[mf.Graph], object]) -> bool:
        return OperatorWiring.of("job", build, None).is_in_memory

    assert is_in_memory(totals) and is_in_memory(with_actor(Model))
    assert not is_in_memory(with_timer)
    assert not is_in_memory(with_actor(Model, LIMITS))
    assert not is_in_memory(lambda graph: graph.pipe(SPEEDS).join_latest(STORED, combine=max).into(TOTALS))


async def test_a_pipeline_without_a_history_gets_the_current_latest_values(
    simulated_mesh: SimulatedMesh,
) -> None:
    rover, pilot = await simulated_mesh.start("rover", "pilot")
    await rover.publish(LIMITS, 30, until="broker")
    await pilot.pipeline("limit")(
        lambda graph: graph.pipe(SPEEDS).lookup_join(LIMITS, min).into(TOTALS)
    ).ready()
    assert await send(simulated_mesh, rover, 10, 50) == [10, 30]


async def test_actors_start_beside_the_event_loop_and_stop_with_their_pipeline(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("ZeroDivisionError")
    rover, pilot = await mesh.start("rover", "pilot")
    edges = len(pilot.bridge.graph.flow.edges())
    # This one is closed while its actor starts.
    starting = pilot.pipeline("model")(with_actor(Model))
    await mesh.advance(1)
    assert starting.state == "starting"
    await starting.close()
    assert len(pilot.bridge.graph.flow.edges()) == edges + 1, "only the output stays shared"
    consumer = await pilot.pipeline("model")(with_actor(Model)).ready()
    assert await send(mesh, rover, 10, 0, 20) == [10, 5]
    assert consumer.counters == {"read": 3, "published": 2, "failed": 1, "late": 0}
    await send(mesh, rover, *[1] * 100)
    await mesh.stop("pilot")
    assert "events wait for its actors" in caplog.text
    assert not pilot.bridge.graph.operators()
    assert not [thread for thread in threading.enumerate() if "model" in thread.name]


async def test_an_actor_that_cannot_start_fails_only_its_pipeline(simulated_mesh: SimulatedMesh) -> None:
    class Broken(Model):
        def start(self, tick: Tick[None]) -> None:
            raise FileNotFoundError("no weights")

    mesh = simulated_mesh
    mesh.allow_failures("no weights")
    pilot = await mesh.start("pilot")
    consumer = pilot.pipeline("model")(with_actor(Broken))
    with pytest.raises(FileNotFoundError):
        await consumer.ready()
    await mesh.advance(3)
    assert "no weights" in str((await mesh.status()).problems)
    assert not pilot.bridge.graph.operators()
    await consumer.close()


def handler(route: mf.Route[int], node: mf.Node, factor: int) -> Consumer:
    @node.on(route)
    async def scale(speed: int) -> None:
        await node.publish(TOTALS, factor * speed)

    return scale


def pipe(route: mf.Route[int], node: mf.Node, factor: int) -> Consumer:
    return node.pipe(route).map(mf.value * factor).into(TOTALS)


def pipeline(route: mf.Route[int], node: mf.Node, factor: int) -> Consumer:
    return node.pipeline("scale")(lambda graph: graph.pipe(route).map(mf.value * factor).into(TOTALS))


@pytest.mark.soak_variants
@pytest.mark.parametrize("route", [SPEEDS, STORED], ids=["live", "durable"])
@pytest.mark.parametrize("cell", [handler, pipe, pipeline])
async def test_a_notebook_cell_that_runs_again_is_told_how_to_replace_its_consumer(
    simulated_mesh: SimulatedMesh,
    monkeypatch: pytest.MonkeyPatch,
    cell: Callable[[mf.Route[int], mf.Node, int], Consumer],
    route: mf.Route[int],
) -> None:
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)
    mesh = simulated_mesh
    rover, pilot = await mesh.start("rover", "pilot")
    first = await cell(route, pilot, 2).ready()
    with pytest.raises(WiringError, match=r"to replace it, .* first await close\(\)"):
        cell(route, pilot, 3)
    await first.close()
    await cell(route, pilot, 4).ready()
    with pilot.stream(TOTALS) as results:
        await mesh.advance(2)
        await rover.publish(route, 1)
        await mesh.advance(2)
        assert [event.value for event in results.blocking(0)] == [4]
