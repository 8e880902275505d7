"""One process: what a publish costs."""

from array import array
from functools import partial
from time import perf_counter

from benchmarks.reference import Case
from meshfold.core import Event, Graph, Route, Schema, Tracing, route

__all__ = ("LOCAL_CASES", "publish_rate")


def _temperature() -> Route[float]:
    return route("bench", "thermal", "temperature", schema=Schema.float("Celsius"))


def publish_rate(graph: Graph, r: Route[float], items: int) -> float:
    """Publish `items` values one at a time, and return the events per second."""
    begin = perf_counter()
    for i in range(items):
        graph.publish(r, float(i))
    return items / (perf_counter() - begin)


def publish_retained(items: int) -> float:
    """Publish floats one at a time with nobody listening."""
    graph = Graph()
    temperature = _temperature()
    rate = publish_rate(graph, temperature, items)
    assert graph.flow.published(temperature) == items
    return rate


def publish_one_observer(items: int, ratio: float | None = None) -> float:
    """Publish to one Python observer. With `ratio`, tracing is on and samples that share of the events."""
    graph = Graph()
    temperature = _temperature()
    tracing = Tracing(graph)
    if ratio is not None:
        tracing.start(ratio)
    seen = 0

    def observer(event: Event[float]) -> None:
        nonlocal seen
        seen += 1

    graph.observe(temperature, observer)
    rate = publish_rate(graph, temperature, items)
    assert seen == items
    assert tracing.counts()[0] == (items if ratio else 0)
    return rate


def publish_many_buffer(items: int) -> float:
    """Publish a buffer of doubles in one call, in slices of 4,096."""
    graph = Graph()
    temperature = _temperature()
    values = array("d", (float(i) for i in range(4096)))
    rounds = max(1, items // len(values))
    begin = perf_counter()
    for _ in range(rounds):
        graph.publish_many(temperature, values)
    rate = rounds * len(values) / (perf_counter() - begin)
    assert graph.flow.published(temperature) == rounds * len(values)
    return rate


def latest(items: int) -> float:
    """Read the latest value."""
    graph = Graph()
    temperature = _temperature()
    graph.publish(temperature, 1.0)
    begin = perf_counter()
    for _ in range(items):
        event = graph.latest(temperature)
        assert event is not None
        event.value  # noqa: B018 - decoding is what is measured
    return items / (perf_counter() - begin)


LOCAL_CASES = (
    Case("publish to one observer", "events/s", 300_000, publish_one_observer),
    Case("publish, traced, not sampled", "events/s", 300_000, partial(publish_one_observer, ratio=0.0)),
    Case("publish, sampled", "events/s", 300_000, partial(publish_one_observer, ratio=1.0)),
    Case("publish, retained", "events/s", 300_000, publish_retained),
    Case("publish_many of doubles", "events/s", 2_000_000, publish_many_buffer),
    Case("latest value", "reads/s", 300_000, latest),
)
