"""The `graph.shapes` API: patterns that distribute, merge and replicate the events of several routes.

The patterns operate on routes, so if the mesh carries one of the routes to another node, the pattern spans
both nodes.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Literal

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.durations import Duration, EventDuration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.flow.connections import connect
from meshfold_core.kernel.edge import Edge
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.operators.operator import Operator
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port, Stage
from meshfold_core.shapes.join_plan import JoinExplanation, JoinInput, JoinPlan, Joins

if TYPE_CHECKING:
    from meshfold_core.flow.settings import FlowSettings
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("FanInOrder", "Shapes")

FanInOrder = Literal["timestamp", "priority", "partition", "unsafe"]
Ack = Literal["all", "quorum"]

_ONE_SCHEMA = "use one schema for the whole shape"
#: Default number of events that may wait in a merge.
BUDGET_EVENTS = 4096


class Shapes:
    """Patterns that distribute, merge, replicate and count the events of several routes.

    Available as `graph.shapes`.
    """

    def __init__(self, graph: Kernel, settings: FlowSettings, joins: Joins) -> None:
        self._graph = graph
        self._settings = settings
        self._joins = joins

    def broadcast[T](self, source: Route[T], sinks: Sequence[Route[T]]) -> list[Edge]:
        """Copy each event of `source` to every sink without loss.

        The order is kept for each sink, but not between sinks.

        :raises SchemaMismatch: if a sink has another schema
        :raises WiringError: without a sink, for a sink that is given twice, or if it would create a cycle;
            nothing was installed
        """
        _some(sinks, "sinks")
        with ExitStack() as undo:
            edges = [
                undo.enter_context(connect(self._graph, self._settings, source, to, None)) for to in sinks
            ]
            undo.pop_all()
        return edges

    def tee[T](self, source: Route[T], side: Callable[[Any], Any], *, capacity: int = 1024) -> Edge:
        """Call `side` with a copy of each event without slowing down the main flow.

        If it is too slow, it loses the oldest events.

        :param side: called on its own thread
        :param capacity: the number of events that may wait for `side`. Lost events are counted on its edge
        :raises WiringError: if the capacity is below 1
        """
        return self._graph.observe(
            source, side, replay_latest=False, capacity=capacity, overflow="drop_oldest"
        )

    def fan_in[T](
        self,
        sources: Sequence[Route[T]],
        sink: Route[T],
        *,
        order: FanInOrder,
        wait: Duration = 1.0,
        budget: int = BUDGET_EVENTS,
        late: Route[T] | None = None,
        name: str | None = None,
    ) -> Operator:
        """Merge several routes into one, in the given order.

        - `timestamp`: by device time. An event waits until every source has reached its time or was silent
          for `wait`. An event that arrives after that goes to `late` and is counted as `late`.
        - `priority`: among events within `wait` of each other, those of earlier sources go first.
        - `partition`: a partition key belongs to the source that it first came from. Events with this key
          from another source are rejected and counted. Of more than 65,536 keys, the least recently used one
          is evicted.
        - `unsafe`: in the order of arrival, tainted ORDER_POSSIBLY_OUT_OF_ORDER.

        :param budget: the number of events that may wait.
            Beyond that, the first in order is emitted early, with a taint
        :param late: the route for late events. Without it, they are only counted
        :raises SchemaMismatch: if a source has another schema than the sink
        :raises WiringError: for an unknown order, for no sources or more than 64,
            or if it would create a cycle
        """
        wait = to_seconds(wait, "wait")
        _some(sources, "sources")
        for source in sources:
            require_same_schema(source, sink, _ONE_SCHEMA)
        config = {"sources": len(sources), "order": order, "budget": budget, "wait_ns": int(wait * 1e9)}
        return self._merge("fan_in", config, sources, {} if late is None else {"late": late}).into(
            sink, name=name
        )

    def gather[T](
        self,
        sources: Sequence[Route[T]],
        sink: Route[T],
        *,
        skew: Duration,
        budget: int = BUDGET_EVENTS,
        late: Route[T] | None = None,
    ) -> Operator:
        """Merge routes by device time: `fan_in` in `timestamp` order. The counterpart of `scatter`.

        :param skew: how far a source may be behind the others before they stop waiting for it
        :raises SchemaMismatch: in the same cases as `fan_in`
        :raises WiringError: in the same cases as `fan_in`
        """
        skew = to_seconds(skew, "skew")
        return self.fan_in(
            sources, sink, order="timestamp", wait=skew, budget=budget, late=late, name=f"gather {sink.text}"
        )

    def scatter[T](
        self,
        source: Route[T],
        sinks: Sequence[Route[T]],
        *,
        by: Callable[[T], int] | Literal["key", "value", "turns"] = "key",
        name: str | None = None,
    ) -> Operator:
        """Publish each event on exactly one of the sinks.

        :param by: how to choose the sink. `key` and `value` use a stable hash of the partition key or the
            value, so a key stays with its sink after restarts and on every host; an event without a key is
            rejected and counted as a failure. `turns` uses the sinks in rotation. A function returns the
            index of the sink
        :raises SchemaMismatch: if a sink has another schema
        :raises WiringError: for an unknown `by`, for no sinks or more than 64, or if it would create a cycle
        """
        require_plain("a split", by)
        _some(sinks, "sinks")
        for sink in sinks:
            require_same_schema(source, sink, _ONE_SCHEMA)
        pipe: Pipeline[Any, Operator] = Pipeline(self._graph, source, label="scatter")
        if callable(by):
            place = by

            def place_of(value: T) -> tuple[int, T]:
                return place(value), value

            pipe = pipe.map(place_of)
        config = {"ways": len(sinks), "by": "given" if callable(by) else by}
        sides = {str(number): sink for number, sink in enumerate(sinks)}
        return pipe.stage(Stage("scatter", config, (), sides)).install(name=name)

    def quorum(
        self,
        members: Sequence[Route[Any]],
        result: Route[Any],
        *,
        threshold: int,
        timeout: Duration,
        timed_out: Route[int] | None = None,
        by: Literal["correlation", "key"] = "correlation",
        name: str | None = None,
    ) -> Operator:
        """Publish the last vote once enough members have voted for the same proposal.

        A vote is an event on the route of a member. Its correlation id (or key) identifies the proposal. Each
        proposal ends once: with the result, which has all votes as parents, or with the number of its votes
        on `timed_out`. Duplicate votes from a member, and votes after the end, have no effect.

        :param threshold: the required number of different members
        :param timeout: seconds after the first vote
        :raises SchemaMismatch: if a member has another schema than `result`
        :raises WiringError: for no members or more than 64, for a threshold above their number,
            or if it would create a cycle
        """
        timeout = to_seconds(timeout, "timeout")
        _some(members, "members")
        for member in members:
            require_same_schema(member, result, _ONE_SCHEMA)
        config = {
            "members": len(members),
            "threshold": threshold,
            "timeout_ns": int(timeout * 1e9),
            "by": by,
        }
        sides: dict[str, Route[Any]] = {} if timed_out is None else {"timeout": timed_out}
        return self._merge("quorum", config, members, sides).into(result, name=name)

    def replicate[T](
        self,
        source: Route[T],
        replicas: Sequence[Route[T]],
        acks: Sequence[Route[Any]],
        done: Route[Any],
        *,
        policy: Ack | int,
        timeout: Duration,
        failed: Route[int] | None = None,
    ) -> list[Edge]:
        """Copy each event to every replica, and publish on `done` when enough replicas have acknowledged it.

        An acknowledgement is an event on the replica's route in `acks`,
        with the correlation id of the acknowledged event.

        :param policy: `all`, `quorum` (more than half), or a number of replicas
        :param timeout: seconds after the first acknowledgement
        :param failed: receives the number of acknowledgements if there were too few before the timeout
        :raises SchemaMismatch: if a replica has another schema than the source
        :raises WiringError: unless there is one route in `acks` for each replica, or as `quorum`
        """
        if len(replicas) != len(acks):
            raise WiringError(
                f"there are {len(replicas)} replicas but {len(acks)} routes for acknowledgements",
                fix="pass one route in acks for each replica",
                item="acks",
            )
        counts = {"all": len(acks), "quorum": len(acks) // 2 + 1}
        threshold = counts.get(policy, 0) if isinstance(policy, str) else policy
        vote = self.quorum(acks, done, threshold=threshold, timeout=timeout, timed_out=failed)
        try:
            return [vote, *self.broadcast(source, replicas)]
        except BaseException:
            vote.close()
            raise

    def plan_join(
        self,
        name: str,
        left: JoinInput,
        right: JoinInput,
        *,
        within: EventDuration | None = None,
        partitions: int = 16,
    ) -> JoinPlan:
        """Choose how to join two routes. The result is the first of these that is correct for the inputs:

        - a local join,
        - a lookup of the latest value,
        - a mirror of the smaller side,
        - a new partitioning of both sides.

        `plan.install(combine, sink)` runs the join.
        `plan.explain()` returns the choice, its reason and the distribution of the keys.

        :param within: how far in event time matching values may be apart. None:
            join the latest values of both sides
        :param partitions: the number of partitions of a new partitioning
        :raises WiringError: if the clock domains differ, both sides are unbounded,
            or their keys cannot be aligned
        """
        plan = JoinPlan(self._graph, self._joins, name, left, right, within=within, partitions=partitions)
        if not self._joins.runs(name):
            self._joins.remember(plan.record)
        return plan

    def explain_join(self, name: str) -> JoinExplanation:
        """Return what the join plan with this name does, and the measured distribution of its keys.

        :raises WiringError: if no join with this name was planned
        """
        return self._joins.get(name).explain(self._graph)

    def _merge(
        self, kind: str, config: dict[str, Any], sources: Sequence[Route[Any]], sides: dict[str, Route[Any]]
    ) -> Pipeline[Any, Operator]:
        ports = tuple(Port(number, source) for number, source in enumerate(sources) if number)
        stage = Stage(kind, config, ports, sides)
        return Pipeline(self._graph, sources[0], (stage,), label=kind)


def _some(routes: Sequence[Route[Any]], what: str) -> None:
    if not routes:
        raise WiringError(f"there are no {what}", fix="pass at least one", item=what)
    if len({r.address for r in routes}) != len(routes):
        raise WiringError(f"a route occurs twice in {what}", fix="pass each route once", item=what)
