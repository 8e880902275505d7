"""Actors and networks: what a tick gets, what it sends, and what a failure leaves unchanged."""

import random
import threading
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from actors.tests.sample_actors import double, results
from meshfold.actors import Actor, In, Network, NetworkEvent, Out, Tick, actor, by_key
from meshfold.core import EncodeError, Event, Graph, Schema, SchemaMismatch, WiringError, WouldBlock, field
from meshfold_native import edges


@actor
def total(left: int, right: int) -> int:
    return left + right


@actor
def shout(text: str) -> str:
    return text.upper()


class Pair(Actor):
    """Sends the values of its inputs, in the order of the inputs."""

    left = In(int, capacity=4)
    right = In(int, capacity=4)
    out = Out(list[int])

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=[tick[self.left], tick[self.right]])


class Latest(Pair):
    wait = "latest"


class Zip(Pair):
    wait = "zip"


class Sum(Actor):
    """Sends the sum of all values. Refuses values below 0, in several ways."""

    value = In(int)
    out = Out(int)
    steps = Out(str)

    @dataclass
    class State:
        total: int = 0

    def run(self, tick: Tick[Sum.State]) -> None:
        tick.state.total += tick[self.value]
        tick.emit(self.steps, f"{tick.state.total}")
        match tick[self.value]:
            case -1:
                raise ValueError("minus one")
            case -2:
                tick.fail("minus two")
            case -3:
                return
            case -4:
                tick.done(out="no number")
            case -5:
                tick.done(**dict.fromkeys(["other"], 1))
            case _:
                tick.done(out=tick.state.total)


@pytest.fixture
def graph() -> Graph:
    return Graph(name="kiln")


def started(graph: Graph, made: Any, **options: Any) -> Network:
    net = Network(graph, "desk")
    net.add("it", made, **options)
    net.start()
    return net


def counters(graph: Graph, net: Network, port: str) -> tuple[int, int, int, dict[str, int]]:
    """What the reader of an input has counted: offered, delivered, pending, dropped."""
    rows = [row for row in edges(graph) if row.route == net.route(port)]
    assert len(rows) == 1
    found = rows[0].counters
    return found.offered, found.delivered, found.pending, found.dropped


# Declaring


