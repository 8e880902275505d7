"""The two processes of the Jaeger test: `python tracing_app.py edge|hub`.

They print a line when they are ready.

The edge shares a value, and reads the mean that the hub derives from it.
So one trace covers the way there and back.
"""

import sys

from meshfold.core import Schema, route
from meshfold.mesh import Node

RAW = route("edge", "thermal", "raw", schema=Schema.float("Celsius"))
OTHER = route("edge", "thermal", "other", schema=Schema.float("Celsius"))
MEAN = route("hub", "thermal", "mean", schema=Schema.float("Celsius"))
WORST = route("hub", "thermal", "worst", schema=Schema.float("Celsius"))
WAIT_S = 60.0


def halve(value: float) -> float:
    return value / 2


def say(text: str) -> None:
    """Print a line for the test."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def hub() -> None:
    """Derive a route from one route, and another one from two routes, until stdin is closed."""
    with Node.open("hub") as node:

        def both(event: object) -> None:
            newest = node.bridge.graph.latest(RAW)
            two = node.bridge.graph.latest(OTHER)
            if newest is not None and two is not None:
                node.bridge.graph.publish(WORST, max(newest.value, two.value), parents=(newest, two))

        node.bridge.graph.pipe(RAW).map(halve).into(MEAN)
        node.bridge.graph.observe(OTHER, both)
        for r in (MEAN, WORST):
            node.bridge.share(r).ready(WAIT_S).result(WAIT_S)
        for r in (RAW, OTHER):
            node.bridge.read(r)
        say("ready")
        sys.stdin.read()


def edge() -> None:
    """Publish a value on each route, print the ids of the events, and end."""
    with Node.open("edge") as node:
        for r in (RAW, OTHER):
            node.bridge.share(r).ready(WAIT_S).result(WAIT_S)
        for r in (MEAN, WORST):
            node.bridge.read(r).ready(WAIT_S).result(WAIT_S)
        published = node.bridge.graph.publish(RAW, 870.0, correlation="batch-7")
        derived = next(node.bridge.graph.stream(MEAN).blocking(WAIT_S))
        node.bridge.graph.publish(OTHER, 990.0)
        joined = next(node.bridge.graph.stream(WORST).blocking(WAIT_S))
        for event in (published, derived, joined):
            say(f"{event.id} {event.trace.hex()}")


if __name__ == "__main__":
    {"edge": edge, "hub": hub}[sys.argv[1]]()
