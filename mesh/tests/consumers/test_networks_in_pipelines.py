"""A network of actors runs in a failover pipeline, and fails over with it."""

from dataclasses import dataclass

import pytest

from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS
from meshfold.actors import Actor, In, Network, Out, Tick, template
from meshfold.core import Graph
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring

pytestmark = pytest.mark.slow


class Total(Actor):
    in_ = In(int)
    out = Out(int)

    @dataclass
    class State:
        total: int = 0

    def run(self, tick: Tick[State]) -> None:
        tick.state.total += tick[self.in_]
        tick.done(out=tick.state.total)


def build(graph: Graph) -> None:
    net = Network(graph, "line")
    net.add("double", template("multiply", b=2), types={"a": int})
    net.add("total", Total)
    net.connect("double.out", "total.in")
    net.start()
    graph.connect(NUMBERS, net.route("double.a"))
    graph.connect(net.route("total.out"), RESULTS)


def test_the_ports_are_neither_inputs_nor_outputs_of_the_pipeline() -> None:
    wiring = OperatorWiring.of("totals", build, None)
    assert (wiring.inputs, wiring.outputs) == ((NUMBERS,), (RESULTS,))