@pytest.mark.covers("R2")
def test_an_unknown_actor_in_a_connection_is_an_error_at_that_call(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("first", double)
    with pytest.raises(WiringError, match=r"no port 'frist.out'; did you mean first.out"):
        net.connect("frist.out", "first.value")
    with pytest.raises(WiringError, match=r"no port 'first.valeu'; did you mean first.value"):
        net.connect("first.out", "first.valeu")
    net.start()
    net.publish("first.value", 4)
    assert graph.latest(net.route("first.out")).value == 8  # type: ignore[union-attr]


@pytest.mark.covers("R2")
def test_what_is_wrong_is_refused_when_it_is_declared_and_nothing_changes(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("first", double)
    net.add("second", double)
    net.add("shout", shout)
    with pytest.raises(WiringError, match="'first'"):
        net.add("first", double)
    with pytest.raises(SchemaMismatch, match=r"first.out has the type int, and shout.text has the type str"):
        net.connect("first.out", "shout.text")
    with pytest.raises(WiringError, match="is not an input"):
        net.connect("first.out", "second.out")
    with pytest.raises(WiringError, match="is not an output"):
        net.connect("first.value", "second.value")
    net.connect("first.out", "second.value")
    with pytest.raises(WiringError, match="already connected"):
        net.connect("first.out", "second.value")
    assert net.check() == ["nothing is connected to first.value", "shout is connected to nothing"]
    net.expose("numbers", "first.value")
    assert net.check() == ["shout is connected to nothing"]
    for name in ("numbers", "a.b", ""):
        with pytest.raises(WiringError):
            net.expose(name, "shout.text")


@pytest.mark.covers("R2")
def test_a_network_starts_as_a_whole_or_not_at_all(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("first", double)
    net.add("second", double)
    net.connect("first.out", "second.value")
    graph.connect(net.route("second.out"), net.route("first.value"))
    with pytest.raises(WiringError, match="would close a cycle"):
        net.start()
    assert graph.operators() == []
    assert list(net.events(timeout=0)) == []


@pytest.mark.covers("R2")
def test_a_cycle_is_refused_with_the_names_of_its_actors(graph: Graph) -> None:
    net = Network(graph, "desk")
    for name in "abcd":
        net.add(name, double)
    for source, sink in ("ab", "bc", "ac", "cd"):
        net.connect(f"{source}.out", f"{sink}.value")
    with pytest.raises(WiringError, match=r"d.out -> b.value would close the cycle d -> b -> c -> d"):
        net.connect("d.out", "b.value")
    with pytest.raises(WiringError, match=r"the cycle a -> a"):
        net.connect("a.out", "a.value")
    net.start()
    net.publish("a.value", 1)
    assert graph.latest(net.route("d.out")).value == 16  # type: ignore[union-attr]


@pytest.mark.covers("R2")
def test_starting_and_closing_twice_changes_nothing(graph: Graph) -> None:
    net = started(graph, double)
    net.start()
    found = results(graph, net, "it.out")
    net.publish("it.value", 1)
    net.close()
    net.close()
    assert found == [2]
    assert [event.kind for event in net.events()] == ["started", "stopped"]


def test_two_networks_of_one_name_do_not_run_the_same_actor(graph: Graph) -> None:
    started(graph, double)
    with pytest.raises(WiringError, match="another network runs desk/it"):
        started(graph, double)


@pytest.mark.covers("R1")
def test_ports_are_inherited_and_an_instance_belongs_to_one_place(graph: Graph) -> None:
    class Half(Sum):
        rest = Out(int)

    net = Network(graph, "desk")
    mine = Half()
    net.add("one", mine)
    assert net.route("one.value").schema.name == net.route("one.rest").schema.name == "int"
    with pytest.raises(WiringError, match="already added as desk/one"):
        net.add("two", mine)
    with pytest.raises(WiringError, match="no port"):
        net.route("two.value")
    net.add("two", Half)
    net.add("three", Half)
    net.start()
    net.publish("two.value", 5)
    net.publish("three.value", 7)
    assert [graph.latest(net.route(f"{name}.out")).value for name in ("two", "three")] == [5, 7]  # type: ignore[union-attr]


def test_a_class_or_function_that_cannot_be_an_actor_is_refused() -> None:
    with pytest.raises(WiringError, match="cannot have the name run"):
        type("Bad", (Actor,), {"run": In(int)})
    with pytest.raises(WiringError, match="cannot wait for 'all'"):
        type("Bad", (Actor,), {"wait": "all"})
    port = In(int)
    with pytest.raises(WiringError, match="is the same port as a"):
        type("Bad", (Actor,), {"a": port, "b": port})
    with pytest.raises(WiringError, match="cannot be an input"):
        actor(lambda value: value)
    with pytest.raises(WiringError, match="cannot be an input"):

        @actor
        def scaled(value: int, by: int = 2) -> int:
            return value * by


@pytest.mark.covers("R11")
def test_settings_are_checked_when_the_actor_is_added(graph: Graph) -> None:
    class Scale(Actor):
        value = In(float)
        out = Out(float)

        @dataclass
        class Config:
            factor: float
            offset: float = 0.0

        config: Config

        def run(self, tick: Tick[None]) -> None:
            tick.done(out=tick[self.value] * self.config.factor + self.config.offset)

    net = Network(graph, "desk")
    for wrong, message in (
        ({}, "factor"),
        ({"factor": "two"}, r"Expected `float`, got `str`"),
        ({"factor": 2.0, "ofset": 1.0}, r"no setting 'it.ofset'; did you mean it.offset"),
    ):
        with pytest.raises(WiringError, match=message):
            net.add("it", Scale, config=wrong)
    net.add("it", Scale, config={"factor": 2, "offset": 0.5})
    net.start()
    net.publish("it.value", 3.0)
    assert graph.latest(net.route("it.out")).value == 6.5  # type: ignore[union-attr]
    with pytest.raises(WiringError, match="no setting"):
        Network(graph, "other").add("it", double, config={"factor": 2})


# Initial events


@pytest.mark.slow
@pytest.mark.covers("R3")
def test_initial_events_arrive_in_order_however_many_there_are(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("it", double)
    found = results(graph, net, "it.out")
    for value in range(100_000):
        net.publish("it.value", value)
    assert found == []
    net.start()
    assert found == [2 * value for value in range(100_000)]


@pytest.mark.covers("R3")
def test_initial_events_are_checked_at_once_and_not_repeated_by_a_restart(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("it", double)
    found = results(graph, net, "it.out")
    with pytest.raises(EncodeError):
        net.publish("it.value", "no number")
    with pytest.raises(WiringError, match="is not an input"):
        net.publish("it.out", 1)
    net.publish("it.value", 1)
    net.start()
    net.publish("it.value", 2)
    assert found == [2, 4]
    net.close()
    net.publish("it.value", 3)
    assert found == [2, 4]
    net.start()
    assert found == [2, 4, 6]


@pytest.mark.covers("R3")
def test_initial_events_of_one_input_do_not_keep_those_of_another_waiting(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("it", Zip)
    found = results(graph, net, "it.out")
    for port in ("left", "right"):
        for value in range(1000):
            net.publish(f"it.{port}", value)
    net.start()
    assert found == [[value, value] for value in range(1000)]


@pytest.mark.covers("R3")
def test_initial_events_without_room_follow_when_there_is_room(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("it", Zip)
    found = results(graph, net, "it.out")
    for value in range(10):
        net.publish("it.left", value)
    net.start()
    assert counters(graph, net, "it.left")[2] == 4
    net.publish("it.left", 10)
    for value in range(11):
        graph.publish(net.route("it.right"), value)
    assert found == [[value, value] for value in range(11)]


# Inputs


@pytest.mark.covers("R4")
def test_inputs_have_the_type_of_their_port(graph: Graph) -> None:
    np = pytest.importorskip("numpy")
    seen: list[Any] = []

    class Read(Actor):
        raw = In(bytes)
        many = In(Schema.numpy("float64", (None,)))
        names = In(dict[str, int])

        def run(self, tick: Tick[None]) -> None:
            seen.append(tick[tick.port])
            tick.done()

    net = started(graph, Read)
    net.publish("it.raw", b"\x00\xff")
    net.publish("it.many", np.arange(3.0))
    net.publish("it.names", {"a": 1})
    assert seen[0] == b"\x00\xff"
    assert seen[1].tolist() == [0.0, 1.0, 2.0]
    assert seen[2] == {"a": 1}


@pytest.mark.covers("R4")
def test_a_tick_has_the_event_that_waited_longest_with_its_envelope(graph: Graph) -> None:
    seen: list[tuple[str, int, str | None, list[str]]] = []
    missing: list[str] = []

    class Either(Actor):
        left = In(int)
        right = In(int)

        def run(self, tick: Tick[None]) -> None:
            port, other = (self.left, self.right) if tick.port == "left" else (self.right, self.left)
            event: Event[int] = tick.event(port)
            assert event.id == tick.id
            seen.append((tick.port, event.value, event.key, event.parents))
            try:
                tick.event(other)
            except WiringError as error:
                missing.append(str(error))
            tick.done()

    net = started(graph, Either)
    first = graph.publish(net.route("it.right"), 1, key="north")
    graph.publish(net.route("it.left"), 2, parents=[first.id])
    graph.publish_many(net.route("it.right"), [3, 4])
    assert seen == [
        ("right", 1, "north", []),
        ("left", 2, None, [first.id]),
        ("right", 3, None, []),
        ("right", 4, None, []),
    ]
    assert len(missing) == 4
    assert "it.left has no event in this tick" in missing[0]


@pytest.mark.covers("R5")
def test_zip_takes_the_oldest_event_of_each_input_and_loses_none(graph: Graph) -> None:
    net = started(graph, Zip)
    found = results(graph, net, "it.out")
    net.publish("it.left", 1)
    net.publish("it.left", 5)
    assert counters(graph, net, "it.left") == (2, 0, 2, {})
    net.publish("it.right", 2)
    assert found == [[1, 2]]
    assert counters(graph, net, "it.left") == (2, 1, 1, {})
    net.publish("it.right", 3)
    assert found == [[1, 2], [5, 3]]
    result = graph.latest(net.route("it.out"))
    assert result is not None
    causes = [graph.latest(net.route(f"it.{port}")).id for port in ("left", "right")]  # type: ignore[union-attr]
    assert sorted(result.parents) == sorted(causes)


@pytest.mark.covers("R5")
def test_zip_makes_producers_wait_when_an_input_is_full(graph: Graph) -> None:
    net = started(graph, Zip)
    found = results(graph, net, "it.out")
    left = net.route("it.left")
    right = net.route("it.right")
    for value in range(4):
        graph.try_publish(left, value)
    with pytest.raises(WouldBlock):
        graph.try_publish(left, 4)
    thread = threading.Thread(target=lambda: [graph.publish(left, value) for value in range(4, 100)])
    thread.start()
    for value in range(100):
        graph.publish(right, value)
    thread.join(30)
    assert not thread.is_alive()
    assert found == [[value, value] for value in range(100)]


@pytest.mark.covers("R5")
def test_latest_has_a_tick_for_each_event_once_every_input_has_a_value(graph: Graph) -> None:
    net = started(graph, Latest)
    found = results(graph, net, "it.out")
    for port, value in (("left", 1), ("left", 5), ("right", 2), ("right", 3), ("left", 6)):
        net.publish(f"it.{port}", value)
    assert found == [[5, 2], [5, 3], [6, 3]]
    assert counters(graph, net, "it.left") == (3, 2, 0, {"sampled": 1})
    assert counters(graph, net, "it.right") == (2, 2, 0, {})


@pytest.mark.covers("R5")
def test_by_key_takes_events_with_the_same_key_and_counts_those_it_gives_up(graph: Graph) -> None:
    class Match(Actor):
        wait = by_key(field("article"))
        order = In(dict[str, Any], capacity=2)
        offer = In(dict[str, Any], capacity=2)
        trade = Out(list[int])

        def run(self, tick: Tick[None]) -> None:
            tick.done(trade=[tick[self.order]["n"], tick[self.offer]["n"]])

    net = started(graph, Match)
    found = results(graph, net, "it.trade")
    for number, article in enumerate("abc"):
        net.publish("it.order", {"article": article, "n": number})
    assert counters(graph, net, "it.order") == (3, 0, 2, {"expired": 1})
    for number, article in enumerate("cab", 10):
        net.publish("it.offer", {"article": article, "n": number})
    assert found == [[2, 10], [1, 12]]
    assert graph.latest(net.route("it.trade")).key == "b"  # type: ignore[union-attr]


@pytest.mark.seeds(range(20))
@pytest.mark.covers("R5")
def test_waiting_matches_a_simple_reference(seed: int) -> None:
    chance = random.Random(seed)
    events = [(chance.choice(("left", "right")), value) for value in range(200)]
    waiting: dict[str, list[int]] = defaultdict(list)
    zipped = []
    latest = []
    for port, value in events:
        waiting[port].append(value)
        if waiting["left"] and waiting["right"]:
            latest.append([waiting["left"][-1], waiting["right"][-1]])
    zipped = [list(pair) for pair in zip(waiting["left"], waiting["right"], strict=False)]
    for kind, expected in ((Zip, zipped), (Latest, latest)):
        wide = type("Wide", (kind,), {"left": In(int, capacity=200), "right": In(int, capacity=200)})
        graph = Graph()
        net = started(graph, wide)
        found = results(graph, net, "it.out")
        for port, value in events:
            net.publish(f"it.{port}", value)
        assert found == expected, f"seed {seed}"


# Results


@pytest.mark.covers("R6")
def test_everything_is_sent_in_order_when_the_tick_is_complete(graph: Graph) -> None:
    class Count(Actor):
        value = In(int)
        each = Out(int)
        last = Out(int, collapse=True)

        def run(self, tick: Tick[None]) -> None:
            for number in range(tick[self.value]):
                tick.emit(self.each, number)
                tick.emit(self.last, number)
            assert order == []
            tick.done(each=-1)

    order: list[tuple[str, int]] = []
    net = Network(graph, "desk")
    net.add("it", Count)
    for port in ("each", "last"):
        graph.observe(
            net.route(f"it.{port}"), lambda event: order.append((event.route.addr.stream, event.value))
        )
    net.start()
    net.publish("it.value", 3)
    assert order == [("each", 0), ("each", 1), ("each", 2), ("last", 2), ("each", -1)]


@pytest.mark.covers("R8")
def test_a_tick_that_fails_sends_nothing_and_leaves_the_state(graph: Graph) -> None:
    net = started(graph, Sum)
    outputs = results(graph, net, "it.out")
    steps = results(graph, net, "it.steps")
    for value in (1, -1, -2, -3, -4, -5, 10):
        net.publish("it.value", value)
    assert outputs == [1, 11]
    assert steps == ["1", "11"]
    failed = [event for event in net.events(timeout=0) if event.kind == "failed"]
    assert [event.error.partition(" (")[0] for event in failed][:3] == [
        "ValueError: minus one",
        "Failed: minus two",
        "Failed: not resolved: run returned without tick.done or tick.fail",
    ]
    assert failed[3].error.startswith("EncodeError: desk/it/out takes a 64-bit int")
    assert failed[4].error.startswith("WiringError: there is no output 'it.other'")
    assert graph.failures()[0] == graph.operators()[0].failed == 5


@pytest.mark.covers("R9")
def test_a_failure_is_reported_with_its_tick_and_inputs(graph: Graph) -> None:
    @actor
    def divide(value: int, by: int) -> float:
        return value / by

    net = started(graph, divide)
    ids = tuple(graph.publish(net.route(f"it.{port}"), 0).id for port in ("value", "by"))
    started_, failed = net.events(timeout=0)
    assert started_.kind == "started"
    error = "ZeroDivisionError: division by zero"
    assert failed == NetworkEvent(kind="failed", actor="it", tick=ids[1], attempt=1, error=error, inputs=ids)


@pytest.mark.covers("R8")
def test_the_first_result_of_a_tick_stands(graph: Graph) -> None:
    ticks: list[Tick[None]] = []

    class Twice(Actor):
        value = In(int)
        out = Out(int)

        def run(self, tick: Tick[None]) -> None:
            ticks.append(tick)
            tick.done(out=1)
            tick.done(out=2)

    net = started(graph, Twice)
    found = results(graph, net, "it.out")
    net.publish("it.value", 0)
    assert found == [1]
    assert [event.kind for event in net.events(timeout=0)] == ["started", "failed"]
    assert graph.failures()[0] == 1
    uses: list[Callable[[], object]] = [
        lambda: ticks[0].emit(Twice.out, 3),
        lambda: ticks[0].fail("late"),
        lambda: ticks[0].state,
    ]
    for use in uses:
        with pytest.raises(WiringError, match="has already ended"):
            use()


@pytest.mark.covers("R10")
def test_an_output_of_another_actor_is_an_error_inside_the_tick(graph: Graph) -> None:
    errors: list[str] = []

    class Wrong(Actor):
        value = In(int)
        out = Out(int)

        def run(self, tick: Tick[None]) -> None:
            try:
                tick.emit(Sum.out, 1)
            except WiringError as error:
                errors.append(str(error))
                raise

    net = started(graph, Wrong)
    found = results(graph, net, "it.out")
    net.publish("it.value", 1)
    assert errors == ["this port 'out' is not declared by it; use self.out"]
    assert found == []
    assert graph.operators()[0].failed == 1


# Connections


@pytest.mark.timeout(60)
@pytest.mark.covers("R13")
def test_two_actors_behind_one_get_every_event(graph: Graph) -> None:
    for round_ in range(20):
        net = Network(graph, f"desk-{round_}")
        for name in ("source", "left", "right", "both"):
            net.add(name, double)
        for name in ("left", "right"):
            net.connect("source.out", f"{name}.value")
            net.connect(f"{name}.out", "both.value")
        found = {name: results(graph, net, f"{name}.out") for name in ("left", "right", "both")}
        net.start()
        for value in range(200):
            net.publish("source.value", value)
        assert found["left"] == found["right"] == [4 * value for value in range(200)]
        # Both arrive in order, so every value is there twice in a row.
        assert found["both"] == [8 * (place // 2) for place in range(400)]


@pytest.mark.covers("R13")
def test_a_reader_that_loses_nothing_holds_the_sender_up_and_a_lossy_one_does_not(graph: Graph) -> None:
    net = Network(graph, "desk")
    for name in ("source", "left", "right"):
        net.add(name, double)
    net.connect("source.out", "left.value")
    net.connect("source.out", "right.value")
    net.start()
    source = net.route("source.value")
    with (
        graph.stream(net.route("right.out"), capacity=1) as lossy,
        graph.stream(net.route("left.out"), capacity=3, overflow="block") as whole,
    ):
        for value in range(3):
            graph.try_publish(source, value)
        with pytest.raises(WouldBlock):
            graph.try_publish(source, 3)
        assert next(whole.blocking(0)).value == 0
        graph.try_publish(source, 3)
        assert [event.value for event in whole.blocking(0)] == [4, 8, 12]
        assert [event.value for event in lossy.blocking(0)] == [12]
        assert lossy.counters.dropped == {"overflow_oldest": 3}
    assert counters(graph, net, "left.value") == counters(graph, net, "right.value") == (4, 4, 0, {})


# Life cycle


def test_a_restart_continues_with_the_state_and_the_events_that_wait(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("sum", Sum)
    net.add("pair", Zip)
    sums = results(graph, net, "sum.out")
    pairs = results(graph, net, "pair.out")
    for round_ in range(3):
        net.start()
        net.publish("sum.value", 1)
        net.publish("pair.left", round_)
        net.close()
    net.start()
    for value in range(3):
        net.publish("pair.right", value)
    assert sums == [1, 2, 3]
    assert pairs == [[0, 0], [1, 1], [2, 2]]


def test_actors_are_operators_in_listings_lineage_and_diagrams(graph: Graph) -> None:
    net = Network(graph, "desk")
    net.add("first", double)
    net.add("second", double)
    net.connect("first.out", "second.value")
    net.start()
    start = graph.publish(net.route("first.value"), 1, taints=["DELIVERY_SAMPLED"])
    assert [info.name for info in graph.operators()] == ["desk/first", "desk/second"]
    end = graph.latest(net.route("second.out"))
    assert end is not None
    assert (end.value, end.causality, end.operator) == (4, start.id, "desk/second")
    assert end.taints == start.taints
    assert "desk/second" in graph.diagram()
    assert [entry.name for entry in graph.manifest().operators] == ["desk/first", "desk/second"]


@pytest.mark.covers("R17")
def test_a_slow_reader_of_reports_is_told_what_it_missed(graph: Graph) -> None:
    net = started(graph, Sum)
    graph.publish_many(net.route("it.value"), [-1] * 1100)
    assert len(list(net.events(timeout=0))) == 1024
    assert net.missed == 77
