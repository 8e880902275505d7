"""The client side of calls: finds the servers, picks the least loaded one, and returns its response.

A request is retried only if its function has not run. Either the server confirms that, or the broker does
when the server is not connected.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from msgspec import structs

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected, TransportTimeout
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.invocations import INVOKE, InvocationOutcome, InvocationRequest, TypedValue
from meshfold_mesh.rpc.call_route import CallRoute
from meshfold_mesh.rpc.call_values import ValueReader
from meshfold_mesh.rpc.link_runner import LinkRunner
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.telemetry import Recorder
from meshfold_mesh.telemetry.app_spans import call_span
from meshfold_security import Identity

__all__ = ("CallClient",)

Answer = TypeVar("Answer")

#: The initial and maximum backoff in seconds while looking for a server. It doubles each time.
LOOK_S_MIN: Final = 0.005
LOOK_S_MAX: Final = 0.1
#: The seconds for which a server is skipped, by the reason why it declined a call.
_PAUSES_S: Final = {"not_served": 0.5, "busy": 0.05, "late": 0.01}
#: Calls whose servers are remembered.
CALLS_MAX: Final = 1024
_OPAQUE: Final = Schema.bytes()


@dataclass(slots=True)
class _Server:
    """What a caller knows about one server of a call. Times are on the event loop's clock."""

    identity: Identity
    #: the number of its calls that are pending
    open_calls: int = 0
    turn: int = 0
    pause_ends_s: float = 0.0
    #: how far its wall clock is ahead of ours
    ahead_ms: int = 0
    #: the schema id of its last answer
    answer_schema: bytes = b""


@dataclass(slots=True)
class _Called:
    answers: ValueReader[Any]
    servers: dict[bytes, _Server] = field(default_factory=dict[bytes, _Server])
    turns: int = 0


@dataclass(slots=True)
class _Request:
    """A call in progress."""

    route: CallRoute[Any, Any]
    value: TypedValue
    traceparent: str
    end_s: float
    #: whether it may be sent to other nodes
    is_granted: bool
    #: the server that may be running it
    server: _Server | None = None
    #: why it has not run so far
    obstacle: str = "no reachable node serves it"
    #: for a call at another site: the node that runs the links
    runner: Identity | None = None
    #: for a call on behalf of another site: its name
    site: str = ""


