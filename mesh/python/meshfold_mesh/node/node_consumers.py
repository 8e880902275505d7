"""`NodeConsumers`: declares the handlers, pipelines, queues and connectors of a node.

It decides where each one runs. On an ordinary node, that is the node's own session. If the node has replicas,
handlers and unpartitioned pipelines must run only once, so they are passed to `ReplicaConsumers`.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.position import ParsedPosition
from meshfold_core.model.route import Route
from meshfold_core.operators.ends import ConsumerArguments
from meshfold_core.operators.pipeline import Pipeline
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.live import Bridge
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.node.node_routes import NodeRoutes
from meshfold_mesh.node.processing.declared_names import DeclaredNames
from meshfold_mesh.node.processing.live_pipeline import LiveDefinition, reject_consumer_options
from meshfold_mesh.node.processing.node_pipeline import NodePipeline
from meshfold_mesh.node.processing.pipeline_ends import NodePipelineEnds
from meshfold_mesh.node.processing.pipeline_runner import PipelineRunner
from meshfold_native import offer_corrections

if TYPE_CHECKING:
    from meshfold_core.ports.connectors import Sink, Source
    from meshfold_mesh.connectors.options import SinkOptions, SourceOptions
    from meshfold_mesh.connectors.registry import ConnectorRegistry
    from meshfold_mesh.consumers.options import ConsumerOptions
    from meshfold_mesh.consumers.pipelines.graph_definition import GraphDefinition
    from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
    from meshfold_mesh.consumers.queues.settings import QueueSettings
    from meshfold_mesh.consumers.queues.work_queue import WorkQueue
    from meshfold_mesh.delivery.handler_spec import HandlerSpec
    from meshfold_mesh.node.session import Session

__all__ = ("NodeConsumers",)


class NodeConsumers:
    """Starts what `Node` has validated, as soon as the node is connected. It is thread-safe."""

    def __init__(self, lifecycle: NodeLifecycle, routes: NodeRoutes) -> None:
        self._lifecycle = lifecycle
        self._routes = routes
        #: guards the parts that are created on first use, which can happen in any thread
        self._lock = threading.Lock()
        self._pipes: PipelineRunner | None = None
        self._names = DeclaredNames()

    def handler(self, r: Route[Any], spec: HandlerSpec, options: ConsumerOptions | None) -> Bridge | Consumer:
        """Declare a handler. See `Node.on`.

        :param options: None for a live or `latest` route, whose handler has no offset
        """

        def start(session: Session) -> Bridge | Consumer:
            replica = self._lifecycle.replica
            if replica is None:
                return session.run_handler(r, spec, options)
            return replica.handlers.add(session, r, spec, options)

        name = f"{spec.name} of {r.text}" if options is None else options.name
        return self._lifecycle.declare(
            f"the handler {spec.name}",
            lambda session: self._names.claim(
                name, "handler", partial(start, session), is_unique=options is not None
            ),
        )

    def pipe[T](self, r: Route[T]) -> Pipeline[T, Consumer]:
        """See `Node.pipe`."""
        graph = self._lifecycle.graph
        is_replica = self._lifecycle.replica is not None
        return NodePipeline(
            graph, r, ends=NodePipelineEnds(graph, self._declare, self._declare_once, is_replica)
        )

    def pipeline(self, options: ConsumerOptions, tasks: Sequence[GraphDefinition]) -> Consumer:
        """Declare a consumer that runs a graph for each of its tasks. See `Node.pipeline`."""
        return self._declare_once(
            f"the consumer {options.name}",
            lambda pipes: pipes.start_consumer(options, tasks),
            lambda _: options.partitions is None,
        )

    def pipeline_in_memory(self, name: str, wiring: OperatorWiring, options: ConsumerArguments) -> Consumer:
        """Declare a function that only live inputs drive. See `Node.pipeline`."""
        live = LiveDefinition(
            name, wiring.live_inputs, wiring.outputs, wiring.build, wiring.actors, wiring.private_routes
        )
        reject_consumer_options(live, options)
        return self._declare_once(
            f"the consumer {name}",
            lambda pipes: pipes.start_live(live),
            lambda pipes: pipes.must_run_once(live),
        )

    def queue(self, options: ConsumerOptions, settings: QueueSettings, *, host: bool) -> WorkQueue[Any]:
        """See `Node.queue`."""

        def declare(session: Session) -> WorkQueue[Any]:
            start = partial(self.pipes(session).start_consumer, options) if host else None
            return session.consumer_runtime.queues.declare(settings, start)

        return self._lifecycle.declare(f"the queue {options.name}", declare, consumer=options.name)

    def source(self, name: str, source: Source, options: SourceOptions) -> Bridge:
        """See `Node.source`."""
        return self._lifecycle.declare(
            f"the source {name}", lambda session: self._connectors(session).source(source, options)
        )

    def sink(self, name: str, sink: Sink, options: SinkOptions) -> Consumer:
        """See `Node.sink`."""
        return self._lifecycle.declare(
            f"the sink {name}",
            lambda session: self._connectors(session).sink(sink, options, session.start_handler),
            consumer=name,
        )

    def stream[T](
        self, r: Route[T], start: ParsedPosition, capacity: int, *, provisional: bool, corrections: bool
    ) -> EventStream[T]:
        """See `Node.stream`, for a position other than `now`. Like a pipeline, it has a reader of its own."""
        from meshfold_mesh.durable.options import ReadOptions

        if not r.has_history:
            raise WiringError(
                f"{r.text} does not store its events, so since= does not apply",
                fix='declare the route with retention="7d"',
                item="since",
            )
        options = ReadOptions("at_least_once", start, corrections)
        label = f"the stream of {r.text}"
        graph = Graph(name=self._lifecycle.graph.name)
        try:
            stream = graph.stream(r, capacity=capacity, provisional=provisional)
            if corrections:
                offer_corrections(graph, stream.number)
            self._lifecycle.declare(
                label,
                lambda session: self.pipes(session).replay(
                    label, [r], graph, options, lambda: not graph.flow.edges()
                ),
            )
        except BaseException:
            graph.close()
            raise
        return stream

    def pipes(self, session: Session) -> PipelineRunner:
        """Return the runner of this node's pipelines."""
        with self._lock:
            self._pipes = self._pipes or PipelineRunner(
                me=session.me,
                trust=session.trust,
                scope=session.scope,
                share=partial(self._routes.ensure_shared, declares_writer=True),
                read=partial(self._routes.ensure_read, session=session),
                check=session.presence.inputs,
                store=session.store,
                consumer_runtime=session.consumer_runtime,
            )
            return self._pipes

    def _declare[T](self, what: str, start: Callable[[PipelineRunner], T]) -> T:
        return self._lifecycle.declare(what, lambda session: start(self.pipes(session)))

    def _declare_once(
        self,
        what: str,
        start: Callable[[PipelineRunner], Consumer],
        is_once: Callable[[PipelineRunner], bool],
    ) -> Consumer:
        """Declare a pipeline. If `is_once` returns true, only one replica at a time runs it.

        :param what: `the consumer NAME`, or the label of a pipeline of `Node.pipe` that runs in memory
        """
        name = what.removeprefix("the consumer ")

        def declare(session: Session) -> Consumer:
            pipes = self.pipes(session)
            replica = self._lifecycle.replica
            if replica is not None and is_once(pipes):
                return replica.handlers.add_pipeline(session, what, start)
            return start(pipes)

        return self._lifecycle.declare(
            what,
            lambda session: self._names.claim(
                name, "pipeline", partial(declare, session), is_unique=name != what
            ),
            consumer=name,
        )

    def _connectors(self, session: Session) -> ConnectorRegistry:
        from meshfold_mesh.connectors.registry import ConnectorRegistry

        if self._lifecycle.replica is not None:
            raise WiringError(
                "each replica would run the connector",
                fix="run the connector on a node without replicas, or on several nodes with failover=True",
                item="replicas",
            )
        with self._lock:
            reporter = session.reporter
            reporter.connectors = reporter.connectors or ConnectorRegistry(
                me=session.me,
                trust=session.trust,
                scope=session.handler_scope,
                routes=session.store.routes,
                share=self._routes.share,
                reading_writer=lambda route: session.readings.writer(route),
                write_servers=session.bridges.write_servers,
                election=self._lifecycle.election,
                voters=session.voter_client,
                policy_sync=session.policy_sync,
            )
            return reporter.connectors
