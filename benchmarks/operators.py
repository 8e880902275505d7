"""One process: what operators cost, one value at a time and in batches. Every result is read."""

from array import array
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any

from benchmarks.local import publish_rate
from benchmarks.reference import Case
from meshfold.core import Event, Graph, Pipeline, Route, Schema, mean, route, value

__all__ = ("OPERATOR_CASES",)

SLICE = 4096
Plan = Callable[[Graph, Route[float]], Pipeline[Any]]


def _route(name: str) -> Route[float]:
    return route("bench", "operators", name, schema=Schema.float("Celsius"))


def _lambdas(graph: Graph, source: Route[float]) -> Pipeline[Any]:
    return graph.pipe(source).map(lambda x: x + 1.0).filter(lambda x: x >= 0.0).map(lambda x: x * 2.0)


def _native(graph: Graph, source: Route[float]) -> Pipeline[Any]:
    return graph.pipe(source).map(value + 1.0).filter(value >= 0.0).map(value * 2.0)


def _rolling(graph: Graph, source: Route[float]) -> Pipeline[Any]:
    return graph.pipe(source).map(mean(100))


def _window(graph: Graph, source: Route[float]) -> Pipeline[Any]:
    return graph.pipe(source).tumbling_window("1ms", aggregate=mean())


def _lookup(graph: Graph, source: Route[float], combine: Any) -> Pipeline[Any]:
    state = _route("state")
    graph.publish(state, 1.0)
    return graph.pipe(source).lookup_join(state, combine=combine)


def _observe(event: Event[float]) -> None:
    """Do nothing, like the observers of the peers."""


def one_at_a_time(plan: Plan) -> Callable[[int], float]:
    """Publish floats one by one through a plan to an observer."""

    def run(items: int) -> float:
        graph = Graph()
        source = _route("source")
        sink = _route("sink")
        plan(graph, source).into(sink)
        graph.observe(sink, _observe)
        rate = publish_rate(graph, source, items)
        assert graph.flow.published(sink) > 0
        return rate

    return run


def _starts(rounds: int) -> range:
    return range(0, rounds * 100 * SLICE, 100 * SLICE)


def batched(plan: Plan, *, latest: bool = False) -> Callable[[int], float]:
    """Publish a buffer of doubles, in slices, through a plan, and read the results as columns."""

    def run(items: int) -> float:
        graph = Graph()
        source = route("bench/operators/latest", float, latest=True) if latest else _route("source")
        sink = _route("sink")
        plan(graph, source).into(sink)
        values = array("d", (float(i) for i in range(SLICE)))
        rounds = max(2, items // SLICE)
        # A value each 100 ns of device time.
        times = [array("q", range(begin, begin + 100 * SLICE, 100)) for begin in _starts(rounds)]
        results = 0
        with graph.stream(sink, capacity=2 * SLICE) as stream:
            begin = perf_counter()
            for of_round in times:
                graph.publish_many(source, values, times=of_round)
                results += sum(map(len, stream.columns(0)))
            rate = rounds * SLICE / (perf_counter() - begin)
        assert results == graph.flow.published(sink) > 0
        return rate

    return run


def capacitor(items: int) -> float:
    """Publish floats one by one through a capacitor that lets everything pass at once."""
    graph = Graph()
    source = _route("source")
    sink = _route("sink")
    graph.capacitor(source, sink, capacity=16, immediate=True)
    graph.observe(sink, _observe)
    rate = publish_rate(graph, source, items)
    assert graph.flow.published(sink) == items
    return rate


def capacitor_demand(items: int) -> float:
    """Publish floats one by one into a capacitor that keeps the newest;
    each tenth is followed by a demand.
    """
    graph = Graph()
    source = _route("source")
    sink = _route("sink")
    demand = _route("demand")
    graph.capacitor(source, sink, demand=demand)
    graph.observe(sink, _observe)
    begin = perf_counter()
    for i in range(items):
        graph.publish(source, float(i))
        if i % 10 == 9:
            graph.publish(demand, 1.0)
    rate = items / (perf_counter() - begin)
    assert graph.flow.published(sink) == items // 10
    return rate


_PLANS: tuple[tuple[str, Plan], ...] = (
    ("map/filter/map of lambdas", _lambdas),
    ("map/filter/map of expressions", _native),
    ("mean of the last 100", _rolling),
    ("event-time window mean", _window),
    ("lookup join", partial(_lookup, combine=value[0] + value[1])),
    ("lookup join, combined by a lambda", partial(_lookup, combine=lambda left, right: left + right)),
)

OPERATOR_CASES = (
    *(Case(name, "events/s", 100_000, one_at_a_time(plan)) for name, plan in _PLANS),
    Case("capacitor", "events/s", 100_000, capacitor),
    Case("capacitor, demand for each tenth", "events/s", 100_000, capacitor_demand),
    *(Case(f"{name}, batched", "events/s", 400_000, batched(plan)) for name, plan in _PLANS),
    Case("mean of a latest route, batched", "events/s", 400_000, batched(_rolling, latest=True)),
)
