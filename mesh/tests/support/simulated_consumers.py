"""A source, a reader and some workers in the simulation, for the tests of the pipeline `sums`."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from mesh.tests.support.owning import let_all_own
from meshfold.core import Graph, Route, Schema, route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.apps.runner import App

NUMBERS = route("plant", "line", "numbers", schema=Schema.int(), retention="7d")
RESULTS = route("plant", "line", "results", schema=Schema.int(), retention="7d")

#: Declares a consumer on a node.
Declare = Callable[[Node], object]


def doubling(first: Callable[[int], int] = int) -> Callable[[Graph], object]:
    return lambda graph: graph.pipe(NUMBERS).map(first).map(lambda number: 2 * number).into(RESULTS)


def failover_pipeline(build: Callable[[Graph], object], **options: Any) -> Declare:
    return lambda node: node.pipeline("sums", failover=True, **options)(build)


def _app(declare: Declare) -> App:
    async def app(node: Node, stop: asyncio.Event) -> None:
        declare(node)

    return app


class Plant:
    def __init__(self, mesh: SimulatedMesh, source: Node, reader: Node) -> None:
        self.mesh = mesh
        self.source = source
        self._reader = reader
        self.results = self.collect(RESULTS)

    @classmethod
    async def start(cls, mesh: SimulatedMesh) -> Plant:
        await let_all_own(mesh, "plant")
        return cls(mesh, *await mesh.start("source", "reader"))

    def collect(self, r: Route[int]) -> list[int]:
        values = list[int]()
        self._reader.bridge.graph.observe(r, lambda event: values.append(event.value))
        self._reader.bridge.read(r, since="first")
        return values

    async def store(self, values: Iterable[Any], r: Route[Any] = NUMBERS) -> None:
        bridge = await self.source.bridge.share(r).ready()
        self.source.bridge.graph.publish_many(r, list(values))
        await bridge.reached("broker")

    async def workers(self, *declares: Declare) -> list[Node]:
        """Start the nodes w1, w2 and so on."""
        return [
            await self.mesh.start((f"w{number}", _app(declare))) for number, declare in enumerate(declares, 1)
        ]

    async def deploy(self, declare: Declare, worker: str = "w1") -> None:
        await self.mesh.restart(worker, _app(declare))

    async def has(self, results: list[int], within: float = 30) -> None:
        await self.mesh.until(lambda: len(self.results) >= len(results), within)
        assert self.results == results

    async def dead_letters(self, options: str = "") -> list[dict[str, str]]:
        shown = await self.mesh.command(f"consumer show sums --json {options}")
        return [letter for task in shown.json["consumers"] for letter in task["dead_letters"]]

    async def is_well(self) -> None:
        await self.mesh.advance(10)
        assert not (await self.mesh.status()).problems
