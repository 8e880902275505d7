"""The small plant whose files each release saves. Every later release runs the same programs on them.

Add to it, but change nothing that is here: the saved files belong to these routes, names and operators.
"""

import asyncio
from dataclasses import dataclass

import meshfold as mf

RULES = """
[roles.worker]
runs = ["totals", "labels"]
reads = ["sensor/>"]
publishes = ["line/>"]

[roles.panel]
reads = ["sensor/>", "line/>"]
calls = ["sensor/scale/tare"]

[roles.sensor]
serves = ["sensor/scale/tare"]

[nodes]
worker = ["worker"]
panel = ["panel", "display"]
sensor = ["sensor"]
"""


@dataclass(frozen=True)
class Weight:
    grams: int
    article: str = "bolt"


weights = mf.route("sensor/scale/weights", Weight, retention="forever")
limits = mf.route("sensor/scale/limits", float, latest=True)
jobs = mf.route("sensor/scale/labels", str, retention="forever")
live = mf.route("sensor/scale/live", Weight)
totals = mf.route("line/scale/totals", float, retention="forever")
counts = mf.route("panel/scale/counts", int, retention="forever")
tare = mf.call("sensor/scale/tare", int, int)

#: The panel puts this weight aside as a dead letter.
REJECTED = Weight(2)


def weights_of(*grams: int) -> list[Weight]:
    return [Weight(each) for each in grams]


async def sensor_app(node: mf.Node, stop: asyncio.Event) -> None:
    for route in (weights, limits, jobs):
        node.bridge.share(route)

    @node.serve(tare)
    async def subtract(grams: int) -> int:
        return grams - 1


async def worker_app(node: mf.Node, stop: asyncio.Event) -> None:
    @node.pipeline("totals", failover=True)
    def add_up(graph: mf.Graph) -> None:
        graph.pipe(weights).sliding_count_window(100, aggregate=mf.sum_(of=mf.field("grams"))).into(totals)


class Panel:
    """An app with a handler, and a pipeline whose state is in the node's folder."""

    def __init__(self, rejected: Weight | None = None) -> None:
        self.handled: list[Weight] = []
        self._rejected = rejected

    async def __call__(self, node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(weights)
        async def show(weight: Weight) -> None:
            if weight == self._rejected:
                raise mf.Rejected("too light")
            self.handled.append(weight)

        node.pipe(weights).scan(lambda count, weight: count + 1, 0).into(counts)