class CallClient:
    """Sends the calls of one node.

    :param serves: returns whether this node serves an address itself
    :param seek_owner: makes the node look for the servers of an address
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        connection: BrokerConnection,
        recorder: Recorder,
        requester: Requester,
        responder: Responder,
        serves: Callable[[str], bool],
        seek_owner: Callable[[Address], None],
        link_runner: LinkRunner,
    ) -> None:
        self._link_runner = link_runner
        self._me = me
        self._trust = trust
        self._connection = connection
        self._recorder = recorder
        self._requester = requester
        self._responder = responder
        self._serves = serves
        self._seek_owner = seek_owner
        self._called: BoundedDict[str, _Called] = BoundedDict(CALLS_MAX)

    async def call(
        self, route: CallRoute[Any, Answer], value: TypedValue, timeout_s: float, parent: str | None
    ) -> Answer:
        """See `Node.call`.

        :param parent: the `traceparent` of the caller's span
        """
        with call_span(self._recorder, "call", route.request.text, route.text, parent) as span:
            if not self._serves(route.request.address):
                self._trust.require(Action.WRITE_REQUEST, route.request)
            is_granted = self._trust.allows(Action.WRITE_REQUEST, route.request)
            if is_granted and route.request.addr.site is None:
                self._seek_owner(route.request.addr)
            end_s = asyncio.get_running_loop().time() + timeout_s
            request = _Request(route, value, span.traceparent if span else "", end_s, is_granted)
            called = self._called_of(route)
            try:
                async with asyncio.timeout_at(end_s):
                    outcome = await self._outcome(called, request)
            except TimeoutError:
                raise _unanswered(request, timeout_s) from None
            answer: Answer = _answer_of(outcome, called.answers, request, timeout_s)
            return answer

    async def pass_on(
        self, address: Address, invocation: InvocationRequest, timeout_s: float, search_s: float
    ) -> InvocationOutcome:
        """Make a call on behalf of another site, and return its outcome unchanged.

        It waits for the response without a limit of its own.

        :param search_s: the time to find a server
        """
        opaque = Route(address, _OPAQUE)
        route = CallRoute(opaque, opaque)
        self._trust.require(Action.WRITE_REQUEST, opaque)
        self._seek_owner(address)
        now_s = asyncio.get_running_loop().time()
        request = _Request(
            route,
            invocation.request,
            invocation.traceparent,
            now_s + timeout_s,
            is_granted=True,
            site=invocation.site,
        )
        return await self._outcome(self._called_of(route), request, now_s + search_s)

    def _called_of(self, route: CallRoute[Any, Any]) -> _Called:
        key = f"{route.request.address} {id(route.response.schema)}"
        if key not in self._called:
            self._called[key] = _Called(ValueReader(route.response))
        return self._called[key]

    async def _outcome(
        self, called: _Called, request: _Request, search_end_s: float = math.inf
    ) -> InvocationOutcome:
        """Return the outcome from the first server that runs the function.

        The outcome is `not_served` if no server has accepted the call by `search_end_s`.
        """
        loop = asyncio.get_running_loop()
        pause_s = LOOK_S_MIN
        while loop.time() < search_end_s:
            if (site := request.route.request.addr.site) is not None:
                await self._find_runner(request, site)
            server = self._choose(called, request, loop.time())
            if server is None:
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, LOOK_S_MAX)
                continue
            request.server = server
            # A link passes values on to nodes that may know other schemas.
            is_direct = site is None and request.route.response.schema is not _OPAQUE
            is_known = is_direct and called.answers.knows(server.answer_schema)
            outcome = await self._ask(server, request, server.answer_schema if is_known else b"")
            if outcome is not None and outcome.state == "undescribed":
                outcome = await self._ask(server, request, b"")
            if outcome is not None and outcome.state not in _PAUSES_S:
                return outcome
            request.server = None
            state = "not_served" if outcome is None else outcome.state
            server.pause_ends_s = loop.time() + _PAUSES_S[state]
            if state == "busy":
                request.obstacle = f"{server.identity.name} has too many calls"
        return InvocationOutcome("not_served", 0)

    async def _find_runner(self, request: _Request, site: str) -> None:
        try:
            request.runner = await self._link_runner.find(site)
            request.obstacle = f"{site} is offline, or no node there serves it"
        except TransportTimeout as error:
            request.obstacle = error.what

    def _choose(self, called: _Called, request: _Request, now_s: float) -> _Server | None:
        """Return the server with the fewest pending calls. Ties are broken round-robin."""
        identities = self._servers_of(request)
        known = called.servers
        if identities:
            called.servers = {node.tag: known.get(node.tag) or _Server(node) for node in identities}
        for node in identities:
            called.servers[node.tag].identity = node
        servers = (called.servers[node.tag] for node in identities)
        free = (server for server in servers if server.pause_ends_s <= now_s)
        chosen = min(free, key=lambda server: (server.open_calls, server.turn), default=None)
        if chosen is not None:
            called.turns += 1
            chosen.turn = called.turns
        return chosen

    def _servers_of(self, request: _Request) -> list[Identity]:
        """Return the live nodes that serve a call, are allowed to, and are currently reachable."""
        route = request.route.request
        if route.addr.site is not None:
            return (
                [request.runner]
                if request.runner is not None and self._connection.transport.connected
                else []
            )
        servers = [self._me.identity] if self._serves(route.address) else []
        connection = self._connection
        if request.is_granted and connection.transport.connected and connection.login_current.is_set():
            directory = self._trust.directory
            servers += (
                server
                for tag in directory.owners(route.address)
                if (server := directory.lookup(tag)) is not None and not self._me.is_ours(server)
                if self._trust.book.probe(tag, Action.OWN, route.addr).allowed
            )
        return servers

    async def _ask(self, server: _Server, request: _Request, known_schema: bytes) -> InvocationOutcome | None:
        """Send the request to one server. Return None if that server is not connected."""
        clock = self._me.clock
        left_s = max(0.0, request.end_s - asyncio.get_running_loop().time())
        deadline_ms = clock.now_ms() + server.ahead_ms + round(1000 * left_s)
        address = request.route.request.address
        value = TypedValue(request.value.data, request.value.schema_id) if known_schema else request.value
        invocation = InvocationRequest(
            address, value, left_s, deadline_ms, request.traceparent, request.site, known_schema
        )
        server.open_calls += 1
        try:
            if self._me.is_ours(server.identity):
                outcome = await self._responder.answer_self(INVOKE, invocation)
            else:
                # Let the caller's own timeout expire first, so that a slow function does not close the secure
                # channel.
                outcome = await self._requester.ask(server.identity, INVOKE, invocation, left_s + 1)
        except TransportTimeout as error:
            if error.fields.get("no_responders"):
                return None
            raise TransportTimeout(
                error.what, fix=error.fix, **(error.fields | {"may_have_run": True})
            ) from None
        finally:
            server.open_calls -= 1
        server.ahead_ms = outcome.now_ms - clock.now_ms()
        if (answer := outcome.answer) is None:
            return outcome
        server.answer_schema = answer.schema_id or known_schema
        return structs.replace(outcome, answer=structs.replace(answer, schema_id=server.answer_schema))


def _answer_of(
    outcome: InvocationOutcome, answers: ValueReader[Any], request: _Request, timeout_s: float
) -> Any:
    assert request.server is not None
    name = request.server.identity.name
    if outcome.state == "ok" and outcome.answer is not None:
        return answers.read(outcome.answer)
    if outcome.state == "raised" and outcome.error is not None:
        error = outcome.error.to_error(name)
        error.add_note(f"raised by {name}, which serves {request.route.text}")
        raise error
    if outcome.state == "cancelled":
        raise _unanswered(request, timeout_s)
    raise FrameRejected("format", f"{name} responded to a call with neither a value nor an error")


def _unanswered(request: _Request, timeout_s: float) -> TransportTimeout:
    text = request.route.text
    if request.server is None:
        what = f"{text} has not run within {timeout_s:g} s: {request.obstacle}"
        fix = "check with `meshfold status` that a node with `@node.serve` for it is running"
    else:
        what = f"{request.server.identity.name} did not respond to {text} within {timeout_s:g} s"
        fix = "it may have run, so retry only if the call is idempotent"
    may_have_run = request.server is not None
    return TransportTimeout(what, fix=fix, subject=text, timeout_s=timeout_s, may_have_run=may_have_run)
