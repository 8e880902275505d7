"""`Session`: creates the components of a connected node, and orders their startup and shutdown.

At startup, the node restores its state from disk, connects, opens the control log if it is a voter, starts
serving queries, fetches keys, and starts sending heartbeats. A node that has joined before does not wait for
the steps that need the mesh (see `startup.py`).

At shutdown, it flushes the bridges, sends a final heartbeat, drains the transport, saves its state, and
closes the control log.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_core.graph import Graph
from meshfold_core.kernel.queue_note import QueueNote
from meshfold_core.model.position import ParsedPosition
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_mesh.base.shutdown import Running
from meshfold_mesh.base.state_version import upgrade_state_version
from meshfold_mesh.base.unawaited_errors import log_unawaited_errors
from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.live import Bridge, Publisher, Subscriber
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.declarer import LiveDeclarer
from meshfold_mesh.live.factory import BridgeFactory
from meshfold_mesh.live.missed_frames import MissedFrames
from meshfold_mesh.live.payloads.client import PayloadClient
from meshfold_mesh.live.payloads.server import PayloadServer
from meshfold_mesh.live.resumption import RouteResumer
from meshfold_mesh.live.retained_client import RetainedClient
from meshfold_mesh.live.retained_server import RetainedServer
from meshfold_mesh.live.sealing_rule import SealingRule
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment import Enrolment
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.dead_letter_log import DeadLetterLog
from meshfold_mesh.node.declaration_check import DeclarationCheck
from meshfold_mesh.node.failure_log import FailureLog
from meshfold_mesh.node.hints import Hints
from meshfold_mesh.node.introspection.event_search import answer_event_search
from meshfold_mesh.node.introspection.graph_queries import answer_graph_queries
from meshfold_mesh.node.introspection.inspector import Inspector
from meshfold_mesh.node.introspection.lineage_resolver import LineageResolver
from meshfold_mesh.node.introspection.queries import NodeQueries
from meshfold_mesh.node.introspection.reporter import Reporter
from meshfold_mesh.node.introspection.route_tables import RouteTables
from meshfold_mesh.node.introspection.span_attributes import span_attributes
from meshfold_mesh.node.introspection.summarizer import Summarizer
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.node.revisions import Revisions
from meshfold_mesh.node.startup import StartupStep, start_in_background, start_within
from meshfold_mesh.presence.contacts import Contacts
from meshfold_mesh.presence.credentials import Credentials
from meshfold_mesh.presence.discovery import Discovery
from meshfold_mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold_mesh.presence.heartbeats import Heartbeats
from meshfold_mesh.presence.key_relay import KeyRelay
from meshfold_mesh.presence.voter_watch import VoterWatch
from meshfold_mesh.protocol.invocations import INVOKE
from meshfold_mesh.protocol.report import REPORT
from meshfold_mesh.protocol.route_rows import ROWS
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.rpc.link_runner import LinkRunner
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.rpc.write_client import WriteClient
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_mesh.transport.connect import connect_within
from meshfold_mesh.voter.voter_parts import VoterParts
from meshfold_mesh.voter.voter_role import VoterRole
from meshfold_native import notes

if TYPE_CHECKING:
    from meshfold_mesh.consumers.consumer import Consumer
    from meshfold_mesh.consumers.handlers.handler_runner import HandlerDefinition
    from meshfold_mesh.consumers.options import ConsumerOptions
    from meshfold_mesh.delivery.handler_spec import HandlerSpec
    from meshfold_mesh.durable.options import ReadOptions
    from meshfold_mesh.node.appender import Appender
    from meshfold_mesh.node.processing.calls import Calls
    from meshfold_mesh.node.tokens.authenticator import Authenticator
    from meshfold_mesh.sites.parts import LinkParts

__all__ = ("Session",)


#: Seconds that the program of a failed node has to exit its block. After that, the node closes itself.
LEAVE_S: Final = 5.0


class _Stages(NamedTuple):
    """The scopes of a node. They close in reverse order."""

    control_log: Scope
    #: keys, policy and audit log on disk
    state: Scope
    connection: Scope
    #: query handlers and heartbeats
    presence: Scope
    #: the voter role, renewals and checks
    services: Scope
    live: Scope
    durable: Scope
    work: Scope
    #: served calls, which outlive the handlers because those may call this node
    calls: Scope
    handlers: Scope
    #: the remaining startup steps after an offline start
    arrival: Scope


class _Presence(NamedTuple):
    """The components that maintain a node's membership and its knowledge of other members."""

    clock_check: ClockCheck
    credentials: Credentials
    contacts: Contacts
    key_relay: KeyRelay
    heartbeats: Heartbeats
    receiver: HeartbeatReceiver
    discovery: Discovery
    hints: Hints
    inputs: DeclarationCheck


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
        stages = self._stages = _Stages(*map(self.scope.child, _Stages._fields))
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
        self.voter = self._create_voter_role(clock_check)
        # The live components stop in reverse order, so the bridges are flushed after the others have
        # delivered their remaining events.
        bridge_scope = stages.live.child("bridges")
        stages.live.defer(partial(_close_bridges, bridge_scope))
        self.presence = self._create_presence(clock_check)
        self.policy_sync.on_policy(lambda record: bridges.wake())
        writes = self._create_live_parts(bridge_scope)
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
        self._answer_queries()

    def _only_writes(self) -> bool:
        """See `ReportingRate.only_writes`. Live routes and elections are among its `needs`."""
        serves = self.reporter.has_links or "authenticator" in vars(self)
        return self.store.has_outboxes and not (
            self.bridges.stored or self.consumer_runtime.is_used or serves
        )

    def _create_voter_role(self, clock_check: ClockCheck) -> VoterRole:
        parts = VoterParts(
            self.me,
            self.trust,
            self.sealing,
            self.connection,
            self.diagnostics,
            self.requester,
            self.responder,
            self.voter_client,
            self.policy_sync,
            clock_check,
            self.bridges,
        )
        return VoterRole(parts, self._stages.services.child("role"), self._stages.control_log)

    def _create_presence(self, clock_check: ClockCheck) -> _Presence:
        me = self.me
        trust = self.trust
        connection = self.connection
        refusals = self.diagnostics.refusals
        responder = self.responder
        voters = self.voter_client
        bridges = self.bridges
        stages = self._stages
        credentials = Credentials(
            me=me,
            trust=trust,
            keyring=self.sealing.keyring,
            connection=connection,
            problems=self.diagnostics.problems,
            scope=stages.services.child("credentials"),
            responder=responder,
            voter_client=voters,
            policy_sync=self.policy_sync,
            take_part=self._take_part,
        )
        contacts = Contacts(me, trust, connection.subjects, bridges)
        key_relay = KeyRelay(
            me=me,
            trust=trust,
            refusals=refusals,
            requester=self.requester,
            responder=responder,
            voter_client=voters,
            policy_sync=self.policy_sync,
            contacts=contacts,
        )
        scope = stages.presence.child("heartbeats")
        heartbeats = Heartbeats(
            me=me,
            trust=trust,
            sealer=self.sealing.sealer,
            connection=connection,
            scope=scope,
            responder=responder,
            bridges=bridges,
            contacts=contacts,
            groups=self.voter.status,
        )
        receiver = HeartbeatReceiver(
            me=me,
            trust=trust,
            opener=self.sealing.opener,
            connection=connection,
            diagnostics=self.diagnostics,
            scope=stages.presence.child("receiver"),
            bridges=bridges,
            clock_check=clock_check,
            heartbeats=heartbeats,
            policy_sync=self.policy_sync,
        )
        scope = stages.live.child("discovery")
        discovery = Discovery(
            me=me,
            trust=trust,
            refusals=refusals,
            scope=scope,
            requester=self.requester,
            voter_client=voters,
            bridges=bridges,
            contacts=contacts,
            heartbeats=heartbeats,
            receiver=receiver,
        )
        hints = Hints(me, trust, stages.handlers.child("hints"), voters, bridges)
        inputs = DeclarationCheck(me, stages.handlers.child("durability"), voters, self.diagnostics.problems)
        return _Presence(
            clock_check, credentials, contacts, key_relay, heartbeats, receiver, discovery, hints, inputs
        )

    def _create_live_parts(self, bridge_scope: Scope) -> WriteClient:
        me = self.me
        trust = self.trust
        connection = self.connection
        requester = self.requester
        responder = self.responder
        bridges = self.bridges
        discovery = self.presence.discovery
        scope = self._stages.live
        scope.defer(bridges.freeze_uses)
        MissedFrames(
            me=me,
            trust=trust,
            connection=connection,
            scope=scope.child("missed frames"),
            requester=requester,
            responder=responder,
            bridges=bridges,
        )
        RouteResumer(
            me=me,
            directory=trust.directory,
            connection=connection,
            scope=scope,
            requester=requester,
            responder=responder,
            bridges=bridges,
        )
        writes = WriteClient(
            me=me,
            trust=trust,
            connection=connection,
            scope=scope.child("writes"),
            requester=requester,
            write_servers=bridges.write_servers,
            seek_owner=discovery.seek_owner,
            link_runner=LinkRunner(self.voter_client, discovery.find),
        )
        retained = RetainedClient(scope.child("retained values"), requester, trust.directory)
        RetainedServer(me, trust, responder, bridges)
        rule = SealingRule(self.sealing.keyring, self.policy_sync, self.trust.secrecy)
        self.bridge_factory = BridgeFactory(
            me=me,
            trust=trust,
            sealing=self.sealing,
            connection=connection,
            diagnostics=self.diagnostics,
            scope=bridge_scope,
            bridges=bridges,
            policy_sync=self.policy_sync,
            rule=rule,
            retained=retained,
            audience=self.presence.contacts.audience,
            announcer=discovery,
            declarer=LiveDeclarer(scope.child("declarations"), self.voter_client, self.policy_sync),
        )
        return writes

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
        )

    def _answer_queries(self) -> None:
        me = self.me
        trust = self.trust
        diagnostics = self.diagnostics
        responder = self.responder
        bridges = self.bridges
        receiver = self.presence.receiver
        tables = RouteTables(
            me=me,
            trust=trust,
            recorder=diagnostics.recorder,
            bridges=bridges,
            receiver=receiver,
            consumer_runtime=self.consumer_runtime,
            outboxes=self.store.outbox_rows,
        )
        self.reporter = Reporter(
            me=me,
            trust=trust,
            opener=self.sealing.opener,
            connection=self.connection,
            diagnostics=diagnostics,
            tables=tables,
            bridges=bridges,
            heartbeats=self.presence.heartbeats,
            receiver=receiver,
            clock_check=self.presence.clock_check,
            voter=self.voter,
            consumer_runtime=self.consumer_runtime,
            requester=self.requester,
            scope=self._stages.services,
        )
        self._summarizer = Summarizer(me, diagnostics.problems, self.reporter, self.consumer_runtime)
        self.presence.heartbeats.summarize = self._summarizer.summary
        responder.serve(REPORT, self.reporter.respond)
        responder.serve(ROWS, tables.page)
        self.revisions = Revisions(me, trust, responder, self.reporter, self.store)
        responder.serve_in_parts(INVOKE, lambda caller, calls, parts: self.calls.answer(caller, calls, parts))
        lineage = LineageResolver(
            me, trust.directory, self.requester, self.presence.discovery, self.consumer_runtime, trust.book
        )
        self.queries = NodeQueries(me, trust, diagnostics, responder, self.consumer_runtime, lineage)
        self.inspector = Inspector(
            me=me,
            trust=trust,
            connection=self.connection,
            requester=self.requester,
            responder=responder,
            discovery=self.presence.discovery,
            clock_check=self.presence.clock_check,
            lineage=lineage,
            store=self.store,
        )
        answer_graph_queries(me, trust, responder, self.consumer_runtime.graph)
        answer_event_search(me, trust, responder, self.consumer_runtime)
        PayloadServer(
            me=me,
            trust=trust,
            audit=diagnostics.audit,
            responder=responder,
            policy_sync=self.policy_sync,
            bridges=bridges,
            rule=self.bridge_factory.rule,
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
        me = self.me
        diagnostics = self.diagnostics
        stages = self._stages
        persistent = self._is_persistent()
        await self.policy_sync.restore(persistent=persistent)
        if persistent:
            upgrade_state_version(me.context.state_dir)
            diagnostics.audit.open(me.store.restart_state.folder)
            diagnostics.audit.record(me.name, "start", "", True, f"life {me.graph.incarnation.hex()}")
            diagnostics.audit.start(stages.state.child("audit log"))
        diagnostics.recorder.start()
        for number, warning in enumerate(diagnostics.recorder.warnings):
            diagnostics.problems.report(f"trace setting {number}", warning, severity="warning")
        if not me.quiet:
            FailureLog(me.name, me.graph, self._dead_letters.check).start(stages.services, me.reporting)
        if me.context.standalone:
            me.reporting.is_low = True
            me.format_level = NEWEST_LEVEL
        elif not is_command and self._can_start_alone():
            await start_in_background(me.name, stages.arrival, self._steps(0.0, needs_keys))
        else:
            if wait_s is None:
                wait_s = math.inf if self.trust.is_voter else 0.0
            await start_within(me.name, self._steps(wait_s, needs_keys), wait_s)
        if persistent:
            self.store.resume()

    def _can_start_alone(self) -> bool:
        """Return whether this node can start offline, because it has joined its mesh or has run in it before.

        A voter cannot, because it is part of the mesh that the other nodes wait for.
        """
        me = self.me
        has_joined = bool(me.context.member or self.trust.policy.record.signatures)
        return has_joined and me.identity.tag not in self.trust.known_voters.replicas

    def _steps(self, wait_s: float, needs_keys: bool) -> list[StartupStep]:
        """Return the startup steps that need the mesh."""
        return [
            partial(self._connect, wait_s),
            self._trace_hops,
            self.voter.open,
            self.policy_sync.voter_list.start,
            self._answer,
            partial(self.presence.credentials.begin, needs_keys=needs_keys),
            self.policy_sync.start,
            self._start_services,
            self._start_voter,
        ]

    async def _trace_hops(self) -> None:
        connection = self.connection
        recorder = self.diagnostics.recorder
        if recorder.is_exporting:
            await recorder.hops.start(connection.transport, connection.subjects.inbox(self.me.identity.tag))

    async def _answer(self) -> None:
        # Another process may run under a quiet node's name, and that process serves its queries.
        if not self.me.quiet:
            await self.responder.start()

    async def _start_services(self) -> None:
        me = self.me
        services = self._stages.services
        self.presence.credentials.start()
        if not me.quiet:
            self.presence.clock_check.start(services)
            transport = self.connection.transport
            VoterWatch(me, self.trust, transport, self.diagnostics.problems, self.policy_sync).start(services)
            self.presence.key_relay.start(services)
            self._summarizer.start(services)

    async def _start_voter(self) -> None:
        await self.voter.start()
        self.presence.hints.look_soon()

    def _is_persistent(self) -> bool:
        """Return whether this node keeps state on disk. Of concurrent operator processes, only one does."""
        me = self.me
        if me.quiet or me.identity.name != OPERATOR:
            return not me.quiet
        try:
            me.store.restart_state.acquire()
        except ConfigError:
            return False
        return True

    async def _connect(self, wait_s: float) -> None:
        await connect_within(self.connection.transport, self.me.name, wait_s, self._stages.connection)
        self._stages.connection.defer(self.connection.transport.close)

    async def _take_part(self) -> None:
        """Exchange heartbeats, once this node has keys and a grant."""
        await self.presence.receiver.start()
        if not self.me.quiet:
            self.presence.heartbeats.start()
        self.presence.discovery.start()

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
