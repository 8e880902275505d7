"""`LivePipeline`: a pipeline that runs in the node's graph. It has no offset, and saves nothing."""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.part import Part, edges_of
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_core.operators.ends import ConsumerArguments
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import Supervised
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus
from meshfold_native import OperatorInfo, waiting_in

__all__ = ("LiveDefinition", "LivePipeline", "reject_consumer_options")

_log = get_logger("meshfold.node")


@dataclass(frozen=True, slots=True)
class LiveDefinition:
    """What `Node.pipe` or `Node.pipeline` has declared."""

    label: str
    inputs: tuple[Route[Any], ...]
    outputs: tuple[Route[Any], ...]
    #: installs it with an empty state
    build: Callable[[Graph], object]
    #: the names of the operators of its actors
    actors: frozenset[str] = frozenset()
    #: the routes that it writes only for itself
    private_routes: frozenset[Route[Any]] = frozenset()

    def install(self, graph: Graph) -> Part:
        """Install it. After an error, nothing is installed."""
        with graph.part("pipeline") as part:
            self.build(graph)
        return part


def reject_consumer_options(definition: LiveDefinition, options: ConsumerArguments) -> None:
    """Raise `WiringError` if an option is set, because each of them needs an offset or a checkpoint."""
    if given := [name for name, value in options.items() if value is not None and value is not False]:
        raise WiringError(
            f"{definition.inputs[0].text} has no history, so {given[0]}= does not apply",
            fix=f'remove {given[0]}= to run the pipeline in memory, or declare the route with retention="7d"',
            item=given[0],
        )


class LivePipeline(Supervised, Consumer):
    """A part of the node's graph. Its counters are those of this run."""

    def __init__(self, node: str, scope: Scope, graph: Graph, definition: LiveDefinition) -> None:
        super().__init__(scope, f"the pipeline {definition.label}")
        self.name = definition.label
        self._definition = definition
        self._node = node
        self._graph = graph
        self._part: Part | None = None
        #: Held while actors start or stop, so that they cannot start after the pipeline was closed.
        self._changing = threading.Lock()

    def adopt(self, part: Part) -> None:
        """Run a pipeline without actors, which is installed already.

        It continues while the node stops, so it also processes what the handlers publish last.
        """
        self._part = part
        self._become_ready()

    def start_actors(self, on_started: Callable[[], object]) -> None:
        """Install a pipeline with actors. That happens in a thread, because an actor may load a model."""

        async def start() -> None:
            await asyncio.to_thread(self._install)
            on_started()
            self._become_ready()

        self._scope.defer(lambda: asyncio.to_thread(self._stop_actors))
        self._scope.defer(self._become_closed)
        self._scope.spawn_threadsafe("starting its actors", start)

    def _install(self) -> None:
        with self._changing:
            if not self._scope.closing:
                self._part = self._definition.install(self._graph)

    def _stop_actors(self) -> None:
        with self._changing:
            if self._part is None:
                return
            actors = [info.id for info in self._operators() if info.name in self._definition.actors]
            if waiting := sum(waiting_in(self._graph, number) for number in actors):
                _log.warning("the pipeline %s stops while %d events wait for its actors", self.name, waiting)
            self._part.close()

    def _operators(self) -> list[OperatorInfo]:
        numbers = set() if self._part is None else {edge.number for edge in edges_of(self._part)}
        actors = self._definition.actors
        return [info for info in self._graph.operators() if info.id in numbers or info.name in actors]

    @property
    def counters(self) -> dict[str, Any]:
        """See `Consumer.counters`."""
        if self._part is None or self._state == "closed":
            return Counter()
        outputs = self._definition.outputs
        operators = self._operators()
        sinks = {edge.number: edge.sink for edge in edges_of(self._part)}
        published = sum(
            info.emitted for info in operators if info.id in sinks and info.sink in (None, *outputs)
        )
        # An event counts once, however many operators read its route.
        read = dict.fromkeys(self._definition.inputs, 0)
        for edge in self._graph.flow.edges():
            if edge.route in read and (edge.id in sinks or edge.operator in sinks):
                read[edge.route] = max(read[edge.route], edge.counters.delivered)
            if edge.operator is None and sinks.get(edge.id) in outputs:
                published += edge.counters.delivered
        return Counter(
            read=sum(read.values()),
            published=published,
            failed=sum(info.failed for info in operators),
            late=sum(info.dropped.get("late", 0) for info in operators),
        )

    @property
    def running(self) -> tuple[str, ...]:
        """See `Consumer.running`."""
        return ("main",) if self._state == "ready" else ()

    def tasks(self) -> list[TaskStatus]:
        """See `Consumer.tasks`."""
        return [TaskStatus("main", self._node if self.running else None, 0, dict(self.counters))]

    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """See `Consumer.ready`."""
        return Reply(self._wait_ready(to_seconds(timeout, "timeout")), self._loop)

    def close(self) -> Reply[None]:
        """Remove the operators, and stop the actors. Idempotent."""
        if self._part is not None and not self._definition.actors:
            self._become_closed()
            self._part.close()
        return Reply(self._scope.close(), self._loop)
