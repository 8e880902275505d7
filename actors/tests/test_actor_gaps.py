"""What a gap in a durable input does to the results of actors."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

import meshfold as mf
from core.tests.test_gaps import IN, OUT, START, TABLE, Consumer, S, lost, sums
from core.tests.waiting import until
from meshfold.actors import Actor, In, Network, Out, Tick, template
from meshfold.core import FlowPolicy
from meshfold_actors.runtime.saved_connection import saved_connection
from meshfold_native import accept_gaps


class Echo(Actor):
    value = In(int)
    out = Out(int)

    def run(self, tick: Tick[Any]) -> None:
        tick.emit(self.out, tick[self.value])
        tick.done()


class Total(Echo):
    @dataclass
    class State:
        total: int = 0

    def run(self, tick: Tick[Any]) -> None:
        tick.state.total += tick[self.value]
        tick.emit(self.out, tick.state.total)
        tick.done()


class PooledTotal(Echo):
    def run(self, tick: Tick[Any]) -> None:
        pool = tick.pool("totals")
        pool["all"] = pool.get("all", 0) + tick[self.value]
        tick.emit(self.out, pool["all"])
        tick.done()


class NetworkConsumer(Consumer):
    """A graph with a network, which does not restart."""

    def __init__(self) -> None:
        super().__init__(lambda pipe: pipe.filter(lambda _: False))
        self.net = Network(self.graph, "gaps")

    def _restart(self) -> None:
        pass

    def start(self, **inputs: mf.Route[int]) -> mf.Pipeline[Any, Any]:
        """Connect the inputs of the actor `it`, and return its output."""
        self.net.start()
        for port, route in inputs.items():
            self.graph.pipe(route).map(int).into(self.net.route(f"it.{port.rstrip('_')}"))
        return self.graph.pipe(self.net.route("it.out"))


@pytest.fixture
def consumer() -> Iterator[NetworkConsumer]:
    made = NetworkConsumer()
    with made.graph, made.net:
        yield made


@pytest.mark.parametrize("run", ["inline", "thread"])
@pytest.mark.parametrize("actor", [Echo, Total, PooledTotal])
def test_a_state_is_tainted_until_the_gap_is_accepted(
    consumer: NetworkConsumer, actor: type[Echo], run: Any
) -> None:
    consumer.net.add("it", actor, run=run)
    consumer.start(value=IN).into(OUT)
    consumer.report("a", 0, lost(0, 0))
    consumer.publish("a", 100)
    consumer.publish("b", 200)
    until(lambda: len(consumer.results) == 2)
    accept_gaps(consumer.graph, START + 200 * S)
    consumer.publish("a", 300)
    until(lambda: len(consumer.results) == 3)
    assert ["partial" in row for row in consumer.results] == [actor is not Echo] * 2 + [False]


def test_a_gate_and_its_roll_up_are_tainted_until_the_next_control(consumer: NetworkConsumer) -> None:
    consumer.net.add("it", template("gate"), config={"open": False})
    sums(consumer.start(in_=IN, control=TABLE).map(int)).into(OUT)
    consumer.report("a", 0, lost(0, 0), TABLE)
    consumer.publish("a", 10)
    consumer.publish("a", 11, r=TABLE)
    for at in (12, 20, 30):
        consumer.publish("a", at)
    assert consumer.results == [("a", 1, "partial"), ("a", 1)]


@pytest.mark.parametrize(("name", "config"), [("collect", {"count": 2}), ("deadband", {"by": 1})])
def test_a_template_with_keys_taints_only_that_of_the_gap(
    consumer: NetworkConsumer, name: str, config: dict[str, Any]
) -> None:
    consumer.net.add("it", template(name), config=config)
    consumer.start(in_=IN).map(lambda _: 1).into(OUT)
    consumer.report("a", 0, lost(0, 0, scope="key", key="a"))
    for at, writer in enumerate("abab", 100):
        consumer.publish(writer, at)
    assert consumer.results == [("a", 1, "partial"), ("b", 1)]


@pytest.mark.parametrize("is_cycle", [False, True])
def test_a_gap_passes_a_queued_connection_and_a_cycle(consumer: NetworkConsumer, is_cycle: bool) -> None:
    graph = consumer.graph
    first, second = (mf.route(f"gaps/test/{name}", int) for name in ("first", "second"))
    graph.pipe(IN).into(first)
    saved_connection(graph, first, second, FlowPolicy())
    if is_cycle:
        graph.pipe(second).filter(mf.value > 1).map(mf.value - 1).into(first)
    sums(graph.pipe(second)).into(OUT)
    consumer.report("a", 0, lost(0, 0))
    for at in (1, 10, 20):
        consumer.publish("a", at)
    assert consumer.results == [("a", 1, "partial"), ("a", 1)]
