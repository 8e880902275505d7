"""Join plans: choose how two routes are joined, run the join, and measure the distribution of its keys."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.durations import EventDuration
from meshfold_core.errors import WiringError
from meshfold_core.kernel.edge import close_with_owner
from meshfold_core.links.link import Link
from meshfold_core.model.route import Route, route
from meshfold_core.operators.expressions import Expr
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Stage
from meshfold_native import operators

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.operators.operator import Operator
    from meshfold_native import GraphBase

__all__ = ("JoinExplanation", "JoinInput", "JoinPlan", "JoinRecord", "Joins")

#: Maximum number of join plans that a graph stores.
_JOINS_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class JoinInput:
    """One side of a join, and what is known about its events.

    :param key: an expression for the partition key. The default is the key of the event
    :param partitioned_by: a name for the existing partitioning of the events. None: they are not partitioned
    :param materialized: the route is a state: its latest event for each key is sufficient
    :param bounded: the route ends, or only its latest events matter
    :param mirrored: the route is small enough to be copied to the other side
    :param rekey: whether the events may get another key
    :param clock: the clock domain of the event times
    :param link: the link that carries the route to this graph. None: the events are published here
    """

    route: Route[Any]
    key: Expr | None = None
    partitioned_by: str | None = None
    materialized: bool = False
    bounded: bool = False
    mirrored: bool = False
    rekey: bool = True
    clock: str = "system"
    link: Link | None = None


@dataclass(frozen=True, slots=True)
class JoinExplanation:
    """What a join plan does, and the measured distribution of its keys.

    `skew` is the size of the largest partition divided by the mean. 1 means an even distribution.
    """

    name: str
    kind: str
    reason: str
    routes: tuple[str, ...]
    items: int = 0
    largest_partition_size: int = 0
    hot_key_frequency: float = 0.0
    skew: float = 1.0


@dataclass(slots=True)
class JoinRecord:
    """The data that a graph stores about a join plan. It does not refer to the graph."""

    name: str
    kind: str
    reason: str
    routes: tuple[str, ...]
    partitions: int
    operators: list[int] = field(default_factory=list[int])

    def explain(self, graph: GraphBase) -> JoinExplanation:
        """Return what the join does, why it was chosen, and how its keys are distributed."""
        gauges = [
            stage.gauges
            for info in operators(graph)
            if info.id in self.operators
            for stage in info.stages
            if stage.kind == "partition"
        ]
        worst = max(gauges, key=lambda gauge: gauge["largest"], default=None)
        if worst is None or worst["items"] == 0:
            return JoinExplanation(self.name, self.kind, self.reason, self.routes)
        items = worst["items"]
        return JoinExplanation(
            self.name,
            self.kind,
            self.reason,
            self.routes,
            items,
            worst["largest"],
            worst["hottest"] / items,
            worst["largest"] * self.partitions / items,
        )


class Joins:
    """The join plans of one graph, by name."""

    def __init__(self) -> None:
        self._records: dict[str, JoinRecord] = {}

    def all(self) -> list[JoinRecord]:
        """Return all records, sorted by name."""
        return [self._records[name] for name in sorted(self._records)]

    def get(self, name: str) -> JoinRecord:
        """Return the record of a join.

        :raises WiringError: if no join with this name was planned
        """
        record = self._records.get(name)
        if record is None:
            raise WiringError(
                f"no join is named {name[:60]!r}", fix="plan it with graph.shapes.plan_join", item="join"
            )
        return record

    def runs(self, name: str) -> bool:
        """Return whether a join with this name is installed."""
        record = self._records.get(name)
        return record is not None and bool(record.operators)

    def remember(self, record: JoinRecord) -> None:
        """Store the record of a plan. It replaces an earlier record with the same name.

        :raises WiringError: if the limit is reached and all stored joins are running
        """
        idle = next((name for name, known in self._records.items() if not known.operators), None)
        if record.name not in self._records and len(self._records) >= _JOINS_MAX:
            if idle is None:
                raise WiringError(
                    f"{_JOINS_MAX} joins are running, which is the limit", fix="close one", item=record.name
                )
            del self._records[idle]
        self._records[record.name] = record


class JoinPlan:
    """A plan for a join. Created by `graph.shapes.plan_join`.

    `install` runs the join. `explain` returns what was measured, like the query `explain_join`.
    """

    def __init__(
        self,
        graph: Kernel,
        joins: Joins,
        name: str,
        left: JoinInput,
        right: JoinInput,
        *,
        within: EventDuration | None,
        partitions: int,
    ) -> None:
        self.name = name
        self.left = left
        self.right = right
        self._graph = graph
        self._joins = joins
        self._within = within
        self._partitions = partitions
        self.kind, self.reason = _choose(left, right, within)
        self._operators: list[Operator] = []
        moved = {"broadcast_mirror": {"right": right}, "repartition": {"left": left, "right": right}}
        self._inner = {
            side: _internal(name, side, moved_input.route)
            for side, moved_input in moved.get(self.kind, {}).items()
        }
        routes = tuple(r.text for r in (left.route, right.route, *self.routes))
        self.record = JoinRecord(name, self.kind, self.reason, routes, partitions)

    @property
    def routes(self) -> tuple[Route[Any], ...]:
        """The internal routes between the operators of the join."""
        return tuple(self._inner.values())

    def install(self, combine: Callable[..., Any] | Expr | None, sink: Route[Any]) -> list[Operator]:
        """Run the join and publish its results on `sink`. Return its operators.

        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. None:
            the tuple of both
        :raises WiringError: if a join with this name is running, or it would create a cycle
        """
        if self._operators or self._joins.runs(self.name):
            raise WiringError(
                f"the join {self.name} is already running", fix="close it first", item=self.name
            )
        self._joins.remember(self.record)
        left = self.left
        right = self.right
        try:
            if "right" in self._inner:
                self._add(self._measured(right), self._inner["right"], f"{self.name} right")
                right = JoinInput(self._inner["right"])
            if "left" in self._inner:
                self._add(self._measured(left), self._inner["left"], f"{self.name} left")
                pipe: Pipeline[Any] = Pipeline(self._graph, self._inner["left"], label="join")
            else:
                pipe = self._measured(left)
            self._add(self._joined(pipe, right, combine), sink, self.name)
        except WiringError:
            self.close()
            raise
        close_with_owner(self._graph, self.close)
        return list(self._operators)

    def _add(self, pipe: Pipeline[Any], sink: Route[Any], name: str) -> None:
        operator = pipe.into(sink, name=name)
        self._operators.append(operator)
        self.record.operators.append(operator.id)

    def _measured(self, side: JoinInput) -> Pipeline[Any]:
        by = None if side.key is None else side.key.form
        replay = side is self.right or self._within is None
        pipe: Pipeline[Any] = Pipeline(self._graph, side.route, replay=replay, label="join")
        return pipe.stage(Stage("partition", {"partitions": self._partitions, "by": by}))

    def _joined(
        self, pipe: Pipeline[Any], right: JoinInput, combine: Callable[..., Any] | Expr | None
    ) -> Pipeline[Any]:
        # The left side already has its key. The key of the right side is computed where it enters the join.
        own = Expr({"full_key": True})
        by = (own, right.key if right.key is not None else own)
        if self._within is not None:
            return pipe.interval_join(right.route, self._within, combine, key_by=by)
        if self.kind in ("lookup", "broadcast_mirror"):
            return pipe.lookup_join(right.route, combine, key_by=by)
        return pipe.join_latest(right.route, combine=combine, key_by=by)

    def explain(self) -> JoinExplanation:
        """Return what the join does, why it was chosen, and how its keys are distributed."""
        return self.record.explain(self._graph)

    def close(self) -> None:
        """Close the operators of the join. Idempotent."""
        for operator in self._operators:
            operator.close()
        self._operators = []
        self.record.operators.clear()


def _internal(name: str, side: str, r: Route[Any]) -> Route[Any]:
    return route(r.addr.owner, "join", f"{name}-{side}", schema=r.schema, layer="internal")


def _carried(left: JoinInput, right: JoinInput) -> None:
    """Check that the links of both sides have the capabilities that the join needs.

    :raises WiringError: naming the missing capability
    """
    # A state must be complete, including events from before this reader attached.
    # A new partitioning needs backpressure.
    if right.materialized or right.mirrored:
        needed = [(right, "replayable")]
    else:
        needed = [(left, "credited"), (right, "credited")]
    for side, needs in needed:
        if side.link is not None and not getattr(side.link.capabilities, needs):
            raise WiringError(
                f"{side.route.text} arrives over the link {side.link.name}, which is not {needs}",
                fix="join on the node that publishes it, or use another link",
                item=side.link.name,
            )


def _choose(left: JoinInput, right: JoinInput, within: EventDuration | None) -> tuple[str, str]:
    """Choose the cheapest correct kind of join, and return it with the reason.

    :raises WiringError: if no kind of join is correct
    """
    if left.clock != right.clock:
        raise WiringError(
            f"{left.route.text} uses the clock {left.clock}, but {right.route.text} uses {right.clock}",
            fix="align the clocks first, with Pipeline.repair of the domain `time`",
            item="clock",
        )
    if within is None and not (left.bounded or right.bounded or left.materialized or right.materialized):
        raise WiringError(
            "both sides of the join are unbounded", fix="set `within`, or materialize one side", item="join"
        )
    if left.partitioned_by is not None and left.partitioned_by == right.partitioned_by:
        return "local_keyed", f"both sides are partitioned by {left.partitioned_by}"
    _carried(left, right)
    if right.materialized:
        return "lookup", f"{right.route.text} is materialized"
    if right.mirrored:
        return "broadcast_mirror", f"{right.route.text} is small enough to be mirrored"
    if not (left.rekey and right.rekey):
        raise WiringError(
            "the keys of the sides differ, and neither a new key nor a mirror is allowed",
            fix="set rekey=True on both sides, or mirrored=True on the right side",
            item="key",
        )
    return "repartition", "the sides are partitioned differently"
