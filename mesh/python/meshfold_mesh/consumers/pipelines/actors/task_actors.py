"""Starts and halts the actors in the graph of a task, and tells the task what they need of it.

An actor without a queue runs within the step of its events, like a function. An actor with a queue, such as
one that classifies images in a process, finishes its ticks between steps. Each checkpoint contains its queued
ticks, its state and its unsent results. If the node stops while an image is being classified, that tick has
changed nothing and runs again, so the actor must not start before its state is restored.

`InitialEvents` feeds the actors when a network is new, and `FailedTicks` handles their failures.
"""

import threading
from typing import Final

from meshfold_core.concurrency.scope import error_text
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.model.failure_policy import DeadLetter, Retry, Skip
from meshfold_core.operators.operator import installed_actors
from meshfold_mesh.consumers.pipelines.actors.failed_ticks import joined_route
from meshfold_native import declare

__all__ = ("TaskActors",)

_OVERFLOWS: Final = ("overflow_oldest", "overflow_newest", "coalesced")
_WITHOUT_DEAD_LETTERS: Final = (Skip(), DeadLetter(0))


class TaskActors:
    """The actors that are installed in a graph. Each is known by the number of its operator."""

    def __init__(self, graph: Graph, hooks: ConsumerHooks) -> None:
        self._graph = graph
        self._hooks = hooks
        self._actors = actors = installed_actors(graph)
        #: held by `start`, so that `halt` misses no actor that is just starting
        self._lock = threading.Lock()
        #: never reset
        self._is_halted = False
        self.names = frozenset(f"{actor.network}/{actor.name}" for actor in actors)
        self.outputs = {actor.number: actor.output_routes for actor in actors}
        #: the routes that only the networks use, and that are therefore no inputs or outputs of the task
        self.routes = {port for actor in actors for port in actor.port_routes} | hooks.stream_routes
        for joined in (joined_route(actor) for actor in actors if actor.joins_inputs):
            # A dead letter can only be redriven on a route that the graph knows.
            declare(graph, joined)
            self.routes.add(joined)
        #: whether an actor has a queue, and so may do something between two steps
        self.has_workers = any(actor.has_worker for actor in actors)
        #: whether an actor may do more than emit events
        self.has_side_effects = not all(actor.is_native for actor in actors)
        #: The actors whose ticks can finish alone. A tick with a byte stream needs further events
        self.without_streams = [actor for actor in actors if not actor.has_streams]
        #: the native templates, which apply their policies by themselves
        self.templates = {actor.number for actor in actors if actor.is_template}
        #: the actors whose failures do not end a step, because they are skipped and not kept
        self.skipping_failures = [a.number for a in actors if a.on_failure in _WITHOUT_DEAD_LETTERS]
        #: how a step is retried after the failure of an actor that has a policy of its own
        self.policies = {
            actor.number: actor.on_failure if isinstance(actor.on_failure, Retry) else Retry(0)
            for actor in actors
            if isinstance(actor.on_failure, Retry | DeadLetter)
        }

    def start(self) -> None:
        """Start the actors, unless they are halted. It may take long. After a failure, discard the graph.

        :raises WiringError: with `because="start"`, if the method `start` of an actor has raised
        """
        with self._lock:
            while self._hooks.starts and not self._is_halted:
                try:
                    self._hooks.starts.pop(0)()
                except Exception as error:
                    raise WiringError(
                        f"an actor cannot start: {error_text(error)}",
                        fix="fix the cause; the consumer retries automatically",
                        item=self._graph.name,
                        because="start",
                    ) from error

    def halt(self) -> None:
        """Prevent the actors from starting another tick.

        It waits for `start`. Closing the graph then stops their threads and processes.
        """
        self._is_halted = True
        with self._lock:
            self._hooks.starts.clear()
            while self._hooks.interrupts:
                self._hooks.interrupts.pop()()
            for actor in self._actors:
                actor.halt_worker()

    def check_retries(self) -> None:
        """Clear the problems of the actors that are no longer waiting to retry a tick."""
        for check in list(self._hooks.retrying.values()):
            check()

    def report_drops(self) -> None:
        """Warn of the events that lossy connections have dropped in this run."""
        for edge in self._graph.flow.edges() if self._actors else ():
            dropped = edge.counters.dropped
            count = sum(dropped.get(reason, 0) for reason in _OVERFLOWS) if edge.kind == "connect" else 0
            if count:
                self._graph.problems.report(
                    f"dropped by {edge.name}",
                    f"the connection {edge.name} has dropped {count} events since the consumer started",
                    fix="make its reader faster, or remove its flow policy",
                    severity="warning",
                )
