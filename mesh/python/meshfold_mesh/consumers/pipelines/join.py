"""`MeshJoinPlan`: a join whose keys are partitioned across the nodes that declare it."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from meshfold_core.durations import EventDuration
from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.operators.expressions import Expr
from meshfold_core.shapes.join_plan import JoinExplanation, JoinInput, JoinPlan
from meshfold_mesh.base.partition_key import Key
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.pipelines.definitions import pipeline_tasks
from meshfold_mesh.consumers.pipelines.graph_definition import GraphDefinition
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring

__all__ = ("MeshJoinPlan",)


class MeshJoinPlan:
    """A plan for a join across nodes. `Node.plan_join` returns one."""

    def __init__(
        self,
        options: ConsumerOptions,
        left: JoinInput,
        right: JoinInput,
        within: EventDuration | None,
        start: Callable[[Sequence[GraphDefinition]], Consumer],
    ) -> None:
        partitions = options.partitions or 1
        self.name = options.name
        self.left = left
        self.right = right
        self._within = within
        self._partitions = partitions
        self._options = options
        self._start = start
        self._consumer: Consumer | None = None
        with Graph() as graph:
            local = self._local(graph)
        #: The kind of join, as in `JoinPlan`.
        self.kind = local.kind
        self._keys: dict[Route[Any], Key] = {left.route: left.key}
        if self.kind == "broadcast_mirror":
            moves = f"all {partitions} partitions get a copy of it"
        else:
            moves = f"both sides are sent to {partitions} partitions by their keys"
            self._keys[right.route] = right.key
        #: why it was chosen, and which events go where
        self.reason = f"{local.reason}; {moves}"

    def _local(self, graph: Graph) -> JoinPlan:
        return graph.shapes.plan_join("join", self.left, self.right, within=self._within, partitions=1)

    def install(self, combine: Callable[..., Any] | Expr | None, sink: Route[Any]) -> Consumer:
        """Run this node's share of the join, and publish the results on `sink`.

        It raises the errors of `Node.pipeline`.

        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. With None,
            the result is a tuple of both values
        """
        wiring = OperatorWiring.of(self.name, lambda graph: self._local(graph).install(combine, sink), [sink])
        wiring = replace(wiring, measure=_measure)
        self._consumer = self._start(pipeline_tasks(self._options, wiring, self._keys))
        return self._consumer

    def explain(self) -> JoinExplanation:
        """Return the chosen strategy, the reason for it, and the key distribution over the running
        partitions.
        """
        plain = JoinExplanation(
            self.name, self.kind, self.reason, (self.left.route.text, self.right.route.text)
        )
        counters = [] if self._consumer is None else [task.counters for task in self._consumer.tasks()]
        sizes = {
            side: [counted.get(side, 0) for counted in counters]
            for side in ("left", "right")[: len(self._keys)]
        }
        side = max(sizes, key=lambda side: max(sizes[side], default=0))
        if not (items := sum(sizes[side])):
            return plain
        return replace(
            plain,
            items=items,
            largest_partition_size=max(sizes[side]),
            hot_key_frequency=max(counted.get(f"hot_{side}", 0) for counted in counters) / items,
            skew=max(sizes[side]) * self._partitions / items,
        )


def _measure(graph: Graph) -> dict[str, int]:
    """Return, for each side, how many events a partition got,
    and how many of them have its most frequent key.
    """
    gauges: dict[str, int] = {}
    for operator in graph.operators():
        side = "right" if operator.name == "join right" else "left"
        for stage in operator.stages:
            if stage.kind == "partition":
                gauges |= {side: stage.gauges["items"], f"hot_{side}": stage.gauges["hottest"]}
    return gauges
