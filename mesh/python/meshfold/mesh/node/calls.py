"""`Calls`: the calls that one node serves and makes. It is created when the first one is used."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.live.handler_spec import HandlerSpec
from meshfold.mesh.member.route_claims import parse_address
from meshfold.mesh.node.call_server import CallServer
from meshfold.mesh.protocol.invocations import InvocationOutcome, InvocationRequest
from meshfold.mesh.rpc.call_client import CallClient
from meshfold.mesh.rpc.call_route import CallRoute
from meshfold.security import Identity

if TYPE_CHECKING:
    from meshfold.mesh.node.session import Session

__all__ = ("Calls",)


class Calls:
    """The servers of a node, by address, and its client."""

    def __init__(self, session: Session, scope: Scope) -> None:
        self._session = session
        self._scope = scope
        self._servers: dict[str, CallServer] = {}
        self._lock = threading.Lock()
        self.client = CallClient(
            session.me,
            session.trust,
            session.connection,
            session.records.recorder,
            session.requester,
            session.responder,
            self._serves,
            session.presence.discovery.seek_owner,
        )

    def _serves(self, address: str) -> bool:
        server = self._servers.get(address)
        return server is not None and server.is_serving

    def serve(self, call: CallRoute[Any, Any], spec: HandlerSpec) -> CallServer:
        """Start a server. See `Node.serve`."""
        session = self._session
        address = call.request.address
        with self._lock:
            if address in self._servers and self._servers[address].state != "closed":
                raise WiringError(
                    f"this node serves {call.text} already", fix="close that function first", item=call.text
                )
            announcing = session.bridge_factory.share(call.request, False, None, None)
            recorder = session.records.recorder
            server = CallServer(session.me, session.trust, recorder, self._scope, call, spec, announcing)
            self._servers[address] = server
            return server

    async def answer(self, caller: Identity, invocation: InvocationRequest) -> InvocationOutcome:
        """Answer `invoke`. Raises as `CallServer.answer`."""
        session = self._session
        if self._serves(invocation.address):
            return await self._servers[invocation.address].answer(caller, invocation)
        if not session.me.is_ours(caller):
            # Who may not make a call does not learn whether it is served.
            session.trust.book.require(caller.tag, Action.WRITE_REQUEST, parse_address(invocation.address))
        return InvocationOutcome("not_served", session.me.clock.now_ms())
