"""Follows the causes of an event from node to node. Each node knows the causes of its own events."""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

from msgspec import structs

from meshfold_core.errors import MeshfoldError
from meshfold_core.graph import Graph
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_core.model.lineage import Lineage
from meshfold_mesh.protocol.lineage import DEPTH_MAX, EVENTS_MAX, Cause, unknown_event

__all__ = ("ASKS_MAX", "LineageWalk")

#: Maximum number of remote queries for one event's causes on one route, because a large window would take too
#: long.
ASKS_MAX = 16

#: Queries an event's producer for its part of the tree. It returns None if the producer has none, and raises
#: a `MeshfoldError` if the producer does not respond.
AskProducer = Callable[[bytes, str, int], Awaitable[Cause | None]]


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
        self._tasks = {task.producer: task for task in tasks.values()}
        self._task_names = {task.producer: name for name, task in tasks.items()}
        self._name_of = name_of
        self._ask = ask
        self._walked = 0
        #: The error of each producer that did not respond. Such a producer is not queried again.
        self._silent: dict[bytes, str] = {}

    async def walk(self, event: str, depth: int = DEPTH_MAX, budget: int = EVENTS_MAX) -> Cause:
        """Return an event with its causes.

        :param budget: the maximum number of events to visit. The causes of an event share it, so that one
            large window does not hide the others
        :raises WiringError: if `event` is not an event id
        """
        producer, _, _, _ = parse_event_id(event)
        end = self._walked + budget
        self._walked += 1
        lineage = self._lineage(event, producer)
        if lineage is None:
            return await self._remote(event, producer, depth)
        parents = sum((span.last - span.first) // span.step + 1 for span in lineage.parents)
        causes = await self._causes(lineage, parents, depth, end) if depth > 0 else []
        return Cause(
            event=event,
            route=lineage.route,
            node=self._node_of(producer),
            task=self._task_names.get(producer),
            operator=lineage.operator,
            taints=[str(taint) for taint in lineage.taints],
            time=lineage.time,
            trace=lineage.trace.hex(),
            causes=causes,
            known=True,
            parents=parents,
            truncated=len(causes) < parents,
        )

    def _node_of(self, producer: bytes) -> str:
        return self._name_of(self._graph.producer if producer in self._tasks else producer)

    def _lineage(self, event: str, producer: bytes) -> Lineage | None:
        graphs = (self._tasks.get(producer, self._graph), *self._graphs)
        return next(filter(None, (graph.lineage(event) for graph in graphs)), None)

    async def _causes(self, lineage: Lineage, parents: int, depth: int, end: int) -> list[Cause]:
        causes: list[Cause] = []
        asks = Counter[bytes]()
        for span in lineage.parents:
            for seq in span.numbers:
                if (left := end - self._walked) <= 0 or asks[span.route_tag] >= ASKS_MAX:
                    break
                cause = event_id(span.producer, span.incarnation, span.route_tag, seq)
                # At least enough to follow one chain to its end.
                share = max(left // (parents - len(causes)), min(left, depth))
                causes.append(await self.walk(cause, depth - 1, share))
                asks[span.route_tag] += self._is_remote(span.producer) and not self._lineage(
                    cause, span.producer
                )
        return causes

    def _is_remote(self, producer: bytes) -> bool:
        return producer != self._graph.producer and producer not in self._tasks

    async def _remote(self, event: str, producer: bytes, depth: int) -> Cause:
        route = self._tasks.get(producer, self._graph).flow.route(parse_event_id(event)[2])
        unknown = unknown_event(event, self._node_of(producer), route.text if route else None)
        unknown = structs.replace(unknown, task=self._task_names.get(producer))
        if not self._is_remote(producer):
            return unknown
        if depth <= 0:
            return structs.replace(unknown, truncated=True)
        if producer not in self._silent:
            try:
                answer = await self._ask(producer, event, depth - 1) or unknown
                return (
                    answer if answer.known else structs.replace(answer, route=answer.route or unknown.route)
                )
            except MeshfoldError as error:
                self._silent[producer] = f"{unknown.node}: {error}"
        return structs.replace(unknown, silent=[self._silent[producer]])
