"""A network of actors runs in a singleton, and fails over with it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from meshfold.core import Graph, Schema, route
from meshfold.core.actors import Actor, In, Network, Out, Tick, template
from meshfold.core.errors import WiringError
from meshfold.mesh.work.operators_task import OperatorWiring

COUNTS = route("hub", "line", "counts", schema=Schema.int())
TOTALS = route("office", "line", "totals", schema=Schema.int())


class Total(Actor):
    in_ = In(int)
    out = Out(int)

    @dataclass
    class State:
        total: int = 0

    def run(self, tick: Tick[State]) -> None:
        tick.state.total += tick[self.in_]
        tick.done(out=tick.state.total)


def build(graph: Graph, run: Any = "inline") -> None:
    net = Network(graph, "line")
    net.add("double", template("multiply", b=2), types={"a": int})
    net.add("total", Total, run=run)
    net.connect("double.out", "total.in")
    net.start()
    graph.connect(COUNTS, net.route("double.a"))
    graph.connect(net.route("total.out"), TOTALS)


def test_the_ports_are_neither_inputs_nor_outputs_of_the_work() -> None:
    wiring = OperatorWiring.of("totals", build, None)
    assert (wiring.inputs, wiring.outputs) == ((COUNTS,), (TOTALS,))


def test_an_actor_in_a_thread_is_refused() -> None:
    with pytest.raises(WiringError, match="total runs in a thread"):
        OperatorWiring.of("totals", lambda graph: build(graph, "thread"), None)
