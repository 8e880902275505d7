"""Networks whose actors run on two nodes of a real mesh."""

import random
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any, cast

import pytest

from actors.tests.random_networks import EVENTS, build, certain, reference, shapes_of
from actors.tests.sample_actors import unexplained
from mesh.tests.support.node_parts import parts_of
from meshfold.actors import Actor, ByteStream, In, Network, Out, Tick, actor, template
from meshfold.core import Event, Graph, Route, route
from meshfold.core.errors import GrantDenied, WiringError
from meshfold.mesh import Consumer, Node, NodePlacement
from meshfold_core.model.crossing import Crossing
from meshfold_core.model.policy import FlowPolicy
from meshfold_mesh.consumers.pipelines import reader_window
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.slow

WAIT_S = 60.0
#: The pause of loops that wait for a condition.
POLL_S = 0.01
#: Opening bridges costs more than running a network.
#: So a series of seeds has one placement of its actors, and keeps its bridges.
SERIES = 5
SERIES_IN_A_MESH = 3
Nodes = tuple[Node, Node]


@contextmanager
def two_nodes(folders: pytest.TempPathFactory) -> Generator[Nodes]:
    """Both may own the routes of the network `edge`."""
    folder = folders.mktemp("placed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MESHFOLD_CONTEXTS", str(folder / "contexts"))
        with LocalMesh(folder / "state") as mesh, mesh.node("hub"):
            with mesh.node("desk"):
                pass
            line = "-m meshfold grant issue desk edge/> --action OWN"
            subprocess.run([sys.executable, *line.split()], check=True, stdout=subprocess.DEVNULL)
            with mesh.node("edge") as edge, mesh.node("desk") as desk:
                yield edge, desk


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with two_nodes(tmp_path_factory) as both:
        yield both


class Placed:
    """The same subgraph in a live network on each node."""

    def __init__(
        self,
        nodes: Nodes,
        name: str,
        inner: Network,
        kind: type[NodePlacement] = NodePlacement,
    ) -> None:
        self.name = name
        self.nodes = nodes
        self.placements = [kind(node) for node in nodes]
        self.nets = [
            Network(node.bridge.graph, "edge", placement=one)
            for node, one in zip(nodes, self.placements, strict=True)
        ]
        self.observers = ExitStack()
        self._homes: dict[str, int] = {}
        self.use(inner)

    def use(self, inner: Network) -> None:
        """Put a subgraph with new states in the place of the present one."""
        for net in self.nets:
            with net.edit():
                if self._homes:
                    net.remove(self.name)
                net.add(self.name, inner)
        self._homes = {info.name: int(info.on == "desk") for info in inner.actors()}

    def net_of(self, port: str) -> Network:
        return self.nets[self._homes[port.partition(".")[0]]]

    def start(self) -> None:
        for net in self.nets:
            net.start()
        for placement in self.placements:
            for bridge in placement.bridges:
                if bridge.state != "ready":
                    bridge.ready(WAIT_S).result()

    def publish(self, port: str, *values: Any) -> None:
        for value in values:
            self.net_of(port).publish(f"{self.name}.{port}", value)

    def results(self, port: str) -> list[Any]:
        net = self.net_of(port)
        values = list[Any]()
        self.observers.enter_context(
            net.graph.observe(
                net.route(f"{self.name}.{port}"),
                lambda event: values.append(event.value),
                replay_latest=False,
            )
        )
        return values

    def close(self) -> None:
        for net in self.nets:
            net.close()


