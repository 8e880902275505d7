"""Measure the cost of an event on each path through the engine, in ns of processor time:
`python -m tools.paths`.

Use a release build. `core/src/engine/path.rs` contains the table. The engine uses the cheapest path that is
possible. The tool disables paths with features that exclude them: with a failure handler, events cannot be
deferred; with declared taint bounds, every event is queued.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from meshfold.core import Graph, Schema, Taint, route, value
from meshfold_native import on_failure

EVENTS = 20_000
ROUNDS = 7
SOURCE = route("paths", "bench", "source", schema=Schema.float())
SINK = route("paths", "bench", "sink", schema=Schema.float())

READERS: dict[str, Callable[[Graph], object]] = {
    "nobody": lambda graph: None,
    "an observer": lambda graph: graph.observe(SOURCE, lambda event: None),
    "three expressions": lambda graph: (
        graph.pipe(SOURCE).map(value * 2.0).filter(value > 0).map(value + 1.0).into(SINK)
    ),
    "a lambda": lambda graph: graph.pipe(SOURCE).map(lambda number: number * 2.0).into(SINK),
}
CLOSED: dict[str, Callable[[Graph], object]] = {
    "cheapest": lambda graph: None,
    "not deferred": lambda graph: on_failure(graph, lambda *failure: None),
    "queued": lambda graph: graph.flow.bound_taints(SOURCE, list(Taint)),
}


def cost(reader: str, closed: str, at_once: bool) -> float:
    """Return the cost of an event in ns, the lowest of several rounds."""
    costs = []
    for _ in range(ROUNDS):
        graph = Graph()
        READERS[reader](graph)
        CLOSED[closed](graph)
        graph.publish_many(SOURCE, [1.5] * EVENTS)
        begin = time.thread_time_ns()
        if at_once:
            graph.publish_many(SOURCE, [1.5] * EVENTS)
        else:
            for _ in range(EVENTS):
                graph.publish(SOURCE, 1.5)
        costs.append((time.thread_time_ns() - begin) / EVENTS)
    return min(costs)


def main() -> None:
    """Print the table."""
    sys.stdout.write("| read by | " + " | ".join([*CLOSED, "in columns", "many, queued"]) + " |\n")
    for reader in READERS:
        row = [cost(reader, closed, at_once=False) for closed in CLOSED]
        row += [cost(reader, closed, at_once=True) for closed in ("cheapest", "queued")]
        sys.stdout.write(f"| {reader} | " + " | ".join(f"{ns:.0f}" for ns in row) + " |\n")


if __name__ == "__main__":
    main()
