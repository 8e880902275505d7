"""Pipelines, handlers and replays fetch the lazy payloads of other nodes."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.core import History, PayloadPolicy, Retry, event_labels
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

FRAMES = mf.route("{camera}/camera/frames", bytes, retention="1d", lazy_bytes=100)
SEEN = mf.route("office/camera/seen", str, retention="1d")
RULES = """
[roles.camera]
publishes = ["{self}/camera/frames"]
declares = ["{self}/camera/frames"]

[roles.office]
reads = ["*/camera/frames", "office/>"]
reads_since = 2020-01-01
publishes = ["office/>"]
declares = ["office/>"]
runs = ["look"]

[nodes]
camera = ["gate", "yard"]
office = ["office", "panel"]
"""
Build = Callable[[mf.Graph], object]


class Describe(Actor):
    frame = In(bytes)
    out = Out(str)

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=tick.fetch(self.frame).decode())


class DescribeInLoop(Actor):
    frame = In(bytes)
    out = Out(str)

    async def run(self, tick: Tick[None]) -> None:
        tick.done(out=tick[self.frame].decode())


def with_map(graph: mf.Graph) -> None:
    graph.pipe(FRAMES).filter(event_labels.contains("motion")).map(bytes.decode).into(SEEN)


def with_actor(kind: type[Actor] = Describe, **options: Any) -> Build:
    def build(graph: mf.Graph) -> None:
        net = Network(graph, "look")
        net.add("describe", kind, **options)
        net.start()
        graph.pipe(FRAMES).filter(event_labels.contains("motion")).into(net.route("describe.frame"))
        graph.connect(net.route("describe.out"), SEEN)

    return build


BUILDS: dict[str, Build] = {
    "map": with_map,
    "inline": with_actor(),
    "inline with a queue": with_actor(on_failure=Retry(1)),
    "thread": with_actor(run="thread"),
    "loop": with_actor(DescribeInLoop),
}


def declare(node: mf.Node, kind: str, *, failover: bool = False) -> None:
    async def takes_events(event: mf.Event[bytes]) -> None:
        if "motion" in event.labels:
            await node.publish(SEEN, (await node.bridge.graph.payloads.aopen(event)).value.decode())

    async def takes_values(pixels: bytes) -> None:
        await node.publish(SEEN, pixels.decode())

    if kind == "handler":
        node.on(FRAMES, name="look")(takes_events)
    elif kind == "handler of values":
        node.on(FRAMES, name="look")(takes_values)
    else:
        node.pipeline("look", failover=failover)(BUILDS[kind])


async def camera(node: mf.Node, stop: asyncio.Event) -> None:
    node.bridge.graph.payloads.configure(FRAMES, PayloadPolicy(store_bytes=1 << 20))
    node.bridge.share(FRAMES.of(node.name))


class Site:
    """Two cameras, and a panel that collects the results of the office."""

    def __init__(self, mesh: SimulatedMesh) -> None:
        self.mesh = mesh
        self.results: list[mf.Event[str]] = []

    @classmethod
    async def start(cls, mesh: SimulatedMesh) -> Site:
        site = cls(mesh)
        await mesh.apply(RULES)
        *_, panel = await mesh.start(("gate", camera), ("yard", camera), "panel")
        panel.bridge.graph.observe(SEEN, site.results.append)
        panel.bridge.read(SEEN, since="first")
        return site

    def node(self, name: str) -> mf.Node:
        node = self.mesh.node(name)
        assert node is not None
        return node

    async def film(self, name: str, *frames: str) -> list[mf.Event[bytes]]:
        """Publish frames. Those in capitals have motion."""
        node = self.node(name)
        events = [
            node.bridge.graph.payloads.publish_value(
                FRAMES.of(name),
                frame.encode(),
                key=frame,
                labels=["motion"] * frame.isupper(),
                taints=["TIME_ESTIMATED"],
            )
            for frame in frames
        ]
        await node.bridge.share(FRAMES.of(name)).reached("broker")
        return events

    async def start_office(self, kind: str, *, failover: bool = False) -> None:
        async def office(node: mf.Node, stop: asyncio.Event) -> None:
            declare(node, kind, failover=failover)

        await self.mesh.start(("office", office))

    async def sees(self, *values: str, within: float = 20) -> None:
        await self.mesh.until(lambda: len(self.results) >= len(values), within)
        assert [event.value for event in self.results] == list(values)

    async def dead_letters(self) -> list[dict[str, Any]]:
        shown = await self.mesh.command("consumer show look --json")
        return [letter for task in shown.json["consumers"] for letter in task["dead_letters"]]


def described(events: Any) -> list[tuple[object, ...]]:
    return [(event.value, event.full_key, event.time, event.taints, event.labels) for event in events]


@pytest.mark.covers("M90", "R55")
@pytest.mark.parametrize(
    ("kind", "failover"), [*((kind, False) for kind in BUILDS), ("map", True), ("thread", True)]
)
async def test_a_pipeline_fetches_only_the_chosen_payloads_and_equals_its_replay(
    simulated_mesh: SimulatedMesh, kind: str, failover: bool
) -> None:
    site = await Site.start(simulated_mesh)
    await site.start_office(kind, failover=failover)
    await site.film("gate", "a", "B", "C", "d", "e", "F")
    await site.sees("B", "C", "F")
    assert sum(demand.fetches for demand in site.node("gate").bridge.graph.payloads.demand()) == 3
    assert not (await simulated_mesh.status()).problems
    history: History[bytes] = await site.node("panel").history(FRAMES)
    replayed = await asyncio.to_thread(history.through, BUILDS[kind])
    assert described(replayed[SEEN]) == described(site.results)


async def test_a_timer_fetches_the_payload_that_it_releases(simulated_mesh: SimulatedMesh) -> None:
    async def office(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipeline("look")(lambda graph: graph.pipe(FRAMES).debounce("2s").map(bytes.decode).into(SEEN))

    site = await Site.start(simulated_mesh)
    await simulated_mesh.start(office)
    gate = site.node("gate")
    for pixels in (b"first", b"last"):
        gate.bridge.graph.payloads.publish_value(FRAMES.of("gate"), pixels)
    await site.sees("last", within=60)
    assert sum(demand.fetches for demand in gate.bridge.graph.payloads.demand()) == 1


@pytest.mark.soak_variants
@pytest.mark.parametrize(("kind", "failover"), [("map", False), ("thread", False), ("thread", True)])
async def test_both_nodes_can_crash_while_frames_wait(
    simulated_mesh: SimulatedMesh, kind: str, failover: bool
) -> None:
    site = await Site.start(simulated_mesh)
    await site.film("gate", "A", "b", "C")
    simulated_mesh.kill("gate")
    await site.start_office(kind, failover=failover)
    await simulated_mesh.advance(10)
    simulated_mesh.kill("office")
    await simulated_mesh.start("office")
    await simulated_mesh.start("gate")
    await site.film("gate", "D")
    await site.sees("A", "C", "D", within=60)
    assert not await site.dead_letters()


@pytest.mark.covers("M91")
@pytest.mark.parametrize("kind", ["map", "inline with a queue", "thread", "handler"])
async def test_an_offline_camera_costs_one_timeout_and_its_frames_can_be_redriven(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    simulated_mesh.allow_failures("sent no payload")
    site = await Site.start(simulated_mesh)
    await site.film("gate", *"ABCDE")
    await simulated_mesh.stop("gate")
    await site.film("yard", "Y")
    await site.start_office(kind)
    await site.sees("Y", within=40)
    assert ["sent no payload" in letter["reason"] for letter in await site.dead_letters()] == [True] * 5
    await simulated_mesh.restart("office")
    await simulated_mesh.start("gate")
    await simulated_mesh.command("consumer redrive look")
    await site.sees(*"YABCDE")


@pytest.mark.covers("M91")
@pytest.mark.parametrize("kind", ["inline", "thread", "handler of values"])
async def test_payloads_that_are_gone_do_not_stop_a_consumer_or_fill_its_dead_letters(
    simulated_mesh: SimulatedMesh, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.consumers.dead_letters.DEAD_MAX", 4)
    simulated_mesh.allow_failures("no longer available")
    site = await Site.start(simulated_mesh)
    for event in await site.film("gate", *"ABCDEF"):
        site.node("gate").bridge.graph.payloads.evict(event)
    await site.film("gate", "G")
    await site.start_office(kind)
    await site.sees("G", within=5)
    assert [letter["events"] for letter in await site.dead_letters()] == [1, 1, 4]


async def test_a_rewind_and_an_export_say_that_lazy_payloads_are_not_stored(
    simulated_mesh: SimulatedMesh, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    site = await Site.start(simulated_mesh)
    await site.start_office("map")
    await site.film("gate", "A", "b")
    await site.sees("A")
    await simulated_mesh.advance(10)
    preview = await simulated_mesh.command("consumer rewind look", check=False)
    assert "its input has lazy payloads" in preview.err
    (await site.node("panel").history(FRAMES)).save(tmp_path / "frames.jsonl")
    assert "has only the metadata of 2 lazy events" in caplog.text
