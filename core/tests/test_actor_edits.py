"""Editing networks, before and while they run, and networks inside networks."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from meshfold._native import edges
from meshfold.core import (
    Graph,
    ManualClock,
    Schema,
    WiringError,
    route,
)
from meshfold.core.actors import (
    Actor,
    DeadLetter,
    In,
    Network,
    Out,
    Tick,
    actor,
)
from meshfold.core.actors.actor import Run
from meshfold.core.stores import Keyspace
from sample_actors import (
    PATIENCE,
    Burst,
    Fragile,
    Total,
    double,
    feed,
    reported,
    results,
    unexplained,
    until,
)


@pytest.fixture
def graph() -> Graph:
    return Graph(name="kiln", clock=ManualClock())


@pytest.fixture
def net(graph: Graph) -> Iterator[Network]:
    with Network(graph, "desk") as made:
        yield made
        assert unexplained(graph) == 0


class Scale(Actor):
    value, out = In(int), Out(int)

    @dataclass
    class Config:
        by: int = 1

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=tick[self.value] * self.config.by)


class Counted(Total):
    @dataclass
    class State(Total.State):
        count: int = 0


class Broken(Burst):
    def start(self, tick: Tick[None]) -> None:
        raise OSError("in use")


@actor
def pair(left: int, right: int) -> int:
    return left + right


@pytest.mark.parametrize("running", [False, True])
def test_r30_every_edit_keeps_the_description_consistent(graph: Graph, net: Network, running: bool) -> None:
    if running:
        net.start()
    net.add("a", Scale)
    net.add("b", Total)
    net.expose("In", "a.value")
    net.expose("Out", "a.out")
    net.connect("Out", "b.value")
    net.parameter("factor", "a.by")
    net.group("all", ["a", "b"])
    net.note("a", "scales")
    net.rename("a", "c")
    spec = net.describe()
    assert (spec.exposed["In"], spec.parameters, spec.groups, spec.notes) == (
        "c.value",
        {"factor": ("c.by",)},
        {"all": ("c", "b")},
        {"c": "scales"},
    )
    wrong: list[Callable[[], None]] = [
        lambda: net.remove("a"),
        lambda: net.rename("c", "b"),
        lambda: net.rename("c", "x" * 99),
        lambda: net.disconnect("b.out", "In"),
        lambda: net.group("all", ["a"]),
        lambda: net.note("a", "gone"),
        lambda: net.replace("b", pair),
        lambda: net.replace("c", Total),
    ]
    for edit in wrong:
        with pytest.raises(WiringError):
            edit()
        assert net.describe() == spec
    net.remove("c")
    spec = net.describe()
    assert (spec.connections, spec.exposed, spec.parameters, spec.groups, spec.notes) == (
        (),
        {},
        {},
        {"all": ("b",)},
        {},
    )
    assert [info.name for info in graph.operators()] == ["desk/b"] * running


def test_r30_changes_of_an_edit_apply_together_or_not_at_all(graph: Graph, net: Network) -> None:
    net.add("it", double)
    net.add("total", Total, run="thread")
    net.connect("it.out", "total.value")
    found, between = results(graph, net, "total.out"), Scale()
    feed(net, 1)

    def insert(last: type[Actor]) -> None:
        with net.edit():
            net.disconnect("it.out", "total.value")
            graph.publish(net.route("it.value"), 1)
            net.add("scale", between, config={"by": 100})
            net.connect("it.out", "scale.value")
            net.connect("scale.out", "total.value")
            net.replace("total", last)

    with pytest.raises(OSError, match="in use"):
        insert(Broken)
    feed(net, 1)
    insert(Counted)
    feed(net, 1)
    assert net.drain()
    assert found == [2, 4, 6, 8, 208]


def test_r30_waiting_events_follow_a_rename_and_are_reported_when_they_are_removed(
    graph: Graph, net: Network
) -> None:
    net.add("it", pair)
    feed(net, 1, 2, port="it.left")
    net.rename("it", "sum")
    with pytest.raises(WiringError, match="cannot continue with what waits"):
        net.replace("sum", Total)
    found = results(graph, net, "sum.out")
    feed(net, 10, port="sum.right")
    assert found == [11]
    assert [row.counters.pending for row in edges(graph) if row.route == net.route("sum.left")] == [1]
    net.remove("sum")
    assert reported(net, "dropped").error.startswith("1 events")


@pytest.mark.parametrize(
    ("times", "stored"), [(40, False), (10, True), pytest.param(1000, False, marks=pytest.mark.slow)]
)
def test_r30_replacing_under_load_loses_and_repeats_nothing(
    graph: Graph, times: int, stored: bool, tmp_path: Path
) -> None:
    chance, end, sent = random.Random(times), threading.Event(), list[int]()
    runs: list[Run] = ["inline", "thread", "loop"]
    with (
        Keyspace(tmp_path / "desk.db") as store,
        Network(graph, "desk", store=store if stored else None) as net,
    ):
        net.add("it", double)
        net.add("total", Total)
        net.connect("it.out", "total.value")
        found = results(graph, net, "total.out")

        def produce() -> None:
            while not end.wait(0.0001):
                for _ in range(10):
                    sent.append(len(sent))
                    graph.publish(net.route("it.value"), sent[-1])

        net.start()
        producer = threading.Thread(target=produce, daemon=True)
        producer.start()
        try:
            for _ in range(times):
                if chance.random() < 0.5:
                    net.replace("it", double, run=chance.choice(runs))
                else:
                    net.replace("total", chance.choice([Total, Counted]), run=chance.choice(runs))
                before = len(found)
                until(lambda: len(found) > before)  # noqa: B023 - called at once
        finally:
            end.set()
        producer.join()
        assert net.drain(PATIENCE)
        assert found == [n * (n + 1) for n in sent]
        assert unexplained(graph) == 0


def part(graph: Graph, name: str) -> Network:
    made = Network(graph, name)
    made.add("scale", Scale)
    made.add("total", Fragile())
    made.connect("scale.out", "total.value")
    made.expose("Numbers", "scale.value")
    made.expose("Sum", "total.out")
    made.parameter("factor", "scale.by")
    return made


def test_r34_each_use_of_a_subgraph_has_its_own_state_parameters_and_initial_events(
    graph: Graph, net: Network
) -> None:
    inner = part(graph, "inner")
    inner.publish("Numbers", 1)
    net.add("x", inner, config={"factor": 2})
    net.add("y", inner, config={"factor": 3})
    with pytest.raises(WiringError, match=r"did you mean z.factor"):
        net.add("z", inner, config={"facter": 3})
    with pytest.raises(WiringError, match=r"did you mean x.Sum"):
        net.route("x.sum")
    x, y = results(graph, net, "x.Sum"), results(graph, net, "y.Sum")
    feed(net, 1, port="x.Numbers")
    net.replace("x", inner, config={"factor": 50})
    feed(net, 1, port="x.Numbers")
    assert (x, y) == ([2, 4, 54], [3])
    assert net.route("x.Sum") == route("desk", "x.total", "out", schema=Schema.int())


def test_r09_r34_a_policy_reaches_the_actors_of_nested_subgraphs(graph: Graph, net: Network) -> None:
    middle = Network(graph, "middle")
    middle.add("deep", part(graph, "inner"))
    middle.expose("value", "deep.Numbers")
    middle.parameter("gain", "deep.factor")
    net.add("it", middle, config={"gain": 10}, on_failure=DeadLetter())
    feed(net, 1)
    assert reported(net, "dead_letter").actor == "it.deep.total"
    assert net.redrive("it") == 1


def test_r33_compose_prefixes_names_and_refuses_loose_ends(graph: Graph) -> None:
    left, right = part(graph, "left"), part(graph, "right")
    with pytest.raises(WiringError, match="'left'"):
        Network.compose(left, left)
    with pytest.raises(WiringError, match="no port"):
        Network.compose(left, right, connections=[("left.Sum", "middle.Numbers")])
    with Network.compose(left, right, connections=[("left.total.out", "right.Numbers")]) as net:
        found = results(graph, net, "right.Sum")
        feed(net, 1, 1, port="left.Numbers")
    assert found == [1, 3]


def test_r30_an_added_actor_that_cannot_start_takes_no_event_away(graph: Graph, net: Network) -> None:
    class Late(Broken):
        def start(self, tick: Tick[None]) -> None:
            graph.publish(net.route("it.value"), 1)
            super().start(tick)

    net.add("it", double)
    net.add("total", Total)
    net.connect("it.out", "total.value")
    found = results(graph, net, "total.out")
    net.start()
    with pytest.raises(OSError, match="in use"), net.edit():
        net.disconnect("it.out", "total.value")
        net.add("late", Late)
        net.connect("it.out", "late.value")
    assert found == [2]


@pytest.mark.parametrize("run", ["inline", "thread"])
def test_r30_no_event_takes_a_connection_of_an_edit_that_fails(graph: Graph, net: Network, run: Run) -> None:
    class Late(Broken):
        def start(self, tick: Tick[None]) -> None:
            graph.publish(first, 1)
            super().start(tick)

    net.add("it", double)
    net.add("total", Total)
    net.connect("it.out", "total.value")
    first, found = net.route("it.value"), results(graph, net, "total.out")
    net.start()
    with pytest.raises(OSError, match="in use"), net.edit():
        net.disconnect("it.out", "total.value")
        net.add("added", Total, run=run)
        net.connect("it.out", "added.value")
        net.replace("total", Late, run=run)
    assert net.drain()
    assert found == [2]


def test_r30_a_network_stops_if_an_edit_cannot_be_undone(graph: Graph, net: Network) -> None:
    works = [True, False, True]

    class Moody(Total):
        def start(self, tick: Tick[Any]) -> None:
            if not works.pop():
                tick.fail("not now")

    net.add("it", Moody)
    found = results(graph, net, "it.out")
    feed(net, 1)
    with pytest.raises(WiringError, match="not now"):
        net.replace("it", Broken)
    assert graph.operators() == []
    feed(net, 1)
    assert found == [1, 2]


@pytest.mark.parametrize("run", ["inline", "thread"])
def test_publishing_on_an_input_that_is_starting_is_an_error_and_no_deadlock(net: Network, run: Run) -> None:
    class Early(Total):
        def start(self, tick: Tick[Any]) -> None:
            net.publish("it.value", 1)

    net.add("it", Early, run=run)
    with pytest.raises(WiringError, match="another thread"):
        net.start()
