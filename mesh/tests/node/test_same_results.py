"""One graph function gives the same results in a `Graph`, on another node, at another site, and in a replay.

A *case* is a function with its input and its results. A *place* runs any case.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, get_args

import pytest

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.core import FlowPolicy, LazyPayloadSource, ManualClock, event_labels
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh, simulate
from meshfold_actors.actor import Run

pytestmark = pytest.mark.slow

MS: Final = 10**6
#: Events from this time on only advance the watermarks. Their own results would need the end of the input.
END_MS: Final = 60_000
#: The minimum pause between two events, which keeps their order across routes.
PAUSE_S: Final = 0.1
#: Within this time, a link has found a new route and collected its events.
DISCOVERY_S: Final = 6


class Routes(NamedTuple):
    """The routes of a function in one place."""

    left: mf.Route[Any]
    right: mf.Route[Any]
    #: returns the output with a name
    output: Callable[[str], mf.Route[int]]


class Row(NamedTuple):
    """What is published and compared of an event."""

    value: Any
    time_ms: float
    key: str | None = None
    taints: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()

    def envelope(self) -> dict[str, Any]:
        return {
            "time": round(self.time_ms * MS),
            "key": self.key,
            "taints": self.taints,
            "labels": self.labels,
        }


Results = Mapping[str, list[Row]]


def publish_value(graph: mf.Graph, route: mf.Route[Any], row: Row) -> None:
    graph.publish(route, row.value, **row.envelope())


def publish_lazily(graph: mf.Graph, route: mf.Route[Any], row: Row) -> None:
    graph.payloads.publish(route, LazyPayloadSource(partial(route.encode_value, row.value)), **row.envelope())


@dataclass(frozen=True)
class Case:
    build: Callable[[Routes, mf.Graph], object]
    #: each with the name of its input
    events: Sequence[tuple[str, Row]]
    #: by the name of the output
    results: Results
    #: by place, the reason why it rejects the function
    rejections: Mapping[str, str] = field(default_factory=dict[str, str])
    #: publishes an event in the graph of the producer
    publish: Callable[[mf.Graph, mf.Route[Any], Row], object] = publish_value
    input_type: type = int
    #: up to this limit, the producer pauses between two events for as long as their times differ
    pause_max_s: float = PAUSE_S
    #: whether the results need the event time of a stored input, which `Graph` and live routes do not use
    needs_history: bool = False

    def routes(self, place: str, retention: str | None = "7d") -> Routes:
        return Routes(
            mf.route(f"sensor/{place}/left", self.input_type, retention=retention, lazy_bytes=8),
            mf.route(f"sensor/{place}/right", self.input_type, retention=retention),
            lambda name: mf.route(f"worker/{place}/{name}", int, retention=retention),
        )

    def inputs(self, routes: Routes) -> list[mf.Route[Any]]:
        return [getattr(routes, name) for name in dict(self.events)]

    def play(self, routes: Routes, graph: mf.Graph) -> Iterator[float]:
        """Publish the events, and yield the pause after each, in seconds."""
        rows = [row for _, row in self.events]
        for (name, row), following in zip(self.events, [*rows[1:], rows[-1]], strict=True):
            self.publish(graph, getattr(routes, name), row)
            yield min(max((following.time_ms - row.time_ms) / 1000, PAUSE_S), self.pause_max_s)


# The cases


def flow_control(routes: Routes, graph: mf.Graph) -> None:
    left, right, output = routes
    graph.capacitor(left, output("capacitor"), capacity=2, demand=right, overflow="drop_oldest")
    graph.resistor(left, output("resistor"), gate=lambda value: value != 3, release=right)
    graph.watchdog(left, output("watchdog"), after=2, clock=right, progress="value", pulse=-1)


def pacing(routes: Routes, graph: mf.Graph) -> None:
    graph.pipe(routes.left).throttle("1s").into(routes.output("throttle"))
    graph.pipe(routes.left).debounce("1s").into(routes.output("debounce"))
    graph.pipe(routes.left).coalesce_latest("1s").into(routes.output("coalesce"))


def queues(routes: Routes, graph: mf.Graph) -> None:
    mailbox = graph.mailbox("jobs", schema=routes.left.schema)
    graph.connect(routes.left, mailbox)
    graph.connect(mailbox, routes.output("mailbox"))
    graph.connect(routes.left, routes.output("connection"), flow=FlowPolicy(async_boundary="queued"))


def windows(routes: Routes, graph: mf.Graph) -> None:
    values = graph.pipe(routes.left)
    values.sliding_count_window(2, aggregate=mf.sum_(), full_only=True).into(routes.output("count"))
    values.tumbling_window("10s", aggregate=mf.sum_()).into(routes.output("time"))
    values.session_window("5s", aggregate=mf.sum_()).into(routes.output("session"))


def add(left: int, right: int | None) -> int:
    return left + (right or 0)


def joins(routes: Routes, graph: mf.Graph) -> None:
    left, right, output = routes
    graph.pipe(left).interval_join(right, "2s", add).into(output("interval"))
    graph.pipe(left).interval_join(right, "2s", add, missing="none").into(output("left"))
    graph.pipe(left).join_latest(right, combine=add).into(output("latest"))
    graph.pipe(left).lookup_join(right, add, missing="none").into(output("lookup"))


def join_case(key: str | None) -> Case:
    events = [
        ("right", Row(100, 1000, key)),
        ("left", Row(1, 2000, key)),
        ("right", Row(200, 3000, key)),
        ("left", Row(2, 9000, key)),
        ("right", Row(0, 2 * END_MS, key)),
        ("left", Row(0, 2 * END_MS, key)),
    ]
    pairs = [Row(101, 2000, key), Row(201, 3000, key)]
    results = {
        "interval": pairs,
        "left": [*pairs, Row(2, 9000, key)],
        "latest": [*pairs, Row(202, 9000, key)],
        "lookup": [Row(101, 2000, key), Row(202, 9000, key)],
    }
    return Case(joins, events, results)


def taints_and_labels(routes: Routes, graph: mf.Graph) -> None:
    left, right, output = routes
    graph.pipe(left).map(lambda value: -value).into(output("map"))
    graph.pipe(left).sliding_count_window(2, aggregate=mf.sum_(), full_only=True).into(output("window"))
    graph.pipe(left).lookup_join(right, add).into(output("join"))
    repaired = graph.pipe(left).repair(
        "time", cleared=ESTIMATED, added=REPAIRED, proof="a GPS clock", by="worker"
    )
    repaired.into(output("repair"))


class Total(Actor):
    value = In(int)
    out = Out(int)

    @dataclass
    class State:
        total: int = 0

    def run(self, tick: Tick[State]) -> None:
        tick.state.total += tick[self.value]
        tick.done(out=tick.state.total)


def actors(routes: Routes, graph: mf.Graph) -> None:
    net = Network(graph, "net")
    for run in get_args(Run):
        net.add(run, Total, run=run)
    net.start()
    for run in get_args(Run):
        graph.connect(routes.left, net.route(f"{run}.value"))
        graph.connect(net.route(f"{run}.out"), routes.output(run))


class Negate(Actor):
    value = In(int)
    out = Out(int)

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=-tick[self.value])


def lazy_payloads(routes: Routes, graph: mf.Graph) -> None:
    net = Network(graph, "net")
    net.add("negate", Negate, run="thread")
    net.start()
    graph.pipe(routes.left).filter(event_labels.contains("personal")).into(net.route("negate.value"))
    graph.connect(net.route("negate.out"), routes.output("chosen"))


def on_left(*rows: Row) -> list[tuple[str, Row]]:
    return [("left", row) for row in rows]


DROPPED: Final = ("DELIVERY_DROPPED",)
SAMPLED: Final = ("DELIVERY_SAMPLED",)
ESTIMATED: Final = ("TIME_ESTIMATED",)
REPAIRED: Final = ("TIME_REPAIRED",)
UNVERIFIED: Final = ("TRUST_UNVERIFIED",)
PERSONAL: Final = ("personal",)
MARKED: Final = [Row(1, 1000, "a", ESTIMATED, PERSONAL), Row(2, 2000, "a")]
LAST: Final = [Row(0, 2 * END_MS, "a"), Row(0, 2 * END_MS, "b")]
BURSTS: Final = on_left(Row(1, 1000, "a"), Row(2, 1500, "a"), Row(3, 5000, "a"), LAST[0])
PACED: Final = {
    "throttle": [Row(1, 1000, "a"), Row(3, 5000, "a", SAMPLED)],
    "debounce": [Row(2, 1500, "a", SAMPLED), Row(3, 5000, "a")],
    "coalesce": [Row(2, 1500, "a", ("DELIVERY_COALESCED",)), Row(3, 5000, "a")],
}

CASES: Final = {
    "flow control": Case(
        flow_control,
        [
            *on_left(Row(1, 1000, "a"), Row(2, 2000, "a"), Row(3, 3000, "a")),
            *[("right", Row(tick, 4000 + 1000 * tick)) for tick in range(3)],
        ],
        {
            "capacitor": [Row(2, 2000, "a", DROPPED), Row(3, 3000, "a")],
            "resistor": [Row(2, 2000, "a", SAMPLED)],
            "watchdog": [Row(-1, 6000)],
        },
    ),
    "pacing": Case(pacing, BURSTS, PACED, pause_max_s=2),
    "pacing of a backlog": Case(pacing, BURSTS, PACED, needs_history=True),
    "lookup of a backlog": Case(
        lambda routes, graph: (
            graph.pipe(routes.left).lookup_join(routes.right, add).into(routes.output("sum"))
        ),
        [("right", Row(100, 1000)), ("right", Row(200, 3000)), *on_left(Row(1, 2000), Row(2, 4000))],
        {"sum": [Row(101, 2000), Row(202, 4000)]},
        needs_history=True,
    ),
    "queues": Case(
        queues,
        on_left(*MARKED),
        {"mailbox": MARKED, "connection": MARKED},
        rejections=dict.fromkeys(
            ("pipeline", "failover", "linked"), "has a queue, whose events .* would lose"
        ),
    ),
    "windows": Case(
        windows,
        on_left(Row(1, 1000, "a"), Row(10, 2000, "b"), Row(2, 8000, "a"), Row(4, 11_000, "a"), *LAST),
        {
            "count": [Row(3, 8000, "a"), Row(6, 11_000, "a")],
            "time": [Row(3, 9_999.999_999, "a"), Row(10, 9_999.999_999, "b"), Row(4, 19_999.999_999, "a")],
            "session": [Row(1, 5_999.999_999, "a"), Row(10, 6_999.999_999, "b"), Row(6, 15_999.999_999, "a")],
        },
    ),
    "joins": join_case("a"),
    "joins without keys": join_case(None),
    "taints and labels": Case(
        taints_and_labels,
        [("right", Row(100, 500, "a", UNVERIFIED, ("table",))), *on_left(*MARKED)],
        {
            "map": [Row(-1, 1000, "a", ESTIMATED, PERSONAL), Row(-2, 2000, "a")],
            "window": [Row(3, 2000, "a", ESTIMATED, PERSONAL)],
            "join": [
                Row(101, 1000, "a", (*ESTIMATED, *UNVERIFIED), (*PERSONAL, "table")),
                Row(102, 2000, "a", UNVERIFIED, ("table",)),
            ],
            "repair": [Row(1, 1000, "a", REPAIRED, PERSONAL), Row(2, 2000, "a")],
        },
    ),
    "lazy payloads": Case(
        lazy_payloads,
        on_left(*MARKED),
        {"chosen": [Row(-1, 1000, "a", ESTIMATED, PERSONAL)]},
        publish=publish_lazily,
    ),
    "actors": Case(actors, on_left(*MARKED), {run: [MARKED[0], Row(3, 2000, "a")] for run in get_args(Run)}),
}


# The places

#: The events of each output, by its name.
Outputs = Mapping[str, Sequence[mf.Event[Any]]]


def in_graph(case: Case) -> Outputs:
    routes = case.routes("standalone")
    outputs: dict[str, list[mf.Event[Any]]] = {name: [] for name in case.results}
    clock = ManualClock()
    with mf.Graph(clock=clock) as graph:
        case.build(routes, graph)
        for name, events in outputs.items():
            graph.observe(routes.output(name), events.append)
        for pause_s in case.play(routes, graph):
            clock.advance(pause_s)
            graph.advance()
        graph.finish()
        assert graph.failures()[0] == 0
    return outputs


def in_replay(case: Case, histories: Sequence[mf.History[Any]]) -> Outputs:
    routes = case.routes("replay")
    outputs = histories[0].through(partial(case.build, routes), *histories[1:])
    return {name: list(outputs[routes.output(name)]) for name in case.results}


def node_of(mesh: SimulatedMesh, name: str) -> mf.Node:
    node = mesh.node(name)
    assert node is not None
    return node


async def produce(mesh: SimulatedMesh, case: Case, routes: Routes) -> None:
    sensor = node_of(mesh, "sensor")
    for route in case.inputs(routes):
        await sensor.bridge.share(route).ready()
    await mesh.advance(1)
    for pause_s in case.play(routes, sensor.bridge.graph):
        await mesh.advance(pause_s)
    await mesh.advance(2)


async def record(mesh: SimulatedMesh, case: Case) -> list[mf.History[Any]]:
    routes = case.routes("replay")
    await produce(mesh, case, routes)
    return [await node_of(mesh, "sensor").history(route) for route in case.inputs(routes)]


async def in_pipeline(
    mesh: SimulatedMesh, case: Case, place: str, *, retention: str | None = "7d", failover: bool = False
) -> Outputs:
    routes = case.routes(place, retention)
    consumer = node_of(mesh, "worker").pipeline(place, failover=failover)(partial(case.build, routes))
    await consumer.ready()
    streams = {name: node_of(mesh, "sensor").stream(routes.output(name)) for name in case.results}
    await produce(mesh, case, routes)
    await consumer.close()
    return {name: list(stream.blocking(0)) for name, stream in streams.items()}


async def behind_link(mesh: SimulatedMesh, case: Case, place: str) -> Outputs:
    """The events arrive as a backlog, in which the input that began later has priority."""
    routes = case.routes(place)
    sent = f"sensor/{place}/>"
    centre = await mesh.add_site("centre")
    options = f'priority = ["{case.inputs(routes)[-1].text}"]\npayloads = ["{sent}"]'
    await mesh.link(centre, routes=[sent], options=options)
    worker = await centre.start("worker")
    copies = routes._replace(left=routes.left.at_site(mesh.name), right=routes.right.at_site(mesh.name))
    consumer = worker.pipeline(place)(partial(case.build, copies))
    await consumer.ready()
    streams = {name: worker.stream(routes.output(name)) for name in case.results}
    with mesh.disconnect("relay"):
        await produce(mesh, case, routes)
        await mesh.advance(DISCOVERY_S)
    outputs: dict[str, list[mf.Event[Any]]] = {name: [] for name in streams}

    def has_all_results() -> bool:
        for name, stream in streams.items():
            outputs[name] += stream.blocking(0)
        return all(len(rows) >= len(case.results[name]) for name, rows in results_of(outputs).items())

    # The comparison shows what is missing, and what has followed.
    with suppress(TimeoutError):
        await mesh.until(has_all_results, 30)
    await mesh.advance(2)
    await consumer.close()
    has_all_results()
    return outputs


#: They share one mesh with the nodes `sensor` and `worker`, and each has routes of its own.
MESH_PLACES: Final[dict[str, Callable[[SimulatedMesh, Case, str], Awaitable[Outputs]]]] = {
    "pipeline": in_pipeline,
    "failover": partial(in_pipeline, failover=True),
    "live": partial(in_pipeline, retention=None),
    "linked": behind_link,
}


def results_of(outputs: Outputs) -> Results:
    """Return the rows in the order of their times, because the keys of a function are independent."""
    return {
        name: [
            Row(event.value, event.time / MS, event.key, (*sorted(event.taints),), (*sorted(event.labels),))
            for event in sorted(events, key=lambda event: (event.time, event.key or ""))
            if not END_MS <= event.time / MS < 4 * END_MS
        ]
        for name, events in outputs.items()
    }


@pytest.mark.covers("M30", "M31", "M32", "M41", "M51", "M53", "M56", "M57", "M58", "M94", "M95", "R14")
@pytest.mark.parametrize("case", CASES.values(), ids=list(CASES))
def test_a_function_gives_the_same_results_in_every_place(case: Case) -> None:
    outputs: dict[str, Outputs] = {}

    async def scenario(mesh: SimulatedMesh) -> list[mf.History[Any]]:
        await mesh.apply('[roles.worker]\nruns = ["failover"]\n[nodes]\nworker = ["worker"]')
        await mesh.start("sensor", "worker")
        for place, run in MESH_PLACES.items():
            if place in case.rejections:
                with pytest.raises(WiringError, match=case.rejections[place]):
                    await run(mesh, case, place)
            elif not (case.needs_history and place == "live"):
                outputs[place] = await run(mesh, case, place)
        return await record(mesh, case)

    # The simulation would pause the threads of the actors while a replay waits for them.
    outputs["replay"] = in_replay(case, simulate(scenario))
    if not case.needs_history:
        outputs["standalone"] = in_graph(case)
    results = {place: results_of(events) for place, events in outputs.items()}
    assert results == dict.fromkeys(results, case.results)
