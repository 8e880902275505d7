"""A call of application code does not see the context variables that an earlier call has set."""

import asyncio
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

import pytest

import meshfold as mf
from meshfold.actors import Network, actor
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

JOBS: Final = mf.route("worker/app/jobs", str, retention="1d")
LIVE: Final = mf.route("worker/app/live", str)
LOOK_UP: Final = mf.call("worker/app/look-up", str, str)
TENANT: Final = ContextVar("tenant", default="")


class Probe:
    """Records the tenant that each call starts with, and then sets another."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def plain(self, name: str) -> str:
        self.seen.append(TENANT.get())
        TENANT.set(name)
        return name

    def generator(self, name: str) -> Iterator[str]:
        yield self.plain(name)
        assert TENANT.get() == name

    async def awaited(self, name: str) -> str:
        self.plain(name)
        await asyncio.sleep(0.01)
        assert TENANT.get() == name
        return name


async def test_every_kind_of_function_starts_with_a_fresh_context(simulated_mesh: SimulatedMesh) -> None:
    probes: dict[str, Probe] = {}

    def probe(name: str) -> Probe:
        return probes.setdefault(name, Probe())

    def output(name: str) -> mf.Route[str]:
        return mf.route(f"worker/out/{name}", str, retention="1d")

    def install(graph: mf.Graph) -> None:
        def inline(name: str) -> str:
            return probe("inline actor").plain(name)

        def thread(name: str) -> str:
            return probe("actor in a thread").plain(name)

        net = Network(graph, "actors")
        net.add("inline", actor(inline))
        net.add("thread", actor(thread), run="thread")
        net.connect("inline.out", "thread.name")
        net.start()
        graph.connect(JOBS, net.route("inline.name"))
        graph.connect(net.route("thread.out"), output("actors"))

    async def worker_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.on(JOBS)(probe("plain handler").plain)
        node.on(JOBS)(probe("async handler").awaited)
        node.on(LIVE)(probe("live handler").awaited)
        node.serve(LOOK_UP)(probe("served call").awaited)
        node.pipe(JOBS).map(probe("map").plain).into(output("map"))
        node.pipe(JOBS).flat_map(probe("generator").generator).into(output("generator"))
        node.pipeline("actors")(install)
        node.bridge.graph.observe(LIVE, lambda event: probe("observer").plain(event.value))
        node.bridge.graph.observe(LIVE, lambda event: probe("queued observer").plain(event.value), capacity=8)
        for name in "abcdef":
            node.publish(JOBS, name)
            node.publish(LIVE, name)
        for name in "abcdef":
            TENANT.set("the caller")
            await node.call(LOOK_UP, name)

    await simulated_mesh.start(worker_app)
    await simulated_mesh.until(lambda: sum(len(each.seen) for each in probes.values()) >= 60)
    assert {name: each.seen for name, each in probes.items() if each.seen != [""] * 6} == {}
