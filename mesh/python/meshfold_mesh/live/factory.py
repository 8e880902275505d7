"""`BridgeFactory`: creates the bridges of `node.bridge.share` and `node.bridge.read`."""

from functools import partial
from typing import Any, Final, Literal

from meshfold_consensus import Fence
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import WiringError
from meshfold_core.model.policy import FlowPolicy, builtin_policy, resolve
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.live.audience import Announcer, Audience
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.declarer import LiveDeclarer
from meshfold_mesh.live.incoming import IncomingBridge
from meshfold_mesh.live.matching import MatchedBridge, MatchingBridge
from meshfold_mesh.live.outgoing import OutgoingBridge
from meshfold_mesh.live.retained_client import RetainedClient
from meshfold_mesh.live.sealing_rule import SealingRule
from meshfold_mesh.live.shared_schemas import SharedSchemas
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.pattern_uses import PATTERNS_MAX
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.rpc.write_client import check_request_route
from meshfold_mesh.rpc.write_server import WriteServer

__all__ = ("BridgeFactory",)


#: The flow policy of a bridge if the caller, the route and the graph specify none. With it, publishers never
#: wait for other nodes.
DEFAULT_FLOW: Final = FlowPolicy("propagate", None, "none", "queued", "drop_oldest")


class BridgeFactory:
    """Creates the bridges of one node."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        scope: Scope,
        bridges: Bridges,
        policy_sync: PolicySync,
        rule: SealingRule,
        retained: RetainedClient,
        audience: Audience,
        announcer: Announcer,
        declarer: LiveDeclarer,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._diagnostics = diagnostics
        self._scope = scope
        self._bridges = bridges
        self._policy_sync = policy_sync
        self.rule = rule
        self._retained = retained
        self._audience = audience
        self._announcer = announcer
        self._declarer = declarer
        self._schemas = SharedSchemas(me.store.restart_state)

    def share(
        self,
        route: Route[Any],
        express: bool,
        fence: Fence | None,
        flow: FlowPolicy | None,
        *,
        on_demand: bool = False,
        stored: bool = False,
    ) -> OutgoingBridge:
        """Share a route, or return its open bridge. See `node.bridge.share`.

        :param on_demand: whether a new bridge sends nothing before a live reader is known
        :param stored: whether the route is durable, in which case its writer declares it
        """
        if stored:
            self._declarer.discard(route.address)
        known = self._bridges.outgoing.get(route.address)
        if known is not None and known.state != "closed":
            if fence is not None:
                raise WiringError(
                    f"{route.text} is already shared",
                    fix="pass fence= in the first call of share()",
                    item=route.text,
                )
            return known
        if route.placeholders:
            raise WiringError(
                f"{route.text} has placeholders, so it can only be read",
                fix="publish on a single route, such as `route.of(node.name)`",
                item=route.text,
            )
        if route.addr.site is not None:
            what = f"{route.text} is a route of another site, so it can only be read"
            raise WiringError(
                what, fix="publish on a route of this site, and let the link send it", item=route.text
            )
        if route.addr.layer == "ephemeral":
            raise WiringError(
                f"{route.text} is ephemeral, so it is private to its process",
                fix="promote the events that other nodes need to a normal route",
                item=route.text,
            )
        configured = self._me.graph.flow.settings
        policy = resolve(
            [flow, configured.sources.get(route), configured.default, DEFAULT_FLOW, builtin_policy(route)]
        )
        self._trust.require(Action.OWN, route)
        self._trust.secrecy.require(route)
        self._bridges.check_share_limit(route)
        if not stored and route.addr.layer != "internal":
            self._schemas.admit(route)
        bridge = OutgoingBridge(
            me=self._me,
            trust=self._trust,
            sealing=self._sealing,
            connection=self._connection,
            diagnostics=self._diagnostics,
            scope=self._scope,
            route=route,
            rule=self.rule,
            audience=self._audience,
            announcer=self._announcer,
            sent=self._bridges.sent,
            activity=self._bridges.activity,
            express=express,
            on_demand=on_demand,
            flow=policy,
            write_server=self._write_server(route, fence),
        )
        self.rule.invalidate_keys(route)
        self._bridges.add_outgoing(bridge)
        if not stored:
            self._declarer.add(bridge)
        return bridge

    def _write_server(self, route: Route[Any], fence: Fence | None) -> WriteServer | None:
        if route.addr.variant != "request":
            if fence is not None:
                check_request_route(route)
            return None
        server = WriteServer(
            me=self._me,
            trust=self._trust,
            sealing=self._sealing,
            connection=self._connection,
            refusals=self._diagnostics.refusals,
            scope=self._scope,
            route=route,
            fence=fence,
        )
        self._bridges.write_servers[route.address] = server
        return server

    def read(self, route: Route[Any]) -> IncomingBridge | MatchingBridge:
        """Read a route, or return its open bridge.

        The bridge reads whole events if the node has PAYLOAD_OPEN, and otherwise only metadata.
        """
        bridges = self._bridges
        known = bridges.incoming.get(route.address) or bridges.matching.get(route.address)
        if known is not None and known.state not in ("closed", "failed"):
            return known
        if (stored := bridges.stored.get(route.address)) is not None and stored.state != "closed":
            raise WiringError(
                f"{route.text} is already read from the store", fix="use the existing bridge", item=route.text
            )
        bridges.require_no_overlap(route, from_store=False)
        bridges.stored.pop(route.address, None)
        self._trust.require(Action.META_READ, route)
        form: Literal["d", "m"] = "d" if self._trust.allows(Action.PAYLOAD_OPEN, route) else "m"
        bridges.check_read_limit(route)
        bridge = (
            self._read_matches(route, form)
            if route.placeholders
            else self._read_single(IncomingBridge, form, self._scope, route)
        )
        if known is not None and known.state == "failed":
            known.close()
        self._scope.call_soon_threadsafe(self._announcer.seek)
        return bridge

    def _read_matches(self, route: Route[Any], form: Literal["d", "m"]) -> MatchingBridge:
        if sum(bridge.state != "closed" for bridge in self._bridges.matching.values()) >= PATTERNS_MAX:
            raise WiringError(
                f"cannot read {route.text}: a node can read at most {PATTERNS_MAX} routes with"
                " placeholders live",
                fix="use several nodes",
                item=route.text,
            )
        self._me.graph.flow.declare(route)
        bridge = self._bridges.matching[route.address] = MatchingBridge(
            self._me.clock,
            self._connection,
            self._scope,
            route,
            form=form,
            policy_sync=self._policy_sync,
            announcer=self._announcer,
            create=partial(self._read_single, MatchedBridge, form),
            on_change=self._bridges.matching_changed,
        )
        return bridge

    def _read_single[Reader: IncomingBridge](
        self, kind: type[Reader], form: Literal["d", "m"], scope: Scope, route: Route[Any]
    ) -> Reader:
        # Request the key now, so that it is available for the first frame even if no voter is running by
        # then.
        self._scope.call_soon_threadsafe(partial(self._trust.wildcard_routes.want, form, route.addr))
        bridge = kind(
            me=self._me,
            trust=self._trust,
            sealing=self._sealing,
            connection=self._connection,
            diagnostics=self._diagnostics,
            scope=scope,
            route=route,
            form=form,
            policy_sync=self._policy_sync,
            retained=self._retained,
            on_end=self._bridges.uses_changed,
        )
        self._bridges.add_incoming(bridge)
        return bridge
