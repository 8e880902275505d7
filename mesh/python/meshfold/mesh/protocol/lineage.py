"""Follows the causes of an event from node to node. Each node knows the causes of the events that it made."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from meshfold.core import Graph, Lineage, event_id, parse_event_id
from meshfold.core.errors import MeshfoldError

__all__ = ("ASKS_MAX", "DEPTH_MAX", "EVENTS_MAX", "LineageWalk", "filter_causes", "unknown_event")

#: Bounds of one walk. What is deeper or beyond is left out, and the answer says so.
DEPTH_MAX = 16
EVENTS_MAX = 256
#: Queries to other nodes for the causes that one event has on one route. A large window would take too long.
ASKS_MAX = 16

#: Asks the node that made an event for its part of the tree. None if it has none. Raises a `MeshfoldError` if it does not answer.
AskProducer = Callable[[bytes, str, int], Awaitable[dict[str, Any] | None]]


class LineageWalk:
    """Builds the tree of causes of one event.

    :param graph: the node's own graph
    :param tasks: the graphs of the tasks that it runs, by name
    """

    def __init__(
        self, graph: Graph, tasks: Mapping[str, Graph], name_of: Callable[[bytes], str], ask: AskProducer
    ) -> None:
        self._graphs = (graph, *tasks.values())
        self._graph = graph
        self._tasks = {one.producer: one for one in tasks.values()}
        self._task_names = {one.producer: name for name, one in tasks.items()}
        self._name_of = name_of
        self._ask = ask
        self._walked = 0
        #: the error of each producer that did not answer. It is not asked again
        self._silent: dict[bytes, str] = {}

    async def walk(self, event: str, depth: int = DEPTH_MAX, budget: int = EVENTS_MAX) -> dict[str, Any]:
        """Return `{event, route, node, operator, taints, time, trace, causes[], known, cut}`.

        A known event has the number of its `parents`. An unknown one has `silent` if its producer did not answer,
        and is `cut` if it is too deep to ask.
        An event of a `task` has the node that runs the task now.

        :param budget: the most events to visit. The causes of an event share it, so that one large window does not hide the others
        :raises WiringError: if `event` is not an event id
        """
        producer, _, _, _ = parse_event_id(event)
        end = self._walked + budget
        self._walked += 1
        lineage = self._lineage(event, producer)
        if lineage is None:
            return await self._remote(event, producer, depth)
        parents = sum(one.last - one.first + 1 for one in lineage.parents)
        causes = await self._causes(lineage, parents, depth, end) if depth > 0 else []
        return {
            "event": event,
            "route": lineage.route,
            **self._place(producer),
            "operator": lineage.operator,
            "taints": [str(taint) for taint in lineage.taints],
            "time": lineage.time,
            "trace": lineage.trace.hex(),
            "causes": causes,
            "known": True,
            "parents": parents,
            "cut": len(causes) < parents,
        }

    def _place(self, producer: bytes) -> dict[str, str]:
        if producer in self._tasks:
            return {"node": self._name_of(self._graph.producer), "task": self._task_names[producer]}
        return {"node": self._name_of(producer)}

    def _lineage(self, event: str, producer: bytes) -> Lineage | None:
        graphs = (self._tasks.get(producer, self._graph), *self._graphs)
        return next((found for graph in graphs if (found := graph.lineage(event)) is not None), None)

    async def _causes(self, lineage: Lineage, parents: int, depth: int, end: int) -> list[dict[str, Any]]:
        causes: list[dict[str, Any]] = []
        asks = Counter[bytes]()
        for one in lineage.parents:
            for seq in range(one.first, one.last + 1):
                if (left := end - self._walked) <= 0 or asks[one.route_tag] >= ASKS_MAX:
                    break
                cause = event_id(one.producer, one.incarnation, one.route_tag, seq)
                # At least enough to follow one chain to its end.
                share = max(left // (parents - len(causes)), min(left, depth))
                causes.append(await self.walk(cause, depth - 1, share))
                asks[one.route_tag] += self._is_remote(one.producer) and not self._lineage(
                    cause, one.producer
                )
        return causes

    def _is_remote(self, producer: bytes) -> bool:
        return producer != self._graph.producer and producer not in self._tasks

    async def _remote(self, event: str, producer: bytes, depth: int) -> dict[str, Any]:
        route = self._tasks.get(producer, self._graph).flow.route(parse_event_id(event)[2])
        unknown = unknown_event(event, "", route.text if route else None) | self._place(producer)
        if not self._is_remote(producer):
            return unknown
        if depth <= 0:
            return unknown | {"cut": True}
        if producer not in self._silent:
            try:
                return await self._ask(producer, event, depth - 1) or unknown
            except MeshfoldError as error:
                self._silent[producer] = f"{unknown['node']}: {error}"
        return unknown | {"silent": [self._silent[producer]]}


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
