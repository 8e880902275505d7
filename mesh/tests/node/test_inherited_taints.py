"""What application code publishes on a node inherits the taints, labels and correlation id of its inputs."""

from typing import Any

import pytest

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

STORED = mf.route("camera/door/stored", int, retention="1d")
LIVE = mf.route("camera/door/live", int)
RESULTS = mf.route("office/door/results", str, retention="1d")
COPIES = mf.route("office/door/copies", str, retention="1d")
LATEST = mf.route("office/door/latest", int, latest=True)
PERSONAL: dict[str, Any] = {"taints": ["TRUST_UNVERIFIED"], "labels": ["personal"], "correlation": "visit-7"}
NOTHING: dict[str, Any] = {"taints": [], "labels": [], "correlation": None}


def metadata(event: mf.Event[Any]) -> dict[str, Any]:
    return {"taints": event.taints, "labels": event.labels, "correlation": event.correlation}


async def results_of(node: mf.Node) -> dict[str, dict[str, Any]]:
    return {event.value: metadata(event) for event in await node.history(RESULTS)}


async def test_every_kind_of_handler_passes_on_taints_and_labels(simulated_mesh: SimulatedMesh) -> None:
    camera, office = await simulated_mesh.start("camera", "office")

    @office.on(STORED, batch=2, linger="1s")
    async def batch(events: list[mf.Event[int]]) -> None:
        await office.publish(RESULTS, "batch")
        await office.bridge.append(RESULTS, [("append", {}), ("append parent", {"parents": events[:1]})])
        await office.publish(RESULTS, "parent", parents=iter(events[:1]))
        await office.publish(RESULTS, "id", parents=[events[0].id])
        await office.publish(RESULTS, "other parent", parents=[events[1].id])
        await office.publish(RESULTS, "no parent", parents=[])

    @office.on(STORED)
    def thread(value: int) -> None:
        office.publish(RESULTS, f"thread {value}").result()

    @office.on(LIVE)
    async def live(value: int) -> None:
        await office.publish(RESULTS, "live")

    camera.bridge.share(LIVE)
    await simulated_mesh.advance(3)
    await camera.publish(STORED, 1, **PERSONAL)
    await camera.publish(STORED, 2)
    await camera.publish(LIVE, 1, **PERSONAL)
    await simulated_mesh.advance(5)
    assert await results_of(camera) == {
        **dict.fromkeys(["batch", "append", "append parent", "parent", "id", "thread 1", "live"], PERSONAL),
        **dict.fromkeys(["other parent", "no parent", "thread 2"], NOTHING),
    }


async def test_a_handler_passes_on_no_correlation_id_if_its_events_have_several(
    simulated_mesh: SimulatedMesh,
) -> None:
    camera, office = await simulated_mesh.start("camera", "office")

    @office.on(STORED, batch=2, linger="1s")
    async def batch(events: list[mf.Event[int]]) -> None:
        await office.publish(RESULTS, "both")
        await office.publish(RESULTS, "first", parents=events[:1])
        await office.publish(RESULTS, "own", correlation="report-1")

    for correlation in ("visit-7", "visit-8"):
        await camera.publish(STORED, 1, correlation=correlation)
    await simulated_mesh.advance(5)
    ids = {event.value: event.correlation for event in await camera.history(RESULTS)}
    assert ids == {"both": None, "first": "visit-7", "own": "report-1"}


async def test_a_worker_passes_on_the_taints_and_labels_of_its_job(simulated_mesh: SimulatedMesh) -> None:
    camera, office = await simulated_mesh.start("camera", "office")
    async with office.queue("faces", STORED, results=COPIES).consumer() as consumer:
        frame = await camera.publish(STORED, 1, **PERSONAL)
        with await anext(aiter(consumer)) as job:
            during = await office.publish(RESULTS, "during")
            await job.ack("result")
        after = await office.publish(RESULTS, "after")
    await simulated_mesh.advance(3)
    assert metadata(during) == metadata((await camera.history(COPIES))[0]) == PERSONAL
    assert (during.parents, after.parents, after.labels) == ([frame.id], [], [])


class WithFirst(Actor):
    """Names its first input as a parent of each result."""

    frame = In(int)
    out = Out(int)
    first: mf.Event[Any] | None = None

    def run(self, tick: Tick[None]) -> None:
        self.first = self.first or tick.event("frame")
        tick.emit(self.out, tick[self.frame], parents=[self.first])
        tick.done()


async def test_a_parent_that_an_actor_names_passes_its_labels_to_a_latest_route(
    simulated_mesh: SimulatedMesh,
) -> None:
    camera, office = await simulated_mesh.start("camera", "office")

    @office.pipeline("faces")
    def faces(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("first", WithFirst())
        net.start()
        graph.connect(STORED, net.route("first.frame"))
        graph.connect(net.route("first.out"), LATEST)

    await camera.publish(STORED, 1, **PERSONAL)
    await camera.publish(STORED, 2)
    await simulated_mesh.advance(5)
    result = await anext(camera.stream(LATEST))
    assert (result.value, metadata(result)) == (2, PERSONAL)


async def test_a_pipeline_takes_what_a_handler_publishes_for_a_recomputed_result(
    simulated_mesh: SimulatedMesh,
) -> None:
    camera, office = await simulated_mesh.start("camera", "office")
    office.pipe(COPIES).into(RESULTS)

    @office.on(STORED)
    async def copy(value: int) -> None:
        await office.publish(COPIES, "copy")

    await camera.publish(STORED, 1, taints=["STATE_RECOMPUTED", "STATE_PARTIAL"])
    await simulated_mesh.advance(5)
    assert await results_of(camera) == {"copy": NOTHING | {"taints": ["STATE_PARTIAL"]}}


@pytest.mark.mesh(
    rules='[roles.office]\nreads = ["camera/>"]\ncalls = ["camera/>"]\n[nodes]\noffice = ["office"]'
)
async def test_a_write_request_inherits_on_the_node_of_the_device(simulated_mesh: SimulatedMesh) -> None:
    camera, office = await simulated_mesh.start("camera", "office")
    zoom = mf.route("camera/door/zoom", int, plane="write", variant="request")
    requests: list[mf.Event[int]] = []
    camera.bridge.graph.observe(zoom, requests.append)
    await camera.bridge.share(zoom).ready()

    @office.on(STORED)
    async def follow(event: mf.Event[int]) -> None:
        for parents in (None, [event], ()):
            await office.request(zoom, 1, parents=parents)
        await office.request(zoom, 1, correlation="own")

    await camera.publish(STORED, 1, **PERSONAL)
    await simulated_mesh.advance(5)
    assert list(map(metadata, requests)) == [PERSONAL, PERSONAL, NOTHING, PERSONAL | {"correlation": "own"}]
