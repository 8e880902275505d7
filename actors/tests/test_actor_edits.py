"""Editing networks, before and while they run, and networks inside networks."""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from actors.tests.sample_actors import (
    Burst,
    Fragile,
    Total,
    double,
    feed,
    kinds,
    reported,
    results,
    unexplained,
)
from core.tests.waiting import PATIENCE, until
from meshfold.actors import (
    Actor,
    DeadLetter,
    In,
    Network,
    Out,
    Sender,
    Tick,
    actor,
    by_key,
    template,
)
from meshfold.core import (
    Graph,
    ManualClock,
    Schema,
    SchemaMismatch,
    WiringError,
    route,
)
from meshfold.core.stores import Keyspace
from meshfold_actors.actor import Run
from meshfold_native import edges


@pytest.fixture
def graph() -> Graph:
    return Graph(name="kiln", clock=ManualClock())


@pytest.fixture
def net(graph: Graph) -> Iterator[Network]:
    with Network(graph, "desk") as made:
        yield made
        assert unexplained(graph) == 0


class Scale(Actor):
    value = In(int)
    out = Out(int)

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
@pytest.mark.covers("R30")
def test_every_edit_keeps_the_description_consistent(graph: Graph, net: Network, running: bool) -> None:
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


@pytest.mark.covers("R30")
def test_changes_of_an_edit_apply_together_or_not_at_all(graph: Graph, net: Network) -> None:
    net.add("it", double)
    net.add("total", Total, run="thread")
    net.connect("it.out", "total.value")
    totals = results(graph, net, "total.out")
    between = Scale()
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
    assert totals == [2, 4, 6, 8, 208]


@pytest.mark.covers("R30")
def test_waiting_events_follow_a_rename_and_are_reported_when_they_are_removed(
    graph: Graph, net: Network
) -> None:
    net.add("it", pair)
    feed(net, 1, 2, port="it.left")
    net.rename("it", "sum")
    with pytest.raises(WiringError, match="cannot continue with its queued events"):
        net.replace("sum", Total)
    found = results(graph, net, "sum.out")
    feed(net, 10, port="sum.right")
    assert found == [11]
    assert [row.counters.pending for row in edges(graph) if row.route == net.route("sum.left")] == [1]
    net.remove("sum")
    assert reported(net, "dropped").error.startswith("1 events")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("times", "stored"), [(40, False), (10, True), pytest.param(1000, False, marks=pytest.mark.soak)]
)
@pytest.mark.covers("R30")
def test_replacing_under_load_loses_and_repeats_nothing(
    graph: Graph, times: int, stored: bool, tmp_path: Path
) -> None:
    chance = random.Random(times)
    end = threading.Event()
    sent = list[int]()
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