class Saved:
    """The same subgraph in a consumer on each node.

    `results` has the values of each output that the consumers have seen.
    """

    def __init__(self, nodes: Nodes, name: str, inner: Network, capacity: int | None = None) -> None:
        self.name = name
        self.nodes = nodes
        self.inner = inner
        self.capacity = capacity
        self.nets: dict[int, Network] = {}
        self.consumers: dict[int, Consumer] = {}
        self.results = defaultdict[str, list[Any]](list)
        #: further connections, from a route to an input, or from an output to a route
        self.links: list[tuple[Route[Any] | str, Route[Any] | str]] = []

    def link(self, port: str, kind: Any, *, is_input: bool) -> Route[Any]:
        linked = route("edge", self.name, port.replace(".", "-"), schema=kind, retention="1d")
        self.links.append((linked, port) if is_input else (port, linked))
        return linked

    def stored(self, port: str, kind: Any) -> list[Any]:
        """Return a list that gets what an output has stored."""
        values = list[Any]()
        linked = self.link(port, kind, is_input=False)
        self.nodes[1].bridge.graph.observe(linked, lambda event: values.append(event.value))
        self.nodes[1].bridge.read(linked)
        return values

    def start(self, *places: int) -> None:
        for place in places or (0, 1):
            consumer = self.consumers[place] = self.nodes[place].pipeline(self.name)(
                partial(self._install, place)
            )
            consumer.ready(WAIT_S).result()

    def _install(self, place: int, graph: Graph) -> None:
        node = self.nodes[place]
        placement = NodePlacement(node, capacity=self.capacity, retention_bytes=32 << 20)
        net = self.nets[place] = Network(graph, "edge", placement=placement)
        net.add(self.name, self.inner)
        for info in self.inner.actors():
            for port in (
                f"{info.name}.{own}" for own in (*info.inputs, *info.outputs) if info.on == node.name
            ):
                own = net.route(f"{self.name}.{port}")
                if port.partition(".")[2] in info.outputs:
                    graph.observe(own, partial(self._note, port), replay_latest=False)
                for source, sink in self.links:
                    if isinstance(sink, Route) and source == port:
                        graph.connect(own, sink)
                    elif isinstance(source, Route) and sink == port:
                        graph.connect(source, own)
        net.start()

    def _note(self, port: str, event: Event[Any]) -> None:
        self.results[port].append(event.value)

    def close(self, *places: int) -> None:
        for place in places or list(self.consumers):
            self.consumers.pop(place).close().result()


def eventually(condition: Callable[[], object], what: object = "") -> None:
    end = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < end, what
        time.sleep(POLL_S)


class Count(Actor):
    in_ = In(int, capacity=4)
    out = Out(tuple[int, int])
    runs = "thread"

    @dataclass
    class State:
        seen: int = 0

    def run(self, tick: Tick[Count.State]) -> None:
        tick.emit(self.out, (tick[self.in_], tick.state.seen))
        tick.state.seen += 1
        tick.done()


def chain(first: Any = None, second: Any = Count, **options: Any) -> Network:
    net = Network(Graph(), "inner")
    net.add("a", first or template("pass"), on="edge")
    net.add("b", second, on="desk")
    net.connect("a.out", "b.in", **options)
    return net


@pytest.mark.parametrize("flow", [None, FlowPolicy(overflow="drop_oldest")], ids=["lossless", "lossy"])
@pytest.mark.covers("R44", "R45")
def test_each_node_runs_its_part_and_lineage_crosses(nodes: Nodes, flow: FlowPolicy | None) -> None:
    name = "lossy" if flow else "lossless"
    with closing(Placed(nodes, name, chain(flow=flow))) as placed:
        found = placed.results("b.out")
        placed.start()
        assert [[info.name for info in node.bridge.graph.operators()] for node in nodes] == [
            [f"edge/{name}.a"],
            [f"edge/{name}.b"],
        ]
        placed.publish("a.in", 7)
        eventually(lambda: found == [(7, 0)])
        last = nodes[1].bridge.graph.latest(placed.nets[1].route(f"{name}.b.out"))
        assert last is not None
        cause = nodes[1].diagnostics.why(last.id).result()
        while cause.causes:
            (cause,) = cause.causes
        assert (cause.node, cause.route) == ("edge", placed.nets[0].route(f"{name}.a.in").text)
        assert nodes[1].diagnostics.audit_flow().result().unexplained == 0
        with pytest.raises(WiringError, match="not here"):
            placed.nets[1].publish(f"{name}.a.in", 1)
    assert [one.bridges for one in placed.placements] == [[], []]


@pytest.mark.parametrize("flow", [None, FlowPolicy(overflow="drop_oldest")], ids=["lossless", "lossy"])
@pytest.mark.covers("R44", "R45")
def test_lineage_crosses_between_consumers(nodes: Nodes, flow: FlowPolicy | None) -> None:
    with closing(Saved(nodes, "causes-lossy" if flow else "causes", chain(flow=flow))) as saved:
        numbers = saved.link("a.in", int, is_input=True)
        saved.start()

        def has_arrived() -> bool:
            nodes[0].publish(numbers, 7).result()
            return bool(saved.results["b.out"])

        def first_cause() -> tuple[str, str | None]:
            net = saved.nets[1]
            last = net.graph.latest(net.route(f"{saved.name}.b.out"))
            assert last is not None
            cause = nodes[1].diagnostics.why(last.id).result()
            while cause.causes:
                (cause,) = cause.causes
            return cause.node, cause.route

        eventually(has_arrived)
        # More events may be on their way, and the producer of a live route retains only its newest ones.
        eventually(lambda: first_cause() == ("edge", numbers.text))


