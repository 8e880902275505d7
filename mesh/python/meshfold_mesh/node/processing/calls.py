"""`Calls`: the remote calls that one node serves and makes. It is created on first use."""

import threading
from collections.abc import Callable
from typing import Any

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import WiringError
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.live.factory import BridgeFactory
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.processing.call_server import CallServer
from meshfold_mesh.protocol.invocations import InvocationOutcome, InvocationOutcomes, Invocations
from meshfold_mesh.rpc.call_client import CallClient
from meshfold_mesh.rpc.call_route import CallRoute
from meshfold_mesh.rpc.outcome_sender import OutcomeSender
from meshfold_mesh.rpc.responder import ResponseParts
from meshfold_mesh.telemetry import Recorder
from meshfold_security import Identity

__all__ = ("Calls",)


class Calls:
    """The servers of a node, by address, and its client.

    :param make_client: takes `serves`, a function that returns whether this node serves an address
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        recorder: Recorder,
        bridge_factory: BridgeFactory,
        scope: Scope,
        make_client: Callable[..., CallClient],
    ) -> None:
        self._me = me
        self._trust = trust
        self._recorder = recorder
        self._bridge_factory = bridge_factory
        self._scope = scope
        self._servers: dict[str, CallServer] = {}
        self._lock = threading.Lock()
        self.client = make_client(serves=self._serves)

    def _serves(self, address: str) -> bool:
        server = self._servers.get(address)
        return server is not None and server.is_serving

    def serve(self, call: CallRoute[Any, Any], spec: HandlerSpec) -> CallServer:
        """Start a server. See `Node.serve`."""
        address = call.request.address
        with self._lock:
            if address in self._servers and self._servers[address].state != "closed":
                raise WiringError(
                    f"this node already serves {call.text}",
                    fix="close the existing handler first",
                    item=call.text,
                )
            announcing = self._bridge_factory.share(call.request, False, None, None)
            server = CallServer(
                me=self._me,
                trust=self._trust,
                recorder=self._recorder,
                scope=self._scope,
                call=call,
                spec=spec,
                announcing=announcing,
            )
            self._servers[address] = server
            return server

    async def answer(
        self, caller: Identity, invocations: Invocations, parts: ResponseParts[InvocationOutcomes]
    ) -> InvocationOutcomes:
        """Handle the request `invoke`."""
        outcomes = OutcomeSender(parts, len(invocations.calls))
        if self._serves(invocations.address):
            self._servers[invocations.address].take(caller, invocations.calls, outcomes)
        else:
            for index in range(len(invocations.calls)):
                outcomes.add(index, InvocationOutcome("not_served", self._me.clock.now_ms()))
        return await outcomes.last()
