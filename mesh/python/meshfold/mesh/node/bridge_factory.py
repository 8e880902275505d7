"""`BridgeFactory`: creates the bridges of `Node.share` and `Node.read`, and decides when a frame may be sealed."""

from __future__ import annotations

from typing import Any, Final, Literal

from meshfold.consensus import Fence
from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import KeyMissing, WiringError
from meshfold.core.model.policy import FlowPolicy, builtin_policy, resolve
from meshfold.core.model.registry import Action
from meshfold.mesh.live import IncomingBridge, OutgoingBridge
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.live.retained_client import RetainedClient
from meshfold.mesh.member.connection import BrokerConnection
from meshfold.mesh.member.grace import check_grace
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.presence.contacts import Contacts
from meshfold.mesh.presence.discovery import Discovery
from meshfold.mesh.protocol.keys import KEY_DECLARE, DeclareShreddable
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.rpc.write_client import check_request_route
from meshfold.mesh.rpc.write_server import WriteServer

__all__ = ("BridgeFactory",)

#: The flow policy of a bridge where neither the caller, the route nor the graph has one: publishers never wait for other nodes.
DEFAULT_FLOW: Final = FlowPolicy("propagate", None, "none", "queued", "drop_oldest")


class BridgeFactory:
    """Creates the bridges of one node."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        records: Records,
        scope: Scope,
        bridges: Bridges,
        policy_sync: PolicySync,
        voter_client: VoterClient,
        retained: RetainedClient,
        contacts: Contacts,
        discovery: Discovery,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._records = records
        self._scope = scope
        self._bridges = bridges
        self._policy_sync = policy_sync
        self._voter_client = voter_client
        self._retained = retained
        self._contacts = contacts
        self._discovery = discovery
        #: the grace periods of routes that have their own, by address
        self._grace_ms: dict[str, int] = {}
        #: by shared address: for which revision of the keyring, and from when until when, its keys were found
        self._keyed: dict[str, tuple[int, int, int]] = {}

    def share(
        self, route: Route[Any], express: bool, fence: Fence | None, flow: FlowPolicy | None = None
    ) -> OutgoingBridge:
        """Share a route, or return its open bridge. See `Node.share`."""
        known = self._bridges.outgoing.get(route.address)
        if known is not None and known.state != "closed":
            if fence is not None:
                raise WiringError(
                    f"{route.text} is shared already",
                    fix="give the fence at the first share",
                    item=route.text,
                )
            return known
        if route.addr.layer == "ephemeral":
            raise WiringError(
                f"{route.text} is ephemeral, so it is private to its process",
                fix="promote what others may read to a normal route",
                item=route.text,
            )
        configured = self._me.graph.flow.settings
        policy = resolve(
            [flow, configured.sources.get(route), configured.default, DEFAULT_FLOW, builtin_policy(route)]
        )
        self._trust.require(Action.OWN, route)
        self._policy_sync.require_fresh()
        self._bridges.check_room_to_share(route)
        bridge = OutgoingBridge(
            self._me,
            self._trust,
            self._sealing,
            self._connection,
            self._records,
            self._scope,
            route,
            may_send=self.may_send,
            wants_metadata=self._contacts.wants_metadata,
            prepare=self._prepare,
            sent=self._bridges.sent,
            activity=self._bridges.activity,
            express=express,
            flow=policy,
            write_server=self._write_server(route, fence),
        )
        self._keyed.pop(route.address, None)
        self._bridges.add_outgoing(bridge)
        return bridge

    def limit_grace(self, route: Route[Any], seconds: float) -> None:
        """Send a route for at most this time without hearing a voter. Raises as `check_grace`."""
        self._grace_ms[route.address] = check_grace(seconds)

    def _write_server(self, route: Route[Any], fence: Fence | None) -> WriteServer | None:
        if route.addr.variant != "request":
            if fence is not None:
                check_request_route(route)
            return None
        server = WriteServer(
            self._me,
            self._trust,
            self._sealing,
            self._connection,
            self._records.refusals,
            self._scope,
            route,
            fence,
        )
        self._bridges.write_servers[route.address] = server
        return server

    async def _prepare(self, route: Route[Any]) -> None:
        """Before the first frame: the broker allows it, readers know the owner, and a shreddable route has keys of its own."""
        await self._connection.wait_for_login()
        await self._discovery.announced(route.address)
        bridge = self._bridges.outgoing.get(route.address)
        if bridge is not None and bridge.on_demand and self._contacts.has_reader(route.address):
            bridge.on_demand = False
        if self._misses_own_keys(route):
            await self._voter_client.ask(KEY_DECLARE, DeclareShreddable(route.address))

    def _misses_own_keys(self, route: Route[Any]) -> bool:
        return route.shreddable and not self._sealing.keyring.epochs.outside(route.addr.tokens)

    def in_grace(self, route: Route[Any]) -> bool:
        """Whether a voter confirmed the policy within the grace period of the mesh, and that of the route."""
        return self._policy_sync.may_send(self._grace_ms.get(route.address))

    def may_send(self, route: Route[Any], at_ms: int) -> bool:
        """Whether a frame may be sealed now: the policy is not too old, and the keys of its epoch are here."""
        if not self.in_grace(route):
            return False
        if route.secrecy == "none":
            return True
        keyring = self._sealing.keyring
        revision, from_ms, until_ms = self._keyed.get(route.addr.text, (-1, 0, 0))
        if revision == keyring.revision and from_ms <= at_ms < until_ms:
            return True
        if self._misses_own_keys(route):
            self._policy_sync.request_keys()
            return False
        try:
            for key_class in ("m", "d"):
                keyring.key_for(key_class, route.addr, at_ms)
        except KeyMissing:
            self._policy_sync.request_keys()
            return False
        self._keyed[route.addr.text] = keyring.revision, *keyring.epochs.span(route.addr.tokens, at_ms)[1:]
        return True

    def read(self, route: Route[Any]) -> IncomingBridge:
        """Read a route, or return its open bridge: whole events with PAYLOAD_OPEN, else metadata only."""
        trust = self._trust
        known = self._bridges.incoming.get(route.address)
        if known is not None and known.state not in ("closed", "failed"):
            return known
        if (stored := self._bridges.stored.get(route.address)) is not None and stored.state != "closed":
            raise WiringError(
                f"{route.text} is read from the store already", fix="use that bridge", item=route.text
            )
        self._bridges.stored.pop(route.address, None)
        trust.require(Action.META_READ, route)
        self._policy_sync.require_fresh()
        may_open = trust.book.probe(self._me.identity.tag, Action.PAYLOAD_OPEN, route.addr).allowed
        form: Literal["d", "m"] = "d" if may_open else "m"
        self._bridges.check_room_to_read(route)
        bridge = IncomingBridge(
            self._me,
            trust,
            self._sealing,
            self._connection,
            self._records,
            self._scope,
            route,
            form=form,
            policy_sync=self._policy_sync,
            retained=self._retained,
            on_end=self._bridges.uses_changed,
        )
        if known is not None and known.state == "failed":
            known.close()
        self._bridges.add_incoming(bridge)
        self._scope.call_soon_threadsafe(self._discovery.seek)
        return bridge
