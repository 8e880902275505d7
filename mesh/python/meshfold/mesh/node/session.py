"""`Session`: the parts of a node between connect and close. It creates them, and orders their start and end.

Start: restore the state on disk, connect, open the control log of a voter, answer queries, get keys, send heartbeats.
End: flush the bridges, send a last heartbeat, drain the transport, save the state, close the control log.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, NamedTuple

from meshfold.core import Graph
from meshfold.core.concurrency.scope import Scope, error_text
from meshfold.core.errors import ConfigError, MeshfoldError
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.live.missed_frames import MissedFrames
from meshfold.mesh.live.payloads.client import PayloadClient
from meshfold.mesh.live.payloads.server import PayloadServer
from meshfold.mesh.live.resumption import Resumption
from meshfold.mesh.live.retained_client import RetainedClient
from meshfold.mesh.live.retained_server import RetainedServer
from meshfold.mesh.member.context import Context
from meshfold.mesh.member.enrolment import Enrolment
from meshfold.mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.runtime import create_runtime
from meshfold.mesh.node.bridge_factory import BridgeFactory
from meshfold.mesh.node.failover import Failover
from meshfold.mesh.node.failure_log import FailureLog
from meshfold.mesh.node.graph_queries import answer_graph_queries
from meshfold.mesh.node.handlers import NodeHandlers
from meshfold.mesh.node.inspector import Inspector
from meshfold.mesh.node.producers import Producers
from meshfold.mesh.node.reporter import Reporter
from meshfold.mesh.node.route_tables import RouteTables
from meshfold.mesh.node.span_attributes import span_attributes
from meshfold.mesh.presence.contacts import Contacts
from meshfold.mesh.presence.credentials import Credentials
from meshfold.mesh.presence.discovery import Discovery
from meshfold.mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold.mesh.presence.heartbeats import Heartbeats
from meshfold.mesh.presence.key_relay import KeyRelay
from meshfold.mesh.presence.voter_watch import VoterWatch
from meshfold.mesh.protocol.report import REPORT
from meshfold.mesh.protocol.route_rows import ROWS, OutboxRow
from meshfold.mesh.rpc.clock_check import ClockCheck
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.rpc.write_client import WriteClient
from meshfold.mesh.telemetry import TelemetrySettings
from meshfold.mesh.transport.connect import connect_within
from meshfold.mesh.voter.voter_role import VoterRole
from meshfold.mesh.voter.voter_services import VoterParts

if TYPE_CHECKING:
    from meshfold.mesh.sites.parts import Parts
    from meshfold.mesh.store.routes import DurableRoutes

__all__ = ("Session",)


#: Seconds that the program of a failed node has to leave its block. After that the node closes by itself.
LEAVE_S: Final = 5.0


class _Stages(NamedTuple):
    """The scopes of a node. They close from the last to the first."""

    control_log: Scope
    #: keys, policy and audit log on the disk
    state: Scope
    connection: Scope
    #: answers and heartbeats
    presence: Scope
    #: what a voter does, renewals, and checks
    services: Scope
    live: Scope
    durable: Scope
    work: Scope


class Session:
    """The running parts of one node.

    :param fail: ends the block of the node with the error of a part that has failed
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
        runtime = self.runtime = create_runtime(name, context, enrolment, graph, telemetry, quiet=quiet)
        #: the event loop that everything of the node runs in
        self.loop = runtime.loop
        #: the clock that stamps its messages
        self.hlc = runtime.clock
        self._fail = fail
        #: owns all tasks and cleanups of the node
        self.scope = Scope(name, runtime.problems, on_failure=self._on_failure)
        self.scope.defer(lambda: asyncio.to_thread(runtime.recorder.close))
        stages = self._stages = _Stages(*map(self.scope.child, _Stages._fields))
        bridges = self.bridges = Bridges()
        runtime.recorder.attributes = span_attributes(runtime, bridges)

        requester = self.requester = Requester(runtime)
        responder = self.responder = Responder(runtime, stages.presence.child("queries"))
        policy_sync = self.policy_sync = PolicySync(runtime, stages.state.child("policy"))
        voters = self.voter_client = VoterClient(runtime, requester, responder, policy_sync.voter_list)
        clock_check = self.clock_check = ClockCheck(runtime, requester, responder)
        parts = VoterParts(runtime, requester, responder, voters, policy_sync, clock_check, bridges)
        voter = self.voter = VoterRole(parts, stages.services.child("role"), stages.control_log)
        self.credentials = Credentials(
            runtime, stages.services.child("credentials"), responder, voters, policy_sync, self._take_part
        )
        policy_sync.on_policy(lambda record: bridges.wake())

        contacts = self.contacts = Contacts(runtime, bridges)
        self._key_relay = KeyRelay(runtime, requester, responder, voters, policy_sync, contacts)
        self.heartbeats = Heartbeats(
            runtime, stages.presence.child("heartbeats"), responder, bridges, contacts, voter.status
        )
        self.heartbeat_receiver = HeartbeatReceiver(
            runtime,
            stages.presence.child("receiver"),
            bridges,
            clock_check,
            self.heartbeats,
            policy_sync.keys_wanted,
        )
        self._create_live_parts()
        discovery = self.discovery
        stages.work.defer(self._payload_client().close)
        self.electorate = MeshElectorate(voters)
        self.failover = Failover(
            runtime,
            stages.work,
            requester,
            responder,
            voters,
            self.electorate,
            discovery,
            lambda: self.durable,
        )
        bridges.on_producer_ended = self.failover.producer_ended
        self._answer_queries()

    def _create_live_parts(self) -> None:
        """They end in reverse order, so the bridges are flushed when the others have delivered what they still had."""
        runtime = self.runtime
        requester = self.requester
        responder = self.responder
        bridges = self.bridges
        voters = self.voter_client
        scope = self._stages.live
        bridge_scope = scope.child("bridges")
        scope.defer(partial(_close_bridges, bridge_scope))
        self.discovery = Discovery(
            runtime,
            scope.child("discovery"),
            requester,
            voters,
            bridges,
            self.contacts,
            self.heartbeats,
            self.heartbeat_receiver,
        )
        scope.defer(bridges.freeze_uses)
        MissedFrames(runtime, scope.child("missed frames"), requester, responder, bridges)
        Resumption(runtime, scope, requester, responder, bridges)
        self.write_client = WriteClient(
            runtime, scope.child("writes"), requester, bridges.write_servers, self.discovery.seek_owner
        )
        retained = RetainedClient(scope.child("retained values"), requester, runtime.directory)
        RetainedServer(runtime, responder, bridges)
        self.bridge_factory = BridgeFactory(
            runtime, bridge_scope, bridges, self.policy_sync, voters, retained, self.contacts, self.discovery
        )

    def _answer_queries(self) -> None:
        runtime = self.runtime
        responder = self.responder
        bridges = self.bridges
        receiver = self.heartbeat_receiver
        tables = RouteTables(runtime, bridges, receiver, self.failover, self._outboxes)
        self.reporter = Reporter(
            runtime,
            tables,
            bridges,
            self.heartbeats,
            receiver,
            self.clock_check,
            self.voter,
            self.failover,
            self.electorate,
        )
        responder.serve(REPORT, self.reporter.report)
        responder.serve(ROWS, tables.page)
        producers = Producers(runtime, self.requester, self.discovery, self.failover)
        NodeHandlers(runtime, responder, bridges, self.failover, producers)
        self.inspector = Inspector(
            runtime, self.requester, responder, self.discovery, self.clock_check, producers
        )
        answer_graph_queries(runtime, responder, self.failover.graph)
        PayloadServer(runtime, responder, self.policy_sync, bridges.shared, self.bridge_factory.in_grace)

    def _payload_client(self) -> PayloadClient:
        return PayloadClient(
            self.runtime,
            self.requester,
            lambda tag: self.discovery.find(id=tag.hex()),
            lambda event, query, timeout_s: self.durable.payloads.fetch(event, query, timeout_s),
        )

    @cached_property
    def durable(self) -> DurableRoutes:
        """The durable routes. A node that uses none does not load them."""
        from meshfold.mesh.store.log import DurableLog
        from meshfold.mesh.store.payloads import StoredPayloads
        from meshfold.mesh.store.routes import DurableRoutes

        log = DurableLog(
            self.runtime, self.requester, self.voter_client, self.policy_sync, self.bridge_factory.may_send
        )
        payloads = StoredPayloads(self.runtime, self.voter_client, log)
        return DurableRoutes(self.runtime, self._stages.durable, self.responder, self.bridges, log, payloads)

    def site_parts(self) -> Parts:
        """Return the parts that links between sites need."""
        from meshfold.mesh.sites.parts import Parts

        return Parts(
            self.runtime,
            self.policy_sync,
            self.voter_client,
            self.responder,
            self.durable,
            self.reporter.show_link,
        )

    def _outboxes(self) -> list[OutboxRow]:
        return self.durable.outbox_rows() if "durable" in vars(self) else []

    async def start(self, wait_s: float | None = None, *, needs_keys: bool = True) -> None:
        """Connect and take part. After an error, `close` ends what was started.

        :param wait_s: seconds to wait for a server that cannot be reached. None: a voter waits until it can, others do not wait.
        :param needs_keys: False for a node that only sends queries; it also starts if no voter answers
        :raises TransportClosed: if the broker cannot be reached
        :raises TransportTimeout: if no voter answers
        :raises MeshfoldError: as the parts raise
        """
        runtime = self.runtime
        stages = self._stages
        persistent = self._is_persistent()
        await self.policy_sync.restore(persistent=persistent)
        if persistent:
            await asyncio.to_thread(runtime.audit.open, runtime.store.restart_state.folder)
            runtime.audit.note(runtime.name, "start", "", True, f"life {runtime.graph.incarnation.hex()}")
        runtime.recorder.start()
        await self._connect(wait_s)
        stages.connection.defer(runtime.transport.close)
        if runtime.recorder.settings.endpoint is not None:
            await runtime.recorder.hops.start(runtime.transport, runtime.subjects.inbox(runtime.identity.tag))
        await self.voter.open()
        await self.policy_sync.voter_list.start()
        if not runtime.quiet:
            # Another process may run as this node. Queries for it are not ours to answer.
            await self.responder.start()
        await self.credentials.begin(needs_keys=needs_keys)
        await self.policy_sync.start()
        if persistent:
            runtime.audit.start(stages.state.child("audit log"))
        self.credentials.start()
        if not runtime.quiet:
            self.clock_check.start(stages.services)
            VoterWatch(runtime).start(stages.services)
            FailureLog(runtime.name, runtime.graph).start(stages.services)
            self._key_relay.start(stages.services)
        await self.voter.start()

    def _is_persistent(self) -> bool:
        """Whether this node keeps state on disk. The operator may run many times at once; only one of them does."""
        runtime = self.runtime
        if runtime.quiet or runtime.identity.name != OPERATOR:
            return not runtime.quiet
        try:
            runtime.store.restart_state.acquire()
        except ConfigError:
            return False
        return True

    async def _connect(self, wait_s: float | None) -> None:
        """Connect. A voter waits for the server as long as it takes, if no time is given."""
        runtime = self.runtime
        if wait_s is None:
            wait_s = math.inf if runtime.is_voter else 0.0
        await connect_within(runtime.transport, runtime.name, wait_s, self._stages.connection)

    async def _take_part(self) -> None:
        """Exchange heartbeats, once this node has keys and a grant."""
        await self.heartbeat_receiver.start()
        if not self.runtime.quiet:
            self.heartbeats.start()
        self.discovery.start()

    def _on_failure(self, name: str, error: BaseException) -> None:
        if self.heartbeats.failure:
            return
        self.heartbeats.failure = f"{name}: {error_text(error)}"
        self.scope.report("failure", f"it has failed, and ends: {self.heartbeats.failure}")
        self.scope.call_later(LEAVE_S, self.scope.close_soon)
        self._fail(error)

    async def close(self) -> None:
        """Flush, say goodbye and stop. Idempotent. Raises as `Scope.close`."""
        await self.scope.close()


async def _close_bridges(scope: Scope) -> None:
    """A bridge that cannot be flushed has logged that, and has counted its events as lost."""
    with contextlib.suppress(MeshfoldError):
        await scope.close()
