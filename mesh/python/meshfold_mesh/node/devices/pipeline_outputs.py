"""Rejects a pipeline that would drive the device of another node."""

from collections.abc import Iterable
from typing import Any

from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.route import Route

__all__ = ("require_own_devices",)


def require_own_devices(graph: Graph, outputs: Iterable[Route[Any]]) -> None:
    """Raise `WiringError` if an output of a pipeline is a request route that the node's graph has not bound.

    Sharing that route would make the node another owner of the device.
    """
    for route in outputs:
        if (route.addr.plane, route.addr.at_home.variant) != ("write", "request"):
            continue
        if all(shadow.binding.request != route for shadow in graph.writes.shadows()):
            name = "/".join(route.addr.tokens[2:5])
            raise WiringError(
                f"a pipeline cannot send requests to {name}, because that device is not bound on this node",
                fix="publish the results on a route of this node, and give that route a handler that calls"
                " `await node.request(binding.request, value)`. If this node has the device, call"
                " `node.bridge.graph.writes.bind` first",
                item=name,
            )
