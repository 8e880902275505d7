"""The task that runs the operators which a function of the application installs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Any, Final

from meshfold._native import (
    StageInfo,
    known_routes,
    pack_event,
    published,
    push_events,
    restore,
    take_failed,
    wants_progress,
    watch_failed,
)
from meshfold.core import Event, Graph, ManualClock, Route
from meshfold.core.actors.runtime.installed import installed_actors
from meshfold.core.concurrency.async_functions import is_async
from meshfold.core.errors import DecodeError, SchemaMismatch, WiringError
from meshfold.core.logs import get_logger
from meshfold.mesh.consumers.checkpoints.records import SavedParts
from meshfold.mesh.consumers.options import ConsumerOptions
from meshfold.mesh.consumers.pipelines.packed import convert_event, described, split_described
from meshfold.mesh.consumers.pipelines.program import SavedOperators
from meshfold.mesh.consumers.pipelines.task import Clearing, Task, TaskContext, TaskSpec
from meshfold.mesh.member.work_names import TaskName
from meshfold.security.capability import pattern_overlap

__all__ = ("Build", "OperatorWiring", "OperatorsTask", "main_spec")

_log = get_logger("meshfold.mesh")

#: Installs operators in a graph.
Build = Callable[[Graph], object]
#: The latest event of a route is saved only up to this size. Operators save the values that they need themselves.
LATEST_BYTES_MAX: Final = 256 * 1024
_LATEST: Final = "latest "


@dataclass(frozen=True, slots=True)
class OperatorWiring:
    """A function that installs operators, and the routes that they use."""

    build: Build
    inputs: tuple[Route[Any], ...]
    outputs: tuple[Route[Any], ...]
    routes: tuple[Route[Any], ...]
    #: whether a saved state that does not fit is dropped. Otherwise the work fails
    afresh: bool = False
    #: returns further counters
    measure: Callable[[Graph], Mapping[str, int]] | None = None
    #: the inputs that a stage on event time reads
    timed_inputs: tuple[Route[Any], ...] = ()
    #: the ports and reports of its networks of actors. Their latest events are not saved
    inner: frozenset[Route[Any]] = frozenset()
    #: whether a stage gives events another key
    changes_keys: bool = False
    #: the inputs without a history. `inputs` has the others
    live_inputs: tuple[Route[Any], ...] = ()

    @classmethod
    def of(
        cls,
        name: str,
        build: Build,
        outputs: Iterable[Route[Any]] | None,
        *,
        afresh: bool = False,
        inputs: Iterable[Route[Any]] | None = None,
    ) -> OperatorWiring:
        """Call the function on an empty graph, to see what it installs.

        :param inputs: None is all routes of the mesh that it reads
        :raises WiringError: if it reads no durable route, or installs something whose state cannot be saved
        """
        if is_async(build):
            raise WiringError(f"the function of {name} is async", fix="use a plain function", item=name)
        with Graph(clock=ManualClock()) as graph:
            with graph.part("work") as part:
                build(graph)
            _refuse_queues(name, graph)
            inner = _routes_of_networks(name, graph)
            public = [r for r in part.output_routes if _is_public(r) and r not in inner]
            written = tuple(public if outputs is None else outputs)
            public = [r for r in part.input_routes if _is_public(r) and r not in (*written, *inner)]
            read = tuple(dict.fromkeys(public if inputs is None else inputs))
            live = tuple(r for r in read if not r.has_history)
            inputs = tuple(r for r in read if r.has_history)
            if live and not inputs:
                raise WiringError(
                    f"{live[0].text} has no history, so {name} would have no offset",
                    fix='declare the route with keep="7d"',
                    item=live[0].text,
                )
            if not inputs:
                raise WiringError(
                    f"{name} reads no route",
                    fix="install operators on the graph that the function gets",
                    item=name,
                )
            _check_placeholders(name, read, written)
            timed = tuple(r for r in inputs if wants_progress(graph, r))
            changes_keys = any(
                _sets_key(stage) for operator in graph.operators() for stage in operator.stages
            )
            routes = tuple(known_routes(graph))
            return cls(build, inputs, written, routes, afresh, None, timed, inner, changes_keys, live)


def _sets_key(stage: StageInfo) -> bool:
    functions: list[str] = stage.config.get("functions", []) if stage.kind == "foreign" else []
    return stage.kind == "key" or any(function.startswith("key ") for function in functions)


def _is_public(route: Route[Any]) -> bool:
    return route.addr.layer not in ("internal", "ephemeral")


def _routes_of_networks(name: str, graph: Graph) -> frozenset[Route[Any]]:
    """Return the ports and the reports of the networks in a graph. Their actors must run in the turn of their events."""
    routes = {r for r in known_routes(graph) if r.addr.plane == "debug"}
    for actor in installed_actors(graph):
        if actor.member.run not in ("inline", "native"):
            raise WiringError(
                f"the actor {actor.name} runs in a {actor.member.run}, whose results {name} could not commit with their inputs",
                fix="add it with run='inline'",
                item=name,
            )
        routes.update(actor.wiring.routes.values())
    return frozenset(routes)


def _check_placeholders(name: str, inputs: Sequence[Route[Any]], outputs: Sequence[Route[Any]]) -> None:
    for output in outputs:
        if output.placeholders:
            raise WiringError(
                f"{name} cannot write {output.text}, which has placeholders",
                fix="write one route: each result has the name as its key",
                item=output.text,
            )
    for first, second in combinations(inputs, 2):
        if pattern_overlap(first.addr.pattern, second.addr.pattern):
            raise WiringError(
                f"{name} reads {first.text} and {second.text}, which have events in common",
                fix="read one route with placeholders, and filter by the key",
                item=second.text,
            )


def _refuse_queues(name: str, graph: Graph) -> None:
    queued = {row.edge for row in graph.flow.credit()}
    for edge in graph.flow.edges():
        # The reports of a network wait in a stream that no result depends on.
        if edge.id in queued and edge.operator is None and not edge.name.startswith("stream debug."):
            raise WiringError(
                f"{edge.name} has a queue, whose events {name} would lose in a takeover",
                fix="use operators and observers without `capacity`, or `node.queue`",
                item=name,
            )


def main_spec(options: ConsumerOptions, wiring: OperatorWiring) -> TaskSpec:
    """Return the only task of a pipeline without partitions."""
    return TaskSpec(
        TaskName(options.name, "main"),
        lambda context: OperatorsTask(context, wiring),
        wiring.inputs,
        wiring.outputs,
        wiring.routes,
        "a pipeline without partitions",
        options.state_bytes,
        live_inputs=wiring.live_inputs,
        acknowledges=True,
        start=options.reading(),
    )


class OperatorsTask(Task):
    """Its state is that of each operator, by name, and the latest event of each route."""

    def __init__(self, context: TaskContext, wiring: OperatorWiring) -> None:
        super().__init__(context)
        self._is_cleared = False
        self._graph = context.graph
        self._counters = context.counters
        self._wiring = wiring
        self._routes = dict.fromkeys((*wiring.routes, *wiring.outputs))
        self._failures = 0
        self._late = 0
        wiring.build(self._graph)
        self._operators = SavedOperators(self._graph, context.saved, afresh=wiring.afresh)
        if self._operators.dropped:
            self._counters["states_dropped"] += self._operators.dropped
        for route in self._routes:
            if (event := context.saved.get(_LATEST + route.address)) is not None:
                self._restore_latest(route, *split_described(event))

    def _restore_latest(self, route: Route[Any], description: bytes, event: bytes) -> None:
        try:
            converted = convert_event(event, route.schema.converter(description))
        except (SchemaMismatch, DecodeError) as error:
            _log.warning(
                "%s begins without the latest event of %s: %s", self._graph.name, route.text, error.what
            )
        else:
            restore(self._graph, route, [converted], 0)

    def take(self, route: Route[Any], events: list[Event[Any]]) -> None:
        """Deliver events of one producer to the operators. One that makes an operator fail becomes a dead letter."""
        graph = self._graph
        source = route.addr.tag, events[0].producer, events[0].incarnation
        self._counters["read"] += len(events)
        watch_failed(graph, *source)
        if refused := push_events(graph, route, events):
            self._counters["refused"] += refused
        if failed := take_failed(graph, *source):
            for event in events:
                if event.seq in failed:
                    self.bury(event, route.schema.description, failed[event.seq], attempts=1)

    def late_events(self) -> int:
        """Return how many events its operators have dropped as late since it was made."""
        return sum(operator.dropped.get("late", 0) for operator in self._graph.operators())

    def clear(self, clearing: Clearing) -> None:
        """Save no operator any more."""
        self._is_cleared = True

    def save(self, *, whole: bool) -> SavedParts:
        """Return the state.

        :raises WiringError: if an operator's state cannot be saved, or events were published that would reach nobody
        """
        graph = self._graph
        parts = self._operators.save(whole=whole)
        for route in known_routes(graph):
            if route in self._wiring.inner:
                continue
            if route in self._routes and (event := graph.latest(route)) is not None:
                if event.payload_size <= LATEST_BYTES_MAX and not route.placeholders:
                    parts[_LATEST + route.address] = described(route, pack_event(event))
            elif route not in self._routes and published(graph, route):
                raise WiringError(
                    f"{graph.name} published on {route.text}, which is not one of its outputs",
                    fix="list all output routes in `outputs`",
                    item=route.text,
                )
        self._count()
        return {} if self._is_cleared else parts

    def _count(self) -> None:
        count, last = self._graph.failures()
        if count > self._failures:
            if count.bit_length() > self._failures.bit_length():
                _log.warning("%s, failure %d: %s: %s", self._graph.name, count, *last[-1])
            self._counters["failed"] += count - self._failures
            self._failures = count
        if (late := self.late_events()) > self._late:
            self._counters["late"] += late - self._late
            self._late = late
        if self._wiring.measure is not None:
            for name, value in self._wiring.measure(self._graph).items():
                self._counters[name] = value
