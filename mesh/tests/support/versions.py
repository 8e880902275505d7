"""Publishes versions of an event into a graph, also in an order that no single writer would choose."""

from typing import Any

from meshfold.core import Event, Graph
from meshfold_native import publish_withdrawal


def replace(graph: Graph, event: Event[Any], value: Any, **envelope: Any) -> Event[Any]:
    return graph.publish(event.route, value, time=event.time, key=event.key, _replaces=event, **envelope)


def withdraw(graph: Graph, event: Event[Any], **envelope: Any) -> Event[Any]:
    return publish_withdrawal(graph, event.route, time=event.time, key=event.key, _replaces=event, **envelope)
