"""The consumer `job` in each of its kinds and places, around one function that a test can break.

A kind with a state counts its events before it calls the function, and publishes `count * BASE + number`.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import pytest

import meshfold as mf
from mesh.tests.support.owning import let_all_own
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS
from meshfold.actors import Actor, Effects, In, Network, Out, Tick
from meshfold.connectors import Setup
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.runner import Gateway

#: `KIND` has its checkpoints on the disk. `KIND+failover` and `KIND+partitions` have them at the broker.
EFFECTS: Final = ("handler", "handler+failover", "sink", "sink+failover")
ON_DISK: Final = ("handler", "sink", "map", "window", "actor", "thread", "gateway")
AT_BROKER: Final = (
    *(f"{kind}+failover" for kind in ON_DISK if kind != "gateway"),
    "handler+partitions",
    "map+partitions",
    "queue+failover",
)
KINDS: Final = (*ON_DISK, *AT_BROKER)
BASE: Final = 10**6
#: A `map` counts the numbers from here on, but has no result for them.
SILENT: Final = BASE // 2

_GATEWAY: Final = f"""format = "meshfold-network/1"
name = "job"
connections = [{{ source = "numbers", sink = "step.value" }}, {{ source = "step.out", sink = "results" }}]
routes.numbers = {{ address = "{NUMBERS.text}", schema = "int", retention = "7d" }}
routes.results = {{ address = "{RESULTS.text}", schema = "int", retention = "7d" }}
actors.step.use = "step"
"""


def each_of(kinds: Sequence[str]) -> pytest.MarkDecorator:
    """Return the parameter `kind`."""
    return pytest.mark.parametrize("kind", kinds)


def _counted(last: int, number: int) -> int:
    return (last // BASE + 1) * BASE + number


class Job:
    """Runs on the node `worker`. The node `source` publishes its input, and reads its results."""

    def __init__(self, mesh: SimulatedMesh, kind: str, source: mf.Node) -> None:
        self.mesh = mesh
        #: a new `place` applies from the next start on
        self.kind, _, self.place = kind.partition("+")
        self.source = source
        #: further arguments of its next declaration, and what else its node declares
        self.options: dict[str, Any] = {}
        self.beside: Callable[[mf.Node], object] = lambda node: None
        #: a `map` has a count for each remainder of a division by this
        self.keys = 4 if self.place == "partitions" else 1
        #: returns the exception for a number, if any
        self.error: Callable[[int], Exception | None] = lambda number: None
        #: while this is set, a handler, a sink or a worker does not get to the function
        self.is_held = False
        self.calls = Counter[int]()
        #: the numbers whose effect has happened, or whose result was stored
        self.done: list[int] = []
        self._results: list[int] = []
        source.bridge.graph.observe(RESULTS, self._collect)
        source.bridge.read(RESULTS, since="first")

    @classmethod
    async def create(cls, mesh: SimulatedMesh, kind: str) -> Job:
        await let_all_own(mesh, "plant")
        return cls(mesh, kind, await mesh.start("source"))

    @property
    def failover(self) -> bool:
        return bool(self.place)

    @property
    def has_state(self) -> bool:
        return self.kind not in ("handler", "sink", "queue")

    def _collect(self, event: mf.Event[int]) -> None:
        self._results.append(event.value)
        self.done.append(event.value % BASE)

    def _function(self, value: int) -> int:
        self.calls[value % BASE] += 1
        if (error := self.error(value % BASE)) is not None:
            raise error
        return value

    async def _call(self, number: int) -> int:
        while self.is_held:  # noqa: ASYNC110 - simulated time
            await asyncio.sleep(0.1)
        return self._function(number)

    async def _handle(self, number: int) -> None:
        self.done.append(await self._call(number))

    # One adapter for each kind

    async def app(self, node: mf.Node, stop: asyncio.Event) -> None:
        places: dict[str, dict[str, Any]] = {
            "": {},
            "failover": {"failover": True},
            "partitions": {"partitions": 2, "key_by": mf.value % self.keys},
        }
        options = places[self.place] | self.options
        self.beside(node)
        match self.kind:
            case "handler":
                node.on(NUMBERS, name="job", **options)(self._handle)
            case "sink":
                node.sink("job", self, of=NUMBERS, batch=1, **options)
            case "map":
                results = self._counting(node).filter(mf.value % BASE < SILENT).map(self._function)
                results.into(RESULTS, name="job", **options)
            case "window":
                self._windows(node).into(RESULTS, name="job", **options)
            case "actor" | "thread":
                node.pipeline("job", **options)(self._network)
            case "gateway":
                await self._gateway(node, stop)
            case _:
                await self._queue(node, stop)

    async def open(self, setup: Setup) -> None:
        """It is a sink whose peer stores no offset."""

    async def write(self, events: Sequence[mf.Event[int]], offset: bytes) -> None:
        await self._handle(events[0].value)

    async def close(self) -> None:
        pass

    def _counting(self, node: mf.Node) -> mf.Pipeline[int]:
        return node.pipe(NUMBERS).key_by(mf.value % self.keys).scan(_counted, 0)

    def _windows(self, node: mf.Node) -> mf.Pipeline[int]:
        """The count is the time in seconds. Each event is followed by a value that closes its window."""
        closed = self._counting(node).flat_map(lambda value: [value, _counted(value, 0)])
        return closed.tumbling_window(
            "1s",
            event_time=lambda value: value // BASE * 10**9,
            aggregate=lambda values: self._function(max(values)),
        )

    def _actor(self) -> type[Actor]:
        function = self._function
        return type("Step", (_Step,), {"function": staticmethod(function)})

    def _network(self, graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("step", self._actor(), run="thread" if self.kind == "thread" else "inline")
        net.start()
        graph.connect(NUMBERS, net.route("step.value"))
        graph.connect(net.route("step.out"), RESULTS)

    async def _gateway(self, node: mf.Node, stop: asyncio.Event) -> None:
        file = self.mesh.folder("source") / "job.toml"
        retry = self.options.get("retry")
        file.write_text(_GATEWAY + ("" if retry is None else f"retry = {retry.times}\n"))
        await Gateway(file, GatewayEnvironment(Effects(), {"step": self._actor()})).run(node, stop)

    async def _queue(self, node: mf.Node, stop: asyncio.Event) -> None:
        async def work() -> None:
            async for job in jobs:
                with contextlib.suppress(Exception), job:
                    job.ack(await self._call(job.value))

        queue = node.queue("job", NUMBERS, results=RESULTS, **self.options)
        async with queue.consumer() as jobs, asyncio.TaskGroup() as tasks:
            working = tasks.create_task(work())
            await stop.wait()
            working.cancel()

    # What tests do

    async def start(self, node: str = "worker") -> mf.Node:
        started = await self.mesh.start((node, self.app))
        await self.mesh.advance(1)
        return started

    async def crash(self, node: str = "worker") -> mf.Node:
        self.mesh.kill(node)
        return await self.mesh.restart(node)

    async def store(self, *numbers: int, settle_s: float = 1) -> list[mf.Event[int]]:
        bridge = await self.source.bridge.share(NUMBERS).ready()
        events = [self.source.bridge.graph.publish(NUMBERS, number, key=str(number)) for number in numbers]
        await bridge.reached("broker")
        await self.mesh.advance(settle_s)
        return events

    async def has_done(self, *numbers: int) -> None:
        """Return when exactly these numbers are done since the last call."""
        await self.mesh.until(lambda: len(self.done) >= len(numbers))
        await self.mesh.advance(2)
        assert sorted(self.done) == sorted(numbers)
        self.done.clear()

    async def has_redriven(self, *numbers: int) -> None:
        """The same for dead letters that other numbers have followed. A repair puts them into the count."""
        if self.kind != "map" or self.place == "partitions":
            return await self.has_done(*numbers)
        await self.mesh.advance(10)
        stored = sorted(await self.source.history(RESULTS), key=lambda event: (event.time, event.value))
        assert not any("STATE_PARTIAL" in event.taints for event in stored)
        self._results = [event.value for event in stored]
        assert sorted(value % BASE for value in self._results if value % BASE in numbers) == sorted(numbers)
        self.done.clear()
        return None

    def counts(self) -> list[list[int]]:
        """Return the counts in all results so far, for each key."""
        results = [divmod(result, BASE) for result in self._results]
        return [[count for count, number in results if number % self.keys == key] for key in range(self.keys)]

    def has_counted_each_once(self) -> bool:
        return not self.has_state or all(
            counts == list(range(1, len(counts) + 1)) for counts in self.counts()
        )

    async def command(self, line: str, *, check: bool = True) -> Any:
        verb, _, rest = line.partition(" ")
        return await self.mesh.command(f"consumer {verb} job {rest} --json", check=check)

    async def listed(self) -> dict[str, Any]:
        """Return the sums of its rows in `consumer ls`, with `running` for all of them."""
        listed = (await self.mesh.command("consumer ls --json")).json["consumers"]
        rows = [row for row in listed if row["name"] == "job"]
        kind = "pipeline" if self.has_state else self.kind
        assert {(row["kind"], row["failover"]) for row in rows} == {(kind, self.failover)}
        sums = {column: sum(row[column] for row in rows) for column in ("dead", "missed")}
        # The lag of a partition has the events of all keys.
        sums["lag"] = max(row["lag"] for row in rows)
        return sums | {"running": all(row["running"] for row in rows), "pending": rows[0]["pending"]}

    async def audited(self) -> Counter[str]:
        """Return what `status --flow` has of its present run: `delivered`, `dead`, and drops by reason."""
        rows = (await self.mesh.command("status --flow --json", check=False)).json["routes"]
        total = Counter[str]()
        for row in (row for row in rows if (row.get("task") or "").startswith("job/")):
            assert not row["unexplained"]
            total.update(row["dropped"] | {"delivered": row["delivered"], "dead": row["dead_letters"]})
        return +total

    async def dead_letters(self, options: str = "") -> list[dict[str, Any]]:
        rows = (await self.command(f"show {options}")).json["consumers"]
        return [letter for row in rows for letter in row["dead_letters"]]


class _Step(Actor):
    value = In(int)
    out = Out(int)

    @dataclass
    class State:
        last: int = 0

    @staticmethod
    def function(value: int) -> int:
        """Each job replaces it."""
        return value

    def run(self, tick: Tick[State]) -> None:
        tick.state.last = _counted(tick.state.last, tick[self.value])
        tick.done(out=self.function(tick.state.last))


#: `Job.listed` of a consumer that has nothing to do.
IDLE: Final = {"lag": 0, "dead": 0, "missed": 0, "running": True, "pending": None}
