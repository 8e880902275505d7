"""One process: how the cost of a window grows with its origins, and the state of windows that wait."""

from collections.abc import Callable
from functools import partial
from time import process_time_ns
from typing import Any, Final

import meshfold as mf
from benchmarks.reference import Measurement
from meshfold_core.operators.graph_state import capture_state
from meshfold_native import batch_events, push_events, set_storage_time

__all__ = ("ORIGIN_MEASUREMENTS",)

SECOND: Final = 10**9
START_NS: Final = 1_800_000_000 * SECOND
READINGS: Final = mf.route("bench/origins/readings", float)
RESULTS: Final = mf.route("bench/origins/results", Any)

Regroup = Callable[[mf.Pipeline[float]], mf.Pipeline[float]]


def _events(origin: int, seconds: range, keys: list[str]) -> list[mf.Event[float]]:
    """Return the events of one producer as a reader gets them: one for each time and key."""
    with mf.Graph(producer=b"node" + origin.to_bytes(4)) as graph, graph.links.tap(READINGS) as tap:
        events: list[mf.Event[float]] = []
        for second in seconds:
            times = [START_NS + second * SECOND] * len(keys)
            graph.publish_many(READINGS, [1.5] * len(keys), times=times, keys=keys)
            batch = tap.drain()
            assert batch is not None
            events += batch_events(READINGS, batch.meta, batch.payload, batch.producer, batch.incarnation, ())
    return events


def _cost_ns(regroup: Regroup, origins: int, keys: int) -> float:
    """Return the CPU time for one event. Each key has one origin, and one event a second."""
    seconds = range(30)
    streams = [_events(key % origins, seconds, [f"meter-{key}"]) for key in range(keys)]
    with mf.Graph() as graph:
        regroup(graph.pipe(READINGS)).tumbling_window("10s", aggregate=mf.sum_()).into(RESULTS)
        began_ns = process_time_ns()
        for second, turn in zip(seconds, zip(*streams, strict=True), strict=True):
            set_storage_time(graph, START_NS + second * SECOND)
            for event in turn:
                push_events(graph, READINGS, [event])
        cost_ns = (process_time_ns() - began_ns) / len(seconds) / keys
        assert graph.flow.published(RESULTS) > 0
    return cost_ns


def many_origins(regroup: Regroup, quick: bool) -> float:
    """Return the cost of an event with 10,000 origins, over that with 10 for the same keys."""
    keys = 100 if quick else 10_000
    return _cost_ns(regroup, keys, keys) / _cost_ns(regroup, 10, keys)


def waiting_window_bytes(writers: int, quick: bool) -> float:
    """Return the state of a one-minute sum of a shared key, while an origin is offline."""
    keys = [f"product-{number}" for number in range(4)]
    minutes = 10 if quick else 100
    with mf.Graph() as graph:
        graph.pipe(READINGS).key_by(mf.key).tumbling_window("1m", aggregate=mf.sum_()).into(RESULTS)
        set_storage_time(graph, START_NS + 60 * minutes * SECOND)
        push_events(graph, READINGS, _events(0, range(1), keys))
        for writer in range(writers):
            push_events(graph, READINGS, _events(1 + writer, range(0, 60 * minutes, 10), keys))
        return sum(map(len, capture_state(graph).values())) / minutes / len(keys)


ORIGIN_MEASUREMENTS: Final = (
    Measurement("own keys: 10,000 origins over 10", "times", 1.3, partial(many_origins, lambda pipe: pipe)),
    Measurement(
        "one key: 10,000 origins over 10",
        "times",
        1.3,
        partial(many_origins, lambda pipe: pipe.key_by(lambda _: "all")),
    ),
    Measurement("a waiting window with 1 writer", "bytes", 250.0, partial(waiting_window_bytes, 1)),
    Measurement("a waiting window with 10 writers", "bytes", 600.0, partial(waiting_window_bytes, 10)),
    Measurement("a waiting window with 100 writers", "bytes", 2500.0, partial(waiting_window_bytes, 100)),
)
