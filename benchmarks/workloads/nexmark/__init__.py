"""Nexmark on dataclasses: in one graph beside Bytewax, and with failover beside one graph.

Results must be equal.

With failover, the cost is that of the producer, the broker, the voter,
the worker and a reader of the results.
"""

import gc
import importlib.util
import time
from collections import Counter
from collections.abc import Sequence
from statistics import geometric_mean
from typing import Final

from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, events_read, until
from benchmarks.workloads.nexmark.model import Record, generate
from benchmarks.workloads.nexmark.queries import INPUTS, QUERIES, Query
from meshfold.core import Graph

__all__ = ("measure", "measure_failover")

EVENTS: Final = 200_000
QUICK_EVENTS: Final = 1000


def _in_one_graph(query: Query, records: Sequence[Record], *, finish: bool) -> tuple[float, list[object]]:
    """Return the CPU time in seconds, and the results.

    :param finish: close the last windows
    """
    results: list[object] = []
    calls = list(query.calls(records))
    with Graph() as graph:
        query.install(graph)
        graph.observe(query.output, lambda event: results.append(event.value))
        begun = time.process_time()
        for route, values, times in calls:
            graph.publish_many(route, values, times=times)
        if finish:
            graph.finish()
        return time.process_time() - begun, results


def _summary(case: str, peer: str, each: list[Comparison]) -> list[Comparison]:
    theirs = geometric_mean(query.theirs for query in each) if peer else 0.0
    ours = geometric_mean(query.ours for query in each)
    return [Comparison(f"{case}, geometric mean", "µs/event", ours, peer, theirs), *each]


def measure(*, quick: bool) -> list[Comparison]:
    """Measure each query in one graph, and with Bytewax if that is installed."""
    records = generate(QUICK_EVENTS if quick else EVENTS)
    peer = "Bytewax" if importlib.util.find_spec("bytewax") else ""
    gc.freeze()
    each: list[Comparison] = []
    for query in QUERIES:
        read = [record for record in records if type(record) in query.reads]
        ours_s, ours = _in_one_graph(query, records, finish=True)
        theirs_s = 0.0
        if peer:
            from benchmarks.workloads.nexmark.with_bytewax import run

            begun = time.process_time()
            theirs = run(query.name, read)
            theirs_s = time.process_time() - begun
            if Counter(map(repr, ours)) != Counter(map(repr, theirs)):
                raise AssertionError(f"{query.name} has other results with Bytewax")
        each.append(
            Comparison(
                f"Nexmark {query.name}",
                "µs/event",
                ours_s / len(read) * 1e6,
                peer,
                theirs_s / len(read) * 1e6,
            )
        )
    return _summary("Nexmark in one graph", peer, each)


class Site(Member):
    """The producer, the worker, or the reader."""

    def prepare(self, events: int) -> None:
        self.records = generate(events)
        gc.freeze()

    async def choose(self, number: int) -> int:
        """Share the inputs of a query. Return how many records it reads."""
        self.calls = list(QUERIES[number].calls(self.records))
        routes = [INPUTS[kind] for kind in QUERIES[number].reads]
        self.bridges = [await self.node.bridge.share(route).ready(WAIT_S) for route in routes]
        return sum(len(values) for _, values, _ in self.calls)

    async def publish(self) -> None:
        """Wait for the broker after each round."""
        for route, values, times in self.calls:
            self.node.bridge.graph.publish_many(route, values, times=times)
            if route == self.bridges[-1].route:
                for bridge in self.bridges:
                    await bridge.reached("broker", WAIT_S)

    async def work(self, number: int, events: int) -> None:
        query = QUERIES[number]
        work = self.node.pipeline(query.name, failover=True, lease="30s", state_bytes=60 << 20)(query.install)
        await until(lambda: events_read(work) >= events)
        self.pipeline = work

    async def stop(self) -> None:
        await self.pipeline.close()

    async def results(self, number: int, count: int) -> None:
        self.seen: list[object] = []
        self.node.bridge.graph.observe(QUERIES[number].output, lambda event: self.seen.append(event.value))
        self.node.bridge.read(QUERIES[number].output, since="first")
        await until(lambda: len(self.seen) >= count)

    def has(self, results: list[object]) -> bool:
        return Counter(map(repr, self.seen[: len(results)])) == Counter(map(repr, results))


def measure_failover(*, quick: bool) -> list[Comparison]:
    """Measure each query with failover in a new mesh. The last windows stay open, also in the one graph."""
    events = QUICK_EVENTS if quick else EVENTS
    records = generate(events)
    gc.freeze()
    each: list[Comparison] = []
    for number, query in enumerate(QUERIES[:1] if quick else QUERIES):
        local_s, results = _in_one_graph(query, records, finish=False)
        with Bench() as bench:
            site, office = (bench.member(name, Site) for name in ("site", "office"))
            worker = bench.member("worker", Site, works=True)
            site.call("prepare", events)
            read = site.call("choose", number)
            with bench.measuring(f"nexmark-{query.name}") as usage:
                site.call("publish")
                worker.call("work", number, read)
                office.call("results", number, len(results))
                worker.call("stop")
            if not office.call("has", results):
                raise AssertionError(f"{query.name} has other results with failover")
        case = f"Nexmark {query.name} with failover"
        each.append(Comparison(case, "µs/event", usage.us_each(read), "one graph", local_s / read * 1e6))
    return _summary("Nexmark with failover", "one graph", each)
