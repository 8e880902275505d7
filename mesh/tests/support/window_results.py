"""Publishes the updates of window results, as a pipeline does."""

from typing import Any

import meshfold as mf
from meshfold.core import Event, Graph, Route
from meshfold.mesh import Node

MINUTE_NS = 60 * 10**9
HOUR_NS = 60 * MINUTE_NS


def update(minute: int, *, final: bool = False, key: str = "all") -> dict[str, Any]:
    """Return the envelope of an update of the result of a minute. Its id does not fit a signed integer."""
    return {"time": minute * MINUTE_NS, "key": key, "_result": (2**63 + minute, not final)}


def hourly_result(route: Route[float], hour: int) -> Event[float]:
    """Return the result of a real window for this hour of 1 January 1970. Its value is the hour."""
    readings = mf.route("tests/windows/readings", float)
    results: list[Event[float]] = []
    with Graph() as graph:
        graph.pipe(readings).tumbling_window("1h", aggregate=mf.mean()).into(route)
        graph.observe(route, results.append)
        graph.publish(readings, float(hour), time=hour * HOUR_NS + 5, key="all")
        graph.finish()
    return results[0]


def result(graph: Graph, route: Route[Any], minute: int, value: Any, **options: Any) -> Event[Any]:
    return graph.publish(route, value, **update(minute, **options))


async def store(node: Node, route: Route[Any], minute: int, value: Any, **options: Any) -> Event[Any]:
    return await node.publish(route, value, until="broker", **update(minute, **options))