@pytest.mark.covers("R45")
def test_a_reader_that_comes_late_stops_or_is_edited_misses_and_repeats_nothing(nodes: Nodes) -> None:
    with closing(Saved(nodes, "late", chain())) as saved:
        numbers = saved.link("a.in", int, is_input=True)
        outputs = saved.stored("b.out", tuple[int, int])
        saved.start(0)
        nodes[0].bridge.share(numbers)
        for turn in range(4):
            nodes[0].bridge.graph.publish_many(numbers, range(turn * 200, turn * 200 + 200))
            saved.start(1)
            eventually(lambda: len(outputs) > turn * 200)  # noqa: B023 - it is called at once
            saved.close(1)
            saved.inner.add(f"new{turn}", template("pass"), on="desk", types={"in": int})
        saved.start(1)
        eventually(lambda: len(outputs) >= 800)
        assert outputs == [(number, number) for number in range(800)]


@pytest.mark.covers("R45")
def test_two_stored_inputs_that_wait_for_each_other_do_not_stall(nodes: Nodes) -> None:
    class Pair(Actor):
        in_ = In(int, capacity=1)
        other = In(int, capacity=1)
        out = Out(int)
        wait = "zip"

        def run(self, tick: Tick[Any]) -> None:
            tick.done(out=tick[self.in_] + tick[self.other])

    inner = chain(second=Pair)
    inner.add("c", template("pass"), on="edge")
    inner.add("d", template("pass"), on="edge")
    inner.connect("c.out", "b.other")
    inner.connect("b.out", "d.in")
    for number in range(50):
        inner.publish("a.in", number)
    with closing(Saved(nodes, "pair", inner)) as saved:
        others = saved.link("c.in", int, is_input=True)
        collected = saved.results["d.out"]
        saved.start()
        for number in range(4):
            nodes[0].publish(others, 100).result()
            eventually(lambda: len(collected) > number)  # noqa: B023 - it is called at once
            saved.close(1)
            saved.start(1)
        assert collected == [100, 101, 102, 103]


def test_results_that_wait_for_an_event_of_another_input_do_not_stop_the_reading(nodes: Nodes) -> None:
    class Pair(Actor):
        in_ = In(tuple[int, int], capacity=1)
        other = In(int, capacity=1)
        out = Out(int)
        wait = "zip"

        def run(self, tick: Tick[Any]) -> None:
            tick.done(out=tick[self.in_][0] + tick[self.other])

    inner = counting(20)
    inner.add("pair", Pair, on="desk")
    inner.connect("b.out", "pair.in")
    with closing(Saved(nodes, "partner", inner)) as saved:
        others = saved.link("pair.other", int, is_input=True)
        saved.start()
        eventually(lambda: saved.results["b.out"])
        for _ in range(20):
            nodes[0].publish(others, 100).result()
        eventually(lambda: saved.results["pair.out"] == list(range(100, 120)), saved.results)


def counting(count: int, **options: Any) -> Network:
    """Return a chain with so many initial events."""
    inner = chain(**options)
    for number in range(count):
        inner.publish("a.in", number)
    return inner


@pytest.mark.covers("R15")
def test_a_slow_or_absent_reader_holds_up_a_sender_on_another_node(nodes: Nodes) -> None:
    may_run = threading.Event()

    class Slow(Count):
        def run(self, tick: Tick[Count.State]) -> None:
            may_run.wait(WAIT_S)
            super().run(tick)

    def is_held_at(least: int, most: int) -> bool:
        rows = [row for row in saved.nets[0].graph.flow.credit() if row.name == "desk"]
        assert len(saved.results["a.out"]) <= most
        return len(saved.results["a.out"]) >= least and [(row.capacity, row.available) for row in rows] == [
            (8, 0)
        ]

    with closing(Saved(nodes, "slow", counting(100, second=Slow), capacity=8)) as saved:
        saved.start(0)
        eventually(
            lambda: "waits until desk reads it" in str(nodes[0].diagnostics.report().result().problems)
        )
        assert is_held_at(8, 8)
        saved.start(1)
        # The input of the reader has four events, and one more may be in its tick.
        eventually(lambda: is_held_at(12, 14))
        may_run.set()
        eventually(lambda: saved.results["b.out"] == [(number, number) for number in range(100)])


