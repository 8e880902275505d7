"""Follows the causes of an event from node to node. Each node knows the causes of the events that it made."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from meshfold.core import Graph, event_id, parse_event_id

__all__ = ("DEPTH_MAX", "EVENTS_MAX", "LineageWalk", "filter_causes", "unknown_event")

#: Bounds of one walk. What is deeper or beyond is left out, and the answer says so.
DEPTH_MAX = 16
EVENTS_MAX = 256

#: Asks the node that made an event for its part of the tree. None if that is not available.
AskProducer = Callable[[bytes, str, int], Awaitable[dict[str, Any] | None]]


class LineageWalk:
    """Builds the tree of causes of one event.

    :param graphs: the node's own graph, and then those of its tasks
    """

    def __init__(self, graphs: list[Graph], name_of: Callable[[bytes], str], ask: AskProducer) -> None:
        self._graph = graphs[0]
        self._tasks = {graph.producer: graph for graph in graphs[1:]}
        self._name_of = name_of
        self._ask = ask
        self._left = EVENTS_MAX

    async def walk(self, event: str, depth: int = DEPTH_MAX) -> dict[str, Any]:
        """Return `{event, route, node, operator, taints, time, trace, causes[], known, cut}`.

        :raises WiringError: if `event` is not an event id
        """
        producer, _, _, _ = parse_event_id(event)
        self._left -= 1
        lineage = self._tasks.get(producer, self._graph).lineage(event)
        if lineage is None:
            remote = None
            if producer != self._graph.producer and depth > 0:
                remote = await self._ask(producer, event, depth - 1)
            return remote or self._unknown(event, producer)
        causes: list[dict[str, Any]] = []
        cut = False
        for parent in lineage.parents:
            for seq in range(parent.first, parent.last + 1):
                if self._left <= 0 or depth <= 0:
                    cut = True
                    break
                cause = event_id(parent.producer, parent.incarnation, parent.route_tag, seq)
                causes.append(await self.walk(cause, depth - 1))
        return {
            "event": event,
            "route": lineage.route,
            "node": self._name_of(self._graph.producer if producer in self._tasks else producer),
            "operator": lineage.operator,
            "taints": [str(taint) for taint in lineage.taints],
            "time": lineage.time,
            "trace": lineage.trace.hex(),
            "causes": causes,
            "known": True,
            "cut": cut,
        }

    def _unknown(self, event: str, producer: bytes) -> dict[str, Any]:
        _, _, tag, _ = parse_event_id(event)
        route = self._graph.flow.route(tag)
        return unknown_event(event, self._name_of(producer), route.text if route else None)


def filter_causes(tree: dict[str, Any], may_read: Callable[[str], bool]) -> dict[str, Any]:
    """Return a tree without what it says about the routes that may not be read."""
    if tree["route"] is not None and not may_read(tree["route"]):
        return unknown_event(tree["event"], "")
    return {**tree, "causes": [filter_causes(cause, may_read) for cause in tree["causes"]]}


def unknown_event(event: str, node: str, route: str | None = None) -> dict[str, Any]:
    """The document of an event whose causes are unknown, or may not be shown."""
    return {
        "event": event,
        "route": route,
        "node": node,
        "operator": None,
        "taints": [],
        "time": None,
        "trace": None,
        "causes": [],
        "known": False,
        "cut": False,
    }
