"""The consumer `job` in each of its kinds and places, around one function that a test can break."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

import meshfold as mf
from meshfold.connectors import Setup
from meshfold.testing import SimulatedMesh
from owning import let_all_own
from simulated_work import NUMBERS, RESULTS

#: `KIND` has its checkpoints on the disk, and `KIND+failover` at the broker.
EFFECTS: Final = ("handler", "handler+failover", "sink", "sink+failover")
PIPELINES: Final = ("pipeline", "pipeline+failover")
KINDS: Final = (*EFFECTS, *PIPELINES, "partitions+failover", "queue+failover")


class Job:
    """Runs on the node `worker`. The node `source` publishes its input."""

    def __init__(self, mesh: SimulatedMesh, kind: str, source: mf.Node) -> None:
        self.mesh = mesh
        self.kind, _, place = kind.partition("+")
        self.failover = bool(place)
        self._source = source
        #: the arguments of its next declaration
        self.options: dict[str, Any] = {}
        #: returns the exception for a number, if any
        self.error: Callable[[int], Exception | None] = lambda number: None
        #: while this is set, a handler, a sink or a worker does not get to the function
        self.is_held = False
        self.calls = Counter[int]()
        #: the numbers for which the function has returned
        self.done: list[int] = []

    @classmethod
    async def create(cls, mesh: SimulatedMesh, kind: str) -> Job:
        await let_all_own(mesh, "plant")
        return cls(mesh, kind, await mesh.start("source"))

    def _function(self, number: int) -> int:
        self.calls[number] += 1
        if (error := self.error(number)) is not None:
            raise error
        self.done.append(number)
        return number

    async def _handle(self, number: int) -> None:
        while self.is_held:  # noqa: ASYNC110 - simulated time
            await asyncio.sleep(0.1)
        self._function(number)

    async def open(self, setup: Setup) -> None:
        """It is a sink whose peer stores no offset."""

    async def write(self, events: Sequence[mf.Event[int]], position: bytes) -> None:
        await self._handle(events[0].value)

    async def close(self) -> None:
        pass

    async def app(self, node: mf.Node, stop: asyncio.Event) -> None:
        options = self.options
        if self.kind == "handler":
            node.on(NUMBERS, name="job", failover=self.failover, **options)(self._handle)
        elif self.kind == "sink":
            node.sink("job", self, of=NUMBERS, batch=1, failover=self.failover, **options)
        elif self.kind == "queue":
            async with node.queue("job", NUMBERS, **options).consumer() as jobs, asyncio.TaskGroup() as tasks:
                working = tasks.create_task(self._work(jobs))
                await stop.wait()
                working.cancel()
        else:
            spread: dict[str, Any] = {"partitions": 2, "by": int} if self.kind == "partitions" else {}
            declare = node.pipeline("job", failover=self.failover, **spread, **options)
            declare(lambda graph: graph.pipe(NUMBERS).map(self._function).into(RESULTS))

    async def _work(self, jobs: Any) -> None:
        async for job in jobs:
            with contextlib.suppress(Exception), job:
                await self._handle(job.value)

    async def start(self, node: str = "worker") -> None:
        await self.mesh.start((node, self.app))
        await self.mesh.advance(3)

    async def store(self, *numbers: int) -> list[mf.Event[int]]:
        bridge = await self._source.share(NUMBERS).ready()
        events = [self._source.graph.publish(NUMBERS, number, key=str(number)) for number in numbers]
        await bridge.reached("durable")
        await self.mesh.advance(1)
        return events

    async def has_done(self, *numbers: int) -> None:
        """Return when the function has returned for exactly these numbers since the last call."""
        await self.mesh.until(lambda: len(self.done) >= len(numbers))
        await self.mesh.advance(2)
        assert sorted(self.done) == sorted(numbers)
        self.done.clear()

    async def command(self, line: str, *, check: bool = True) -> Any:
        verb, _, rest = line.partition(" ")
        return await self.mesh.command(f"consumer {verb} job {rest} --json", check=check)

    async def listed(self) -> dict[str, Any]:
        """Return the sums of its rows in `consumer ls`, with `running` for all of them."""
        rows = (await self.mesh.command("consumer ls --json")).json["consumers"]
        kind = "pipeline" if self.kind == "partitions" else self.kind
        assert {(row["name"], row["kind"], row["failover"]) for row in rows} == {("job", kind, self.failover)}
        sums = {column: sum(row[column] for row in rows) for column in ("lag", "dead", "missed")}
        return sums | {"running": all(row["running"] for row in rows), "pending": rows[0]["pending"]}

    async def dead_letters(self, options: str = "") -> list[dict[str, Any]]:
        rows = (await self.command(f"show {options}")).json["consumers"]
        return [letter for row in rows for letter in row["dead_letters"]]
