"""`Session`: holds the components of a connected node, which `assembly/` creates and starts, and stops them.

At shutdown, it flushes the bridges, sends a final heartbeat, drains the transport, saves its state, and
closes the control log.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.graph import Graph
from meshfold_core.kernel.queue_note import QueueNote
from meshfold_core.model.position import ParsedPosition
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.shutdown import Running
from meshfold_mesh.base.unawaited_errors import log_unawaited_errors
from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.live import Bridge, Publisher, Subscriber
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.payloads.client import PayloadClient
from meshfold_mesh.live.payloads.server import PayloadServer
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment import Enrolment
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.assembly.base import BaseParts, Stages
from meshfold_mesh.node.assembly.introspection import Introspection
from meshfold_mesh.node.assembly.joining import Joining
from meshfold_mesh.node.assembly.live import create_live_parts
from meshfold_mesh.node.assembly.presence import create_presence
from meshfold_mesh.node.dead_letter_log import DeadLetterLog
from meshfold_mesh.node.introspection.span_attributes import span_attributes
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.protocol.invocations import INVOKE
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.rpc.write_client import WriteClient
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_native import notes

if TYPE_CHECKING:
    from meshfold_mesh.consumers.consumer import Consumer
    from meshfold_mesh.consumers.handlers.handler_runner import HandlerDefinition
    from meshfold_mesh.consumers.options import ConsumerOptions
    from meshfold_mesh.delivery.handler_spec import HandlerSpec
    from meshfold_mesh.durable.options import ReadOptions
    from meshfold_mesh.node.appender import Appender
    from meshfold_mesh.node.corrector import Corrector
    from meshfold_mesh.node.node_readings import NodeReadings
    from meshfold_mesh.node.processing.calls import Calls
    from meshfold_mesh.node.tokens.authenticator import Authenticator
    from meshfold_mesh.sites.parts import LinkParts

__all__ = ("Session",)


#: Seconds that the program of a failed node has to exit its block. After that, the node closes itself.
LEAVE_S: Final = 5.0


class _Clients(NamedTuple):
    """The clients that send requests to the owners of routes."""

    writes: WriteClient
    payloads: PayloadClient


class Session:
    """The running components of one node.

    Only `Node` and its delegates use the session. Other components receive only the objects that they need.

    :param fail: interrupts the node's `with` block with the error of a failed component
    """

    def __init__(
        self,
        name: str,
        context: Context,
        enrolment: Enrolment,
        graph: Graph,
        telemetry: TelemetrySettings,
        *,
        quiet: bool = False,
        fail: Callable[[BaseException], None],
    ) -> None:
        me = self.me = ThisNode(name, context, enrolment, graph, quiet=quiet)
        directory = Directory(enrolment.trust, me.clock)
        diagnostics = self.diagnostics = Diagnostics(me, directory, telemetry)
        trust = self.trust = MeshTrust(me, enrolment, directory, diagnostics)
        sealing = self.sealing = Sealing(me, trust)
        connection = self.connection = BrokerConnection(me, trust.known_voters)
        connection.transport.on_event(diagnostics.refusals.on_transport_event)

        #: owns all tasks and cleanups of the node
        self.scope = Scope(
            name,
            diagnostics.problems,
            exceptions=diagnostics.exceptions,
            on_failure=partial(self._on_failure, fail),
        )
        self._has_closed = asyncio.Event()
        self.scope.defer(self._has_closed.set)
        self.scope.defer(log_unawaited_errors)
        self.scope.defer(lambda: asyncio.to_thread(diagnostics.recorder.close))
        stages = self._stages = Stages(*map(self.scope.child, Stages._fields))
        #: False once the components that run application code have closed
        self.is_usable = True
        stages.work.defer(self._end_use)
        bridges = self.bridges = Bridges()
        diagnostics.recorder.attributes = span_attributes(
            diagnostics.recorder.attributes, context, directory, trust.book, connection.subjects, bridges
        )

        requester = self.requester = Requester(me, trust, sealing, connection)
        responder = self.responder = Responder(
            me, trust, sealing, connection, diagnostics.refusals, stages.presence.child("queries")
        )
        self.policy_sync = PolicySync(
            me, trust, sealing, connection, diagnostics, stages.state.child("policy")
        )
        self.voter_client = VoterClient(
            me, trust.known_voters, directory, requester, responder, self.policy_sync.voter_list
        )
        clock_check = ClockCheck(me, trust, requester, responder)
        base = BaseParts(
            me,
            trust,
            sealing,
            connection,
            diagnostics,
            requester,
            responder,
            self.voter_client,
            self.policy_sync,
            clock_check,
            bridges,
            stages,
        )
        self.voter = base.create_voter_role()
        # The live components stop in reverse order, so the bridges are flushed after the others have
        # delivered their remaining events.
        bridge_scope = stages.live.child("bridges")
        stages.live.defer(partial(_close_bridges, bridge_scope))
        self.presence = create_presence(base, self.voter)
        self.policy_sync.on_policy(lambda record: bridges.wake())
        self.bridge_factory, writes = create_live_parts(base, self.presence, bridge_scope)
        self.store = self._create_store()
        payloads = PayloadClient(
            me=me,
            refusals=diagnostics.refusals,
            trust=trust,
            requester=requester,
            voters=self.voter_client,
            members=self.presence.discovery,
            store=self.store,
            link_runner=writes.link_runner,
        )
        stages.work.defer(payloads.close)
        self.clients = _Clients(writes, payloads)
        self.consumer_runtime = self._create_consumer_runtime()
        self._dead_letters = DeadLetterLog(name, self.consumer_runtime.dead_letter_rows)
        stages.handlers.defer(self.consumer_runtime.close_early)
        bridges.on_producer_ended(self.consumer_runtime.producer_ended)
        electorate = self.consumer_runtime.electorate
        me.reporting.needs += (electorate.campaigns, electorate.leads, self.bridge_factory.rule.has_own_grace)
        me.reporting.only_writes = self._only_writes
        introspection = Introspection(base, self.presence, self.voter, self.store, self.consumer_runtime)
        self.reporter = introspection.reporter
        self.revisions = introspection.revisions
        self.queries = introspection.queries
        self.inspector = introspection.inspector
        responder.serve_in_parts(INVOKE, lambda caller, calls, parts: self.calls.answer(caller, calls, parts))
        PayloadServer(
            me=me,
            trust=trust,
            audit=diagnostics.audit,
            responder=responder,
            policy_sync=self.policy_sync,
            bridges=bridges,
            rule=self.bridge_factory.rule,
        )
        self._joining = Joining(
            base, self.presence, self.voter, self.store, introspection.summarizer, self._dead_letters
        )

    def _only_writes(self) -> bool:
        """See `ReportingRate.only_writes`. Live routes and elections are among its `needs`."""
        serves = self.reporter.has_links or "authenticator" in vars(self)
        return self.store.has_outboxes and not (
            self.bridges.stored or self.consumer_runtime.is_used or serves
        )

    def _create_store(self) -> LazyLog:
        return LazyLog(
            me=self.me,
            trust=self.trust,
            sealing=self.sealing,
            connection=self.connection,
            diagnostics=self.diagnostics,
            requester=self.requester,
            responder=self.responder,
            voter_client=self.voter_client,
            policy_sync=self.policy_sync,
            bridges=self.bridges,
            live=self.bridge_factory,
            scope=self._stages.durable,
        )

    def _create_consumer_runtime(self) -> ConsumerRuntime:
        return ConsumerRuntime(
            me=self.me,
            trust=self.trust,
            keyring=self.sealing.keyring,
            diagnostics=self.diagnostics,
            scope=self._stages.work,
            requester=self.requester,
            responder=self.responder,
            voters=self.voter_client,
            discovery=self.presence.discovery,
            store=self.store,
            withdraw_results=lambda route, results: self._corrector.withdraw_results(route, results),
        )

    @property
    def handler_scope(self) -> Scope:
        """The scope of the handlers. It closes before the routes that they publish on."""
        return self._stages.handlers

    @cached_property
    def calls(self) -> Calls:
        """The calls that this node serves and makes."""
        from meshfold_mesh.node.processing.calls import Calls
        from meshfold_mesh.rpc.call_client import CallClient

        recorder = self.diagnostics.recorder
        make_client = partial(
            CallClient,
            scope=self._stages.services.child("calls"),
            me=self.me,
            trust=self.trust,
            connection=self.connection,
            recorder=recorder,
            requester=self.requester,
            responder=self.responder,
            seek_owner=self.presence.discovery.seek_owner,
            link_runner=self.clients.writes.link_runner,
        )
        made = Calls(self.me, self.trust, recorder, self.bridge_factory, self._stages.calls, make_client)
        # Two threads may reach this point at the same time.
        calls: Calls = vars(self).setdefault("calls", made)
        return calls

    @cached_property
    def appender(self) -> Appender:
        """The writer of `node.bridge.append`. Use it in the node's event loop."""
        from meshfold_mesh.node.appender import Appender

        scope = self._stages.work.child("append")
        return Appender(self.me, self.store.routes, self.voter_client, self.diagnostics.recorder, scope)

    @cached_property
    def _corrector(self) -> Corrector:
        from meshfold_mesh.node.corrector import Corrector

        withdrawals = self.diagnostics.refusals.withdrawals
        return Corrector(self.me, self.store.routes, lambda: self.appender, self.voter_client, withdrawals)

    @cached_property
    def readings(self) -> NodeReadings:
        """The writers of readings with ids, and of corrections."""
        from meshfold_mesh.node.eraser import Eraser
        from meshfold_mesh.node.node_readings import NodeReadings

        routes = self.store.routes
        corrector = self._corrector
        eraser = Eraser(self.me, routes, lambda: self.appender, self.voter_client, corrector)
        return NodeReadings(self.me, routes, corrector, eraser)

    @cached_property
    def authenticator(self) -> Authenticator:
        """The bearer tokens. Use it in the node's event loop."""
        from meshfold_mesh.node.tokens.authenticator import Authenticator

        return Authenticator(
            self.me,
            self.trust.policy,
            self.diagnostics.audit,
            self.voter_client,
            self._stages.services.child("tokens"),
        )

    def shared(self, route: Route[Any]) -> Publisher | None:
        """Return the open publisher of a route, or None.

        For a route that is declared as durable, only a durable publisher counts.
        """
        live = None if route.is_durable else self.bridges.outgoing.get(route.address)
        return self.store.shared(route.address) or (None if live is None or live.state == "closed" else live)

    def read(self, route: Route[Any], options: ReadOptions | None) -> Subscriber:
        """Read a route into the graph: from the store if options are given, and otherwise live.

        See `node.bridge.read`.
        """
        self.presence.hints.look_soon()
        bridge = (
            self.bridge_factory.read(route) if options is None else self.store.routes.read(route, options)
        )
        return self._checked(bridge)

    def tail(self, route: Route[Any], graph: Graph, now: ParsedPosition) -> None:
        """See `DurableRoutes.tail`."""
        if (bridge := self.store.routes.tail(route, graph, now)) is not None:
            self._checked(bridge)

    def _checked[B: Bridge](self, bridge: B) -> B:
        self.presence.inputs.add(bridge.route, lambda: bridge.state == "closed")
        return bridge

    def run_handler(
        self, route: Route[Any], spec: HandlerSpec, options: ConsumerOptions | None
    ) -> Bridge | Consumer:
        """Start a handler. See `Node.on`.

        :param options: None for a live or `latest` route
        """
        if options is not None:
            from meshfold_mesh.consumers.handlers.handler_runner import handler_tasks

            return self.start_handler(*handler_tasks(options, route, spec))

        from meshfold_mesh.durable.options import ReadOptions
        from meshfold_mesh.node.processing.live_handler import LiveHandler

        def read() -> Bridge | None:
            latest = ReadOptions("latest") if route.latest else None
            return None if self.bridges.store_reader_for(route) else self.read(route, latest)

        self.presence.hints.look_soon()
        self.trust.require(Action.META_READ, route)
        handler = LiveHandler(
            me=self.me,
            bridges=self.bridges,
            recorder=self.diagnostics.recorder,
            scope=self._stages.handlers,
            route=route,
            spec=spec,
            read=read,
        )
        self.presence.inputs.add_consumer(spec.name, [route], lambda: handler.state == "closed")
        return handler

    def start_handler(self, task: HandlerDefinition, *others: HandlerDefinition) -> Consumer:
        """Start a handler of a durable route, or a sink. It raises the errors of `Node.on`."""
        consumer = self.consumer_runtime.consumers.start(task.options, [task, *others])
        self.presence.hints.consuming(task.route)
        self.presence.inputs.add(task.route, lambda: consumer.state == "closed")
        self.presence.inputs.add_consumer(consumer.name, [task.route], lambda: consumer.state == "closed")
        return consumer

    def site_parts(self) -> LinkParts:
        """Return the components that the links between sites need."""
        from meshfold_mesh.sites.parts import LinkParts

        return LinkParts(
            self.me,
            self.trust,
            self.sealing,
            self.diagnostics,
            self.policy_sync,
            self.voter_client,
            self.responder,
            self.store.routes,
            lambda: self.calls.client,
            self.clients.writes,
            self.clients.payloads,
            self.reporter.show_links,
            self.inspector.causes_at_this_site,
        )

    async def start(self, wait_s: float | None, *, needs_keys: bool, is_command: bool) -> None:
        """Connect and join the mesh, or start offline. After an error, `close` stops whatever was started.

        :param wait_s: seconds that a node which cannot start offline waits for an unreachable server. With
            None, a voter waits indefinitely and other nodes do not wait
        :param needs_keys: False for a node that only sends queries, which starts even if no voter responds
        :param is_command: whether the node is useless without its mesh
        :raises TransportClosed: if the broker is unreachable
        :raises TransportTimeout: if no voter responds
        :raises MeshfoldError: the errors of the components
        """
        await self._joining.run(wait_s, needs_keys=needs_keys, is_command=is_command)

    def _on_failure(self, fail: Callable[[BaseException], None], name: str, error: BaseException) -> None:
        if self.presence.heartbeats.failure:
            return
        self.presence.heartbeats.failure = f"{name}: {error_text(error)}"
        self.scope.report("failure", f"it has failed, and is stopping: {self.presence.heartbeats.failure}")
        self.me.shutdown.begin(LEAVE_S)
        self.scope.call_later(LEAVE_S, self.scope.close_soon)
        fail(error)

    def _end_use(self) -> None:
        self.is_usable = False

    async def close(self) -> None:
        """Let the application code finish. Then send the outboxes and the final heartbeat, and stop.

        Idempotent. Cancelling it cuts off the application code, and ends the wait for the outboxes. It raises
        the errors of `Scope.close`.
        """
        shutdown = self.me.shutdown
        shutdown.begin()
        try:
            # The last check needs the tasks.
            self._dead_letters.check()
            observers = shutdown.finish(_running_observers(self.me.graph))
            await all_of([self.consumer_runtime.close_early(), shutdown.wait_until_idle(), observers])
            # `Scope.close` would not pass a cancellation on until the outboxes are sent.
            self.scope.close_soon()
            await self._has_closed.wait()
        except asyncio.CancelledError:
            shutdown.begin(0.0)
            raise
        finally:
            await self.scope.close()

    async def hurry(self) -> None:
        """Let `close` wait neither for application code nor for the broker."""
        self.me.shutdown.begin(0.0)
        await self.connection.transport.abandon()


def _running_observers(graph: Graph) -> Running:
    """Follow the calls of observers that are in progress now. The graph outlives its node, and makes more."""
    calls = [
        (note.name, note.dispatcher, call)
        for note in notes(graph).values()
        if isinstance(note, QueueNote) and note.dispatcher is not None
        if (call := note.dispatcher.current_call) is not None
    ]
    return lambda: [f"the observer {name}" for name, caller, call in calls if caller.current_call is call]


async def _close_bridges(scope: Scope) -> None:
    """Close the bridges and ignore errors.

    A bridge that fails to flush logs that and counts its events as lost.
    """
    with contextlib.suppress(MeshfoldError):
        await scope.close()
