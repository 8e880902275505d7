"""Runs the pipelines of `Node.pipe` and `Node.pipeline`, reads their inputs and shares their outputs.

| a pipeline with | runs |
|---|---|
| a durable input and outputs | as a consumer (`consumers/pipelines`) |
| a durable input and a stream | in a separate graph, from the position `since` |
| only live inputs | in memory, in the node's graph |
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import WiringError, WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.kernel.part import Part
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.live import Bridge
from meshfold_mesh.node.devices.pipeline_outputs import require_own_devices
from meshfold_mesh.node.failure_log import FailureLog
from meshfold_mesh.node.processing.live_pipeline import LiveDefinition, LivePipeline
from meshfold_native import push_events

if TYPE_CHECKING:
    from meshfold_mesh.consumers.options import ConsumerOptions
    from meshfold_mesh.consumers.pipelines.graph_definition import GraphDefinition
    from meshfold_mesh.consumers.task_consumer import TaskConsumer
    from meshfold_mesh.durable.lazy_log import LazyLog
    from meshfold_mesh.durable.options import ReadOptions
    from meshfold_mesh.durable.subscriptions.graph_reader import GraphReader
    from meshfold_mesh.member.this_node import ThisNode
    from meshfold_mesh.member.trust import MeshTrust
    from meshfold_mesh.node.declaration_check import DeclarationCheck
    from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime

__all__ = ("PipelineRunner", "is_private", "withhold_retained")

#: Seconds between two checks whether a stream was closed.
CLOSED_S: Final = 2.0


def is_private(route: Route[Any]) -> bool:
    """Return whether a route stays in its process."""
    return route.addr.layer in ("internal", "ephemeral")


def withhold_retained(share: Bridge) -> None:
    """Stop sending retained events to new readers of a live route.

    An actor that restarts would otherwise process them a second time.
    """
    from meshfold_mesh.live.outgoing import OutgoingBridge

    if isinstance(share, OutgoingBridge):
        share.withhold_retained()


class PipelineRunner:
    """The pipelines of one node. Thread-safe.

    :param share: shares a route, unless it is already shared
    :param read: reads a route into the node's graph, unless it is already read
    :param check: compares the inputs with their declarations
    :param store: the durable log, which is loaded only if a pipeline has a durable input
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        share: Callable[[Route[Any]], Bridge],
        read: Callable[[Route[Any]], object],
        check: DeclarationCheck,
        store: LazyLog,
        consumer_runtime: ConsumerRuntime,
    ) -> None:
        self._me = me
        self._trust = trust
        self._scope = scope
        self._share = share
        self._read = read
        self._check = check
        self._store = store
        self._consumer_runtime = consumer_runtime
        #: the addresses of the outputs that pipelines publish in the node's graph
        self._written: set[str] = set()
        #: the pipeline that has each private route of the node's graph
        self._private_routes = WeakValueDictionary[Route[Any], LivePipeline]()

    def must_run_once(self, pipeline: LiveDefinition) -> bool:
        """Return whether each replica would publish the same results of a pipeline with live inputs.

        :raises GrantDenied: if so, and this node may not read an input
        :raises WiringError: if so, and an input stays in this process
        """
        inputs = pipeline.inputs
        private = [route for route in inputs if is_private(route)]
        is_own = len(private) == len(inputs) and self._written.isdisjoint(route.address for route in inputs)
        if is_own or all(map(is_private, pipeline.outputs)):
            return False
        if private:
            raise WiringError(
                f"each replica has its own {private[0].text}, and would publish every result on"
                f" {pipeline.outputs[0].text}",
                fix="make it one pipeline whose inputs are routes of the mesh",
                item=private[0].text,
            )
        for route in inputs:
            self._trust.require(Action.META_READ, route)
        return True

    def start_consumer(self, options: ConsumerOptions, tasks: Sequence[GraphDefinition]) -> TaskConsumer:
        """Run the tasks of a pipeline or a queue. It raises the errors of `Node.pipeline`."""
        from meshfold_mesh.consumers.pipelines.analysis.read_time import is_read_time

        inputs = [route for route in tasks[0].live_inputs if not is_read_time(route)]
        outputs = tasks[0].outputs
        require_own_devices(self._me.graph, outputs)
        for route in inputs:
            if route.latest:
                self._trust.require(Action.META_READ, route)
        self._connect(
            [route for route in inputs if not route.latest],
            [route for route in outputs if not route.has_history],
        )
        for route in outputs:
            # With failover, its tasks may never run here.
            if (shared := self._store.shared(route.address)) is not None:
                shared.withdraw_writer()
        for port in tasks[0].remote_ports:
            if port.is_output and not port.route.is_durable:
                withhold_retained(self._share(port.route))
        consumer = self._consumer_runtime.consumers.start(options, tasks)
        for route in (*tasks[0].inputs, *(route for route in inputs if route.latest)):
            self._check.add(route, lambda: consumer.state == "closed")
        self._check.add_consumer(
            options.name, (*tasks[0].inputs, *inputs), lambda: consumer.state == "closed"
        )
        return consumer

    def start_live(self, pipeline: LiveDefinition, part: Part | None = None) -> Consumer:
        """Run a pipeline with live inputs in the node's graph.

        It raises the errors of `Node.pipe` and `Node.pipeline`.

        :param part: the pipeline, if it is already installed in that graph. It is closed after an error
        """
        self._require_own_routes(pipeline)
        if part is None and not pipeline.actors:
            part = pipeline.install(self._me.graph)
        try:
            remote = self._share_outputs(pipeline.inputs, pipeline.outputs)
        except BaseException:
            if part is not None:
                part.close()
            raise
        consumer = LivePipeline(self._me.name, self._scope, self._me.graph, pipeline)
        self._private_routes.update(dict.fromkeys(pipeline.private_routes, consumer))
        if part is None:
            consumer.start_actors(partial(self._read_soon, remote))
        else:
            consumer.adopt(part)
            self._read_soon(remote)
        self._check.add_consumer(pipeline.label, pipeline.inputs, lambda: consumer.state == "closed")
        return consumer

    def _require_own_routes(self, pipeline: LiveDefinition) -> None:
        for route in sorted(pipeline.private_routes, key=lambda route: route.address):
            if (other := self._private_routes.get(route)) is not None and other.state != "closed":
                raise WiringError(
                    f"{other.name} and {pipeline.label} both run in the node's graph, so they would mix their"
                    f" events on {route.text}",
                    fix="give the route, or its network, another name in one of them",
                    item=route.text,
                )

    def _connect(self, inputs: Sequence[Route[Any]], outputs: Sequence[Route[Any]]) -> None:
        self._read_soon(self._share_outputs(inputs, outputs))

    def _share_outputs(self, inputs: Sequence[Route[Any]], outputs: Sequence[Route[Any]]) -> list[Route[Any]]:
        """Check the grants, share the outputs, and return the inputs that come from other nodes."""
        require_own_devices(self._me.graph, outputs)
        remote = [route for route in inputs if not is_private(route) and route.address not in self._written]
        for route in remote:
            self._trust.require(Action.META_READ, route)
        for route in outputs:
            if not is_private(route):
                self._share(route)
                if (stored := self._store.shared(route.address)) is not None:
                    stored.send_promptly()
        self._written.update(route.address for route in outputs)
        return remote

    def _read_soon(self, remote: Sequence[Route[Any]]) -> None:
        """Read inputs in the next turn of the event loop, so that all pipelines get the first event."""
        for route in remote:
            self._scope.call_soon_threadsafe(partial(self._read_if_remote, route))

    def _read_if_remote(self, route: Route[Any]) -> None:
        if not self._scope.closing and route.address not in self._written:
            self._read(route)

    def replay(
        self,
        label: str,
        routes: Sequence[Route[Any]],
        graph: Graph,
        options: ReadOptions,
        is_closed: Callable[[], bool],
    ) -> None:
        """Feed routes to a graph that has only one stream, with or without a pipeline, until that is closed.

        It raises the errors of `Pipeline.stream` of `Node.pipe`.
        """
        from meshfold_mesh.consumers.pipelines.analysis.read_time import is_read_time

        inputs = [route for route in dict.fromkeys(routes) if not is_read_time(route)]
        stored = [route for route in inputs if route.is_durable]
        live = [route for route in inputs if not route.is_durable]
        for route in stored:
            self._trust.require(Action.META_READ, route)
        self._connect(live, ())
        scope = self._scope.child(label)
        scope.defer(graph.close)
        for route in stored:
            self._check.add(route, lambda: scope.closing)
        for route in live:
            scope.defer(self._me.graph.observe(route, partial(_push, graph), provisional=True).close)
        read_times = [route for route in routes if is_read_time(route)]

        def close_if_unread() -> None:
            if is_closed():
                scope.close_soon()

        def start() -> None:
            scope.every("waiting for its end", CLOSED_S, close_if_unread, at_once=False)
            self._read_stored(scope, graph, options, stored, read_times)

        scope.call_soon_threadsafe(start)

    def _read_stored(
        self,
        scope: Scope,
        graph: Graph,
        options: ReadOptions,
        stored: Sequence[Route[Any]],
        read_times: Sequence[Route[int]],
    ) -> None:
        from meshfold_mesh.consumers.pipelines.analysis.read_time import publish_read_time

        def tell(read_ns: int) -> None:
            for route in read_times:
                with contextlib.suppress(WouldBlock):
                    graph.try_publish(route, read_ns)

        FailureLog(self._me.name, graph).start(scope, self._me.reporting)
        replayed: list[Route[Any]] = []
        for route in stored:
            if not route.has_history:
                self._store.routes.read_latest(scope, route, graph)
            elif not any(other != route and other.addr.covers(route.addr) for other in stored):
                replayed.append(route)
        readers = self._store.routes.replay(scope, replayed, graph, options)
        if read_times:
            scope.spawn("publishing the read time", publish_read_time(tell, partial(_read_until_s, readers)))


def _push(graph: Graph, event: Event[Any]) -> None:
    push_events(graph, event.route, [event])


def _read_until_s(readers: Sequence[GraphReader]) -> float | None:
    times = [reader.read_until_s for reader in readers]
    return None if None in times else min(time or 0.0 for time in times)