@pytest.mark.covers("R15")
def test_two_nodes_that_wait_for_each_other_do_not_stall(nodes: Nodes) -> None:
    inner = chain(second=template("pass"))
    inner.add("c", template("pass"), on="edge", types={"in": int})
    inner.connect("b.out", "c.in")
    with closing(Saved(nodes, "cycle", inner, capacity=8)) as saved:
        numbers = saved.link("a.in", int, is_input=True)
        nodes[0].bridge.share(numbers)
        # In the order of the store, all of these come before the first event that returns.
        nodes[0].bridge.graph.publish_many(numbers, range(60))
        nodes[0].bridge.share(numbers).reached("broker").result()
        saved.start()
        eventually(lambda: saved.results["c.out"] == list(range(60)), saved.results)


@pytest.mark.covers("R15")
def test_a_sender_does_not_wait_for_an_offset_that_cannot_come(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nothing_to_read(*_: object) -> dict[str, Any]:
        return {"seq": 0, "idle": True}

    responder = parts_of(nodes[1]).responder
    served = responder._served["durable_offset"]
    monkeypatch.setitem(responder._served, "durable_offset", served._replace(handler=nothing_to_read))
    monkeypatch.setattr(reader_window, "PROBE_S", 0.0)
    with closing(Saved(nodes, "expired", counting(4), capacity=2)) as saved:
        saved.start(0)
        eventually(lambda: len(saved.results["a.out"]) == 4)


@pytest.mark.covers("R15")
def test_a_durable_connection_between_nodes_does_not_wait_for_its_reader(nodes: Nodes) -> None:
    with closing(Saved(nodes, "kept", counting(100, durable=True), capacity=1)) as saved:
        saved.start(0)
        eventually(lambda: len(saved.results["a.out"]) == 100)
        saved.start(1)
        eventually(lambda: saved.results["b.out"] == [(number, number) for number in range(100)])


@pytest.mark.covers("R3")
def test_a_placed_network_continues_its_initial_events_where_it_stopped(nodes: Nodes) -> None:
    with closing(Saved(nodes, "initial", counting(20), capacity=8)) as saved:
        for sent in (8, 16, 20):
            saved.start(0)
            eventually(lambda: saved.results["a.out"] == list(range(sent)))  # noqa: B023 - it is called at once
            saved.close(0)
        saved.start()
        eventually(lambda: saved.results["b.out"] == [(number, number) for number in range(20)])


@pytest.mark.covers("R45")
def test_options_that_cannot_work_are_refused(nodes: Nodes) -> None:
    def install(graph: Graph, **options: Any) -> None:
        net = Network(graph, "edge", placement=NodePlacement(nodes[0], **options))
        net.add("refused", chain())
        net.start()

    with pytest.raises(WiringError, match="cannot move to another"):
        nodes[0].pipeline("refused", failover=True)(install)
    with pytest.raises(WiringError, match="is live"):
        install(nodes[0].bridge.graph, retention="1d")


@pytest.mark.covers("R18")
def test_a_live_connection_does_not_begin_with_an_earlier_event(nodes: Nodes) -> None:
    with closing(Placed(nodes, "live", chain())) as placed:
        found = placed.results("b.out")
        placed.nets[0].start()
        placed.publish("a.in", 1)
        placed.nets[0].close()
        placed.start()
        placed.publish("a.in", 2)
        eventually(lambda: found)
        assert found == [(2, 0)]


@pytest.mark.covers("R45")
def test_without_a_grant_nothing_is_installed(nodes: Nodes) -> None:
    placement = NodePlacement(nodes[0])
    net = Network(nodes[0].bridge.graph, "foreign", placement=placement)
    net.add("x", chain())
    with pytest.raises(GrantDenied, match="OWN"):
        net.start()
    assert (nodes[0].bridge.graph.operators(), placement.bridges) == ([], [])


@pytest.mark.covers("R45")
def test_a_node_with_another_schema_keeps_the_events_as_dead_letters(nodes: Nodes) -> None:
    @actor
    def text(in_: str) -> str:
        return in_

    with (
        closing(Saved(nodes, "old", counting(1))) as old,
        closing(Saved(nodes, "old", chain(second=text))) as new,
    ):
        old.start(0)
        new.start(1)
        eventually(
            lambda: (
                [task.gauges["dead_letters"] for task in nodes[1].diagnostics.report().result().tasks] == [1]
            )
        )
        assert new.results["b.out"] == []


@pytest.mark.parametrize("is_live", [False, True])
@pytest.mark.covers("R40", "R41")
def test_a_byte_stream_crosses_and_its_writer_hears_that_the_reader_left(nodes: Nodes, is_live: bool) -> None:
    data = random.Random(1).randbytes(1_000_000)

    class Write(Actor):
        endless = In(bool)
        out = Out(ByteStream)

        def run(self, tick: Tick[Any]) -> None:
            assert tick.credit(self.out) <= 64
            with tick.open(self.out) as out:
                for start in range(200):
                    out.write(data[start : start + 1])
                out.write(data[200:])
                while tick[self.endless]:
                    time.sleep(POLL_S)
                    out.write(b"more")
            tick.done()

    @actor
    def read(in_: ByteStream) -> bool:
        return b"".join(takewhile(b"more".__ne__, in_)) == data

    def check(writer: Network, collected: list[Any]) -> None:
        assert "StreamClosed" in next(
            event.error for event in writer.events(WAIT_S) if event.kind == "failed"
        )
        eventually(lambda: collected == [True, True], collected)

    inner = chain(Write, read)
    if is_live:
        with closing(Placed(nodes, "bytes", inner)) as placed:
            collected = placed.results("b.out")
            placed.start()
            placed.publish("a.endless", False, True)
            check(placed.nets[0], collected)
    else:
        inner.publish("a.endless", False)
        inner.publish("a.endless", True)
        with closing(Saved(nodes, "stored-bytes", inner)) as saved:
            saved.start(1, 0)
            check(saved.nets[0], saved.results["b.out"])


class Keeping(NodePlacement):
    """Closes its bridges only when the network stops."""

    kept: tuple[Crossing, ...] = ()
    stops = False

    def prepare(self, crossings: Sequence[Crossing]) -> None:
        self.kept = () if self.stops else tuple(dict.fromkeys((*self.kept, *crossings)))
        super().prepare(self.kept)


def check_seed(placed: Placed, homes: list[str], seed: int) -> None:
    chance = random.Random(seed)
    inner = Network(Graph(), "inner")
    shapes = shapes_of(chance)
    build(inner, shapes, chance, ["inline", "thread", "loop"], homes)
    placed.use(inner)
    placed.start()
    found = [placed.results(f"a{at}.out") for at in range(len(shapes))]
    bridges = [bridge for one in placed.placements for bridge in one.bridges]
    placed.publish("a0.in0", *range(EVENTS))
    expected = reference(shapes)
    eventually(lambda: certain(shapes, found) == expected, f"seed {seed}")

    def arrived() -> bool:
        assert all(net.drain(WAIT_S) for net in placed.nets), f"seed {seed}"
        left = Counter[str]()
        for bridge in bridges:
            counters = bridge.counters
            left[bridge.route.text] += (
                counters["offered"] if "offered" in counters else -counters["delivered"]
            )
        return not any(left.values())

    # The second look drains what has arrived during the first.
    for _ in range(2):
        eventually(arrived, f"seed {seed}")
    assert [unexplained(net.graph) for net in placed.nets] == [0, 0], f"seed {seed}"
    assert certain(shapes, found) == expected, f"seed {seed}"
    placed.observers.close()


def check_stored_seed(nodes: Nodes, homes: list[str], seed: int) -> None:
    chance = random.Random(seed)
    inner = Network(Graph(), "inner")
    shapes = shapes_of(chance)
    build(inner, shapes, chance, ["inline", "thread", "loop"], homes)
    for number in range(EVENTS):
        inner.publish("a0.in0", number)
    with closing(Saved(nodes, f"seed{seed}", inner, 16 if seed % 2 else None)) as saved:
        collected = [saved.results[f"a{at}.out"] for at in range(len(shapes))]
        saved.start(*{int(info.on == "desk") for info in inner.actors()})
        eventually(lambda: certain(shapes, collected) == reference(shapes), f"seed {seed}")


def check_series(nodes: Nodes, series: int) -> None:
    chance = random.Random(series)
    homes = chance.sample(["edge", "desk"], 2) + chance.choices(["edge", "desk"], k=5)
    seeds = range(series * SERIES, (series + 1) * SERIES)
    if series % 4 != 0:
        for seed in seeds:
            check_stored_seed(nodes, homes, seed)
        return
    with closing(Placed(nodes, f"series{series}", chain(), Keeping)) as placed:
        try:
            for seed in seeds:
                check_seed(placed, homes, seed)
            assert nodes[0].diagnostics.audit_flow().result().unexplained == 0, f"series {series}"
        finally:
            for one in placed.placements:
                cast("Keeping", one).stops = True


@pytest.mark.seeds([0])
@pytest.mark.covers("R45")
def test_random_networks_on_two_nodes_match_the_reference(
    seed: int, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with two_nodes(tmp_path_factory) as nodes:
        for series in range(seed * SERIES_IN_A_MESH, (seed + 1) * SERIES_IN_A_MESH):
            check_series(nodes, series)
