"""`Session`: the parts of a node between connect and close. It creates them, and orders their start and end.

Start: restore the state on disk, connect, open the control log of a voter, answer queries, get keys, send heartbeats.
End: flush the bridges, send a last heartbeat, drain the transport, save the state, close the control log.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any

from meshfold.core import Graph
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
from meshfold.mesh.node.metrics_snapshot import MetricsSnapshot
from meshfold.mesh.node.span_attributes import span_attributes
from meshfold.mesh.presence.contacts import Contacts
from meshfold.mesh.presence.credentials import Credentials
from meshfold.mesh.presence.discovery import Discovery
from meshfold.mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold.mesh.presence.heartbeats import Heartbeats
from meshfold.mesh.presence.key_relay import KeyRelay
from meshfold.mesh.presence.voter_watch import VoterWatch
from meshfold.mesh.rpc.clock_check import ClockCheck
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.rpc.write_client import WriteClient
from meshfold.mesh.telemetry import TelemetrySettings
from meshfold.mesh.transport.connect import connect_within
from meshfold.mesh.voter.voter_role import VoterRole
from meshfold.mesh.voter.voter_services import VoterServices

if TYPE_CHECKING:
    from meshfold.mesh.sites.parts import Parts
    from meshfold.mesh.store.routes import DurableRoutes

__all__ = ("Session",)


class Session:
    """The running parts of one node.

    :param fail: ends the node with an error that only a restart of the program can repair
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
        fail: Callable[[MeshfoldError], None],
    ) -> None:
        runtime = self.runtime = create_runtime(name, context, enrolment, graph, telemetry, quiet=quiet)
        #: the event loop that everything of the node runs in
        self.loop = runtime.loop
        #: the clock that stamps its messages
        self.hlc = runtime.clock
        bridges = self.bridges = Bridges()
        runtime.recorder.attributes = span_attributes(runtime, bridges)

        requester = self.requester = Requester(runtime)
        responder = self.responder = Responder(runtime)
        policy_sync = self.policy_sync = PolicySync(runtime)
        voters = self.voter_client = VoterClient(runtime, requester, responder, policy_sync.voter_list)
        clock_check = self.clock_check = ClockCheck(runtime, requester, responder)
        self._voter_watch = VoterWatch(runtime)
        self._failure_log = FailureLog(runtime.name, runtime.graph)

        self.credentials = Credentials(runtime, responder, voters, policy_sync, self._take_part)
        voter = self.voter = VoterServices(
            runtime, requester, responder, voters, policy_sync, clock_check, bridges, fail=fail
        )
        self._voter_role = VoterRole(runtime, responder, policy_sync.voter_list, voter)
        policy_sync.on_policy(lambda record: bridges.wake())

        contacts = self.contacts = Contacts(runtime, bridges)
        self._key_relay = KeyRelay(runtime, requester, responder, voters, policy_sync, contacts)
        self.heartbeats = Heartbeats(runtime, responder, bridges, contacts, voter.status)
        receiver = self.heartbeat_receiver = HeartbeatReceiver(
            runtime, bridges, clock_check, self.heartbeats, policy_sync.keys_wanted
        )
        discovery = self.discovery = Discovery(
            runtime, requester, voters, bridges, contacts, self.heartbeats, receiver
        )

        self._retained = RetainedClient(requester, runtime.directory)
        self._resumption = Resumption(runtime, requester, responder, bridges)
        self._missed_frames = MissedFrames(runtime, requester, responder, bridges)
        RetainedServer(runtime, responder, bridges)
        self.bridge_factory = BridgeFactory(
            runtime, bridges, policy_sync, voters, self._retained, contacts, discovery
        )
        self.write_client = WriteClient(runtime, requester, bridges.write_servers, discovery.seek_owner)
        self.electorate = MeshElectorate(voters)
        self.failover = Failover(
            runtime, requester, responder, voters, self.electorate, discovery, lambda: self.durable
        )
        bridges.on_producer_ended = self.failover.producer_ended
        self.metrics = MetricsSnapshot(runtime, bridges, receiver, voter, self.failover, self._outboxes)
        self.handlers = self._answer_queries()
        self._payloads = self._payload_client()

    def _answer_queries(self) -> NodeHandlers:
        runtime = self.runtime
        responder = self.responder
        bridges = self.bridges
        handlers = NodeHandlers(
            runtime,
            self.requester,
            responder,
            bridges,
            self.heartbeat_receiver,
            self.discovery,
            self.clock_check,
            self.voter,
            self.metrics,
            self.failover,
            self.electorate,
            lambda: max(self.heartbeats.delays_ms),
        )
        answer_graph_queries(runtime, responder, self.failover.graph)
        PayloadServer(runtime, responder, self.policy_sync, bridges.shared, self.bridge_factory.in_grace)
        return handlers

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
        return DurableRoutes(self.runtime, self.responder, self.bridges, log, payloads)

    def site_parts(self) -> Parts:
        """Return the parts that links between sites need."""
        from meshfold.mesh.sites.parts import Parts

        return Parts(self.runtime, self.policy_sync, self.voter_client, self.responder, self.durable)

    def _outboxes(self) -> list[dict[str, Any]]:
        return self.durable.figures() if "durable" in vars(self) else []

    async def start(self, wait_s: float | None = None, *, needs_keys: bool = True) -> None:
        """Connect and take part.

        :param wait_s: seconds to wait for a server that cannot be reached. None: a voter waits until it can, others do not wait.
        :param needs_keys: False for a node that only sends queries; it also starts if no voter answers
        :raises TransportClosed: if the broker cannot be reached
        :raises TransportTimeout: if no voter answers
        :raises MeshfoldError: as the parts raise
        """
        runtime = self.runtime
        persistent = self._is_persistent()
        await self.policy_sync.restore(persistent=persistent)
        if persistent:
            await asyncio.to_thread(runtime.audit.open, runtime.store.restart_state.folder)
            runtime.audit.note(runtime.name, "start", "", True, f"life {runtime.graph.incarnation.hex()}")
        runtime.recorder.start()
        await self._connect(wait_s)
        if runtime.recorder.settings.endpoint is not None:
            await runtime.recorder.hops.start(runtime.transport, runtime.subjects.inbox(runtime.identity.tag))
        await self._voter_role.open()
        await self.policy_sync.voter_list.start()
        if not runtime.quiet:
            # Another process may run as this node. Queries for it are not ours to answer.
            await self.responder.start()
        await self.credentials.begin(needs_keys=needs_keys)
        await self.policy_sync.start()
        if persistent:
            runtime.audit.start(runtime.problems)
        self.credentials.start()
        if not runtime.quiet:
            self.clock_check.start()
            self._voter_watch.start()
            self._failure_log.start()
            self._key_relay.start()
        await self._voter_role.start()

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
        await connect_within(runtime.transport, runtime.name, wait_s)

    async def _take_part(self) -> None:
        """Exchange heartbeats, once this node has keys and a grant."""
        await self.heartbeat_receiver.start()
        if not self.runtime.quiet:
            self.heartbeats.start()
        self.discovery.start()

    async def close(self) -> None:
        """Flush, say goodbye and stop. Idempotent."""
        runtime = self.runtime
        await self.failover.close()
        self._payloads.close()
        if "durable" in vars(self):
            await self.durable.close()
        await self._retained.close()
        await self.write_client.close()
        await self._resumption.close()
        await self._missed_frames.close()
        self.bridges.freeze_uses()
        await self.discovery.close()
        await self.bridges.close(runtime.problems)
        await self.clock_check.close()
        await self._voter_watch.close()
        await self._failure_log.close()
        await self._key_relay.close()
        await self.credentials.close()
        await self._voter_role.stop()
        await self.heartbeats.close()
        await self.heartbeat_receiver.close()
        await self.responder.close()
        await runtime.transport.close()
        await runtime.audit.close()
        await self.policy_sync.close()
        await self.voter.close()
        await asyncio.to_thread(runtime.recorder.close)
