"""A result can depend on more than the events of its tick, and a tick can fetch a lazy payload."""

from typing import Any

import pytest

from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.core import Event, Graph, LazyPayloadSource, Schema, route

TABLES = route("lab", "scale", "tables", schema=Schema.bytes(), lazy_bytes=2**24)


class Calibrate(Actor):
    optional_inputs = ("table",)
    in_ = In(int)
    table = In(bytes)
    out = Out(int)
    event: Event[Any]

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[None]) -> None:
        if tick.port == "table":
            self.event = tick.event(self.table)
            self.values = tick.fetch(self.table)
        else:
            value = self.values[tick[self.in_]]
            tick.emit(self.out, value, taints=["TIME_ESTIMATED"], labels=["table:7"], parents=[self.event])
        tick.done()


class Pair(Actor):
    wait = "zip"
    raw = In(int)
    calibrated = In(int)
    out = Out(list[int])

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=[tick[self.raw], tick[self.calibrated]])


class Same(Actor):
    in_ = In(int)
    out = Out(int)

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=tick[self.in_])


@pytest.mark.parametrize("run", ["inline", "thread"])
def test_a_result_names_further_causes_and_a_failure_shifts_no_pairs(run: Any) -> None:
    calibrate = Calibrate()
    with Graph() as graph, Network(graph, "lab") as net:
        net.add("source", Same)
        net.add("calibrate", calibrate, run=run)
        net.add("pair", Pair)
        net.connect("source.out", "calibrate.in")
        net.connect("source.out", "pair.raw")
        net.connect("calibrate.out", "pair.calibrated")
        net.start()
        graph.connect(TABLES, net.route("calibrate.table"))
        graph.payloads.publish(TABLES, LazyPayloadSource(lambda: b"\x05\x06"), taints=["TRUST_UNVERIFIED"])
        net.publish("source.in", 9)
        net.publish("source.in", 1)
        assert net.drain()
        result, cause, pair = (
            graph.latest(net.route(port)) for port in ("calibrate.out", "calibrate.in", "pair.out")
        )
    assert result is not None and cause is not None and pair is not None
    assert result.parents == [cause.id, calibrate.event.id]
    assert (pair.value, pair.labels, pair.taints) == (
        [1, 6],
        ["table:7"],
        ["TIME_ESTIMATED", "TRUST_UNVERIFIED"],
    )


class Measure(Actor):
    table = In(bytes)
    out = Out(int)

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=len(tick[self.table]) + len(tick.event(self.table).value))


@pytest.mark.parametrize("run", ["inline", "thread", pytest.param("process", marks=pytest.mark.slow)])
def test_reading_a_lazy_input_fetches_it(run: Any) -> None:
    with Graph() as graph, Network(graph, "lab") as net:
        net.add("measure", Measure, run=run)
        net.start()
        graph.connect(TABLES, net.route("measure.table"))
        graph.payloads.publish_value(TABLES, b"abc")
        assert net.drain()
        result = graph.latest(net.route("measure.out"))
    assert result is not None and result.value == 6