@pytest.mark.covers("R34")
def test_each_use_of_a_subgraph_has_its_own_state_parameters_and_initial_events(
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
    x = results(graph, net, "x.Sum")
    y = results(graph, net, "y.Sum")
    feed(net, 1, port="x.Numbers")
    net.replace("x", inner, config={"factor": 50})
    feed(net, 1, port="x.Numbers")
    assert (x, y) == ([2, 4, 54], [3])
    assert net.route("x.Sum") == route("desk", "x.total", "out", schema=Schema.int())


@pytest.mark.covers("R9", "R34")
def test_a_policy_reaches_the_actors_of_nested_subgraphs(graph: Graph, net: Network) -> None:
    middle = Network(graph, "middle")
    middle.add("deep", part(graph, "inner"))
    middle.expose("value", "deep.Numbers")
    middle.parameter("gain", "deep.factor")
    net.add("it", middle, config={"gain": 10}, on_failure=DeadLetter())
    feed(net, 1)
    assert reported(net, "dead_letter").actor == "it.deep.total"
    assert net.redrive("it") == 1


@pytest.mark.covers("R33")
def test_compose_prefixes_names_and_refuses_loose_ends(graph: Graph) -> None:
    left = part(graph, "left")
    right = part(graph, "right")
    with pytest.raises(WiringError, match="'left'"):
        Network.compose(left, left)
    with pytest.raises(WiringError, match="no port"):
        Network.compose(left, right, connections=[("left.Sum", "middle.Numbers")])
    with Network.compose(left, right, connections=[("left.total.out", "right.Numbers")]) as net:
        found = results(graph, net, "right.Sum")
        feed(net, 1, 1, port="left.Numbers")
    assert found == [1, 3]


@pytest.mark.covers("R30")
def test_an_added_actor_that_cannot_start_takes_no_event_away(graph: Graph, net: Network) -> None:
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
@pytest.mark.covers("R30")
def test_no_event_takes_a_connection_of_an_edit_that_fails(graph: Graph, net: Network, run: Run) -> None:
    class Late(Broken):
        def start(self, tick: Tick[None]) -> None:
            graph.publish(first, 1)
            super().start(tick)

    net.add("it", double)
    net.add("total", Total)
    net.connect("it.out", "total.value")
    first = net.route("it.value")
    totals = results(graph, net, "total.out")
    net.start()
    with pytest.raises(OSError, match="in use"), net.edit():
        net.disconnect("it.out", "total.value")
        net.add("added", Total, run=run)
        net.connect("it.out", "added.value")
        net.replace("total", Late, run=run)
    assert net.drain()
    assert totals == [2]


@pytest.mark.covers("R30")
def test_a_network_stops_if_an_edit_cannot_be_undone(graph: Graph, net: Network) -> None:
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


class Wide(Total):
    spare = In(int)


@pytest.mark.parametrize("run", ["inline", "thread"])
@pytest.mark.parametrize("renames", [False, True])
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.covers("R30")
def test_an_actor_with_other_addresses_starts_before_connections_change(
    graph: Graph, net: Network, run: Run, renames: bool, fails: bool
) -> None:
    class Late(Total):
        def start(self, tick: Tick[Any]) -> None:
            graph.publish(first, 1)
            if fails:
                raise OSError("in use")

    net.add("it", double)
    net.add("total", Total if renames else Wide, run=run if renames or fails else "inline")
    net.connect("it.out", "total.value")
    first = net.route("it.value")
    net.start()
    with pytest.raises(OSError, match="in use") if fails else nullcontext(), net.edit():
        net.disconnect("it.out", "total.value")
        net.add("added", Total, run="thread")
        net.connect("it.out", "added.value")
        net.replace("total", Late, run=run)
        if renames:
            net.rename("total", "sum")
    name = "sum" if renames and not fails else "total"
    found = results(graph, net, f"{name}.out")
    feed(net, 10, port=f"{name}.value")
    assert net.drain()
    assert (found[-1], kinds(net)) == (12, [])


@pytest.mark.covers("R30")
def test_a_start_does_not_overwrite_a_newer_state(graph: Graph, net: Network) -> None:
    class Late(Total):
        def start(self, tick: Tick[Any]) -> None:
            tick.state.total += 100
            graph.publish(first, 1)

    net.add("it", Wide)
    first = net.route("it.value")
    outputs = results(graph, net, "it.out")
    net.start()
    with pytest.raises(WiringError, match="state has changed"):
        net.replace("it", Late)
    feed(net, 1)
    assert outputs == [1, 2]


@pytest.mark.parametrize("run", ["inline", "thread", "loop"])
@pytest.mark.covers("R30")
def test_what_an_added_source_sends_waits_for_the_end_of_the_edit(
    graph: Graph, net: Network, run: Run
) -> None:
    senders = list[Sender[int]]()
    stops = list[None]()

    class Source(Actor):
        out = Out(int)

        def start(self, tick: Tick[None]) -> None:
            senders.append(sender := tick.sender(self.out))
            for number in range(min(sender.credit(), 2000)):
                sender.try_send(number)

        def stop(self) -> None:
            stops.append(None)

    def insert(other: type[Actor]) -> None:
        with net.edit():
            net.add("source", Source, run=run)
            net.connect("source.out", "it.value")
            net.add("other", other)

    net.add("it", double)
    found = results(graph, net, "it.out")
    net.start()
    with pytest.raises(OSError, match="in use"):
        insert(Broken)
    with pytest.raises(WiringError, match="has stopped"):
        senders[0].send(0)
    insert(Total)
    senders[1].send(1024)
    assert net.drain()
    assert (found, stops) == ([2 * number for number in range(1025)], [None])


@pytest.mark.parametrize("running", [False, True])
@pytest.mark.covers("R2")
def test_a_failed_start_leaves_no_routes_and_no_schemas(graph: Graph, net: Network, running: bool) -> None:
    @actor
    def shout(value: str) -> str:
        return value.upper()

    def start(first: Any) -> None:
        with net.edit():
            if net.actors():
                net.remove("it")
            else:
                net.add("next", template("pass"))
            net.add("it", first)
            net.connect("it.out", "next.in")
        net.start()

    if running:
        net.start()
    before = graph.routes()
    with pytest.raises(OSError, match="in use"):
        start(Broken)
    assert graph.routes() == before
    start(shout)
    found = results(graph, net, "next.out")
    feed(net, "a")
    assert found == ["A"]
    assert net.route("it.out") in graph.routes()
    with pytest.raises(SchemaMismatch):
        graph.publish(route("desk", "it", "value", schema=Schema.int()), 1)


@pytest.mark.parametrize("wrong", [3, b"it", ["it"]])
@pytest.mark.covers("R2")
def test_a_name_or_option_of_another_type_is_a_wiring_error(graph: Graph, net: Network, wrong: Any) -> None:
    net.add("it", Scale)
    net.add("next", Scale)
    spec = net.describe()
    calls: list[Callable[[Any], object]] = [
        *(net.remove, net.route, net.redrive, net.resume, template, by_key, Network.load),
        partial(Network, graph),
        partial(net.add, actor=double),
        partial(net.replace, actor=double),
        partial(net.rename, "it"),
        partial(net.connect, "it.out"),
        partial(net.expose, port="it.out"),
        partial(net.parameter, "factor"),
        partial(net.group, actors=["it"]),
        partial(net.note, "it"),
        partial(net.publish, value=1),
        lambda given: Network(graph, "other", store=given),
        lambda given: Network(graph, "other", effects=given),
        lambda given: net.connect("it.out", "next.value", flow=given),
        lambda given: net.add("other", double, on=given),
        lambda given: net.add("other", double, config=given),
    ]
    for call in calls:
        with pytest.raises(WiringError):
            call(wrong)
    assert net.describe() == spec
