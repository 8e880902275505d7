"""The client side of calls: finds the servers, picks the least loaded one, and returns its response.

A request is retried only if its function has not run. Either the server confirms that, or the broker does
when the server is not connected. The calls of one turn of the event loop share a message to each server. The
caller chooses the server instead of a queue group at the broker, because it has to encrypt for that server.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any, Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, MeshfoldError, TransportClosed, TransportTimeout
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.base.deadlines import Deadlines
from meshfold_mesh.base.reply import is_running_loop
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.invocations import (
    CALLS_MAX,
    INVOKE,
    MESSAGE_BYTES,
    IndexedOutcome,
    InvocationOutcome,
    InvocationOutcomes,
    InvocationRequest,
    Invocations,
    SingleInvocation,
    TypedValue,
)
from meshfold_mesh.rpc.call_route import CallRoute
from meshfold_mesh.rpc.call_values import ValueReader
from meshfold_mesh.rpc.link_runner import LinkRunner
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.telemetry import Recorder
from meshfold_mesh.telemetry.app_spans import NO_SPAN, call_span
from meshfold_security import Identity

__all__ = ("CallClient",)


#: The initial and maximum backoff in seconds while looking for a server. It doubles each time.
LOOK_S_MIN: Final = 0.005
LOOK_S_MAX: Final = 0.1
#: The seconds for which a server is skipped, by the reason why it declined a call.
_PAUSES_S: Final = {"not_served": 0.5, "busy": 0.05, "late": 0.01}
#: Routes whose servers are remembered.
ROUTES_MAX: Final = 1024
_NOT_SERVED: Final = "no reachable node serves it"
_LOAD: Final = attrgetter("open_calls", "turn")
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
    """The calls of one route."""

    route: CallRoute[Any, Any]
    answers: ValueReader[Any]
    servers: dict[bytes, _Server] = field(default_factory=dict[bytes, _Server])
    turns: int = 0
    #: an ordered set of those that wait for a server
    queue: dict[_Request, None] = field(default_factory=dict["_Request", None])
    #: what sends them: a callback in this turn, a timer while there is no server, or the search for a link
    sending: asyncio.Handle | asyncio.Task[object] | None = None
    #: the backoff of that timer; 0 while there is none
    pause_s: float = 0.0
    #: why they have not run so far
    obstacle: str = _NOT_SERVED


@dataclass(slots=True, eq=False)
class _Request:
    """A call in progress."""

    called: _Called
    value: TypedValue
    traceparent: str
    timeout_s: float
    end_s: float
    #: gets the answer, or for a call on behalf of another site the outcome
    done: asyncio.Future[Any]
    #: for a call on behalf of another site: its name, and when the search for a server ends
    site: str = ""
    search_end_s: float | None = None
    #: the server that may be running it, and the schema that its answer need not name
    server: _Server | None = None
    known_schema: bytes = b""


class CallClient:
    """Sends the calls of one node.

    :param serves: returns whether this node serves an address itself
    :param seek_owner: makes the node look for the servers of an address
    """

    def __init__(
        self,
        *,
        scope: Scope,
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
        self._called: BoundedDict[tuple[str, int], _Called] = BoundedDict(ROUTES_MAX)
        self._scope = scope
        self._loop = scope.loop
        self._deadlines = Deadlines(scope, self._expire)
        scope.defer(self._fail_all)

    def call[Answer](
        self, route: CallRoute[Any, Answer], value: TypedValue, timeout_s: float, parent: str | None
    ) -> Coroutine[Any, Any, Answer] | asyncio.Future[Answer]:
        """Return the argument of the `Reply` of `Node.call`. This method is thread-safe.

        :param parent: the `traceparent` of the caller's span
        """
        span = call_span(self._recorder, "call", route.request.text, route.text, parent)
        if span is NO_SPAN and is_running_loop(self._loop):
            return self._begin(route, value, timeout_s, "")

        async def call_in_span() -> Answer:
            with span as active:
                return await self._begin(route, value, timeout_s, active.traceparent if active else "")

        return call_in_span()

    def _begin[Answer](
        self, route: CallRoute[Any, Answer], value: TypedValue, timeout_s: float, traceparent: str
    ) -> asyncio.Future[Answer]:
        done: asyncio.Future[Answer] = self._loop.create_future()
        try:
            if not self._serves(route.request.address):
                self._trust.require(Action.WRITE_REQUEST, route.request)
        except MeshfoldError as error:
            done.set_exception(error)
            return done
        end_s = self._loop.time() + timeout_s
        request = _Request(self._called_of(route), value, traceparent, timeout_s, end_s, done)
        self._deadlines.add(request, end_s)
        self._enqueue(request)
        return done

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
        now_s = self._loop.time()
        done: asyncio.Future[InvocationOutcome] = self._loop.create_future()
        request = _Request(
            self._called_of(route),
            invocation.request,
            invocation.traceparent,
            timeout_s,
            now_s + timeout_s,
            done,
            invocation.site,
            now_s + search_s,
        )
        self._deadlines.add(request, now_s + search_s)
        self._enqueue(request)
        return await done

    def _called_of(self, route: CallRoute[Any, Any]) -> _Called:
        key = route.request.address, id(route.response.schema)
        if (called := self._called.get(key)) is None:
            called = self._called[key] = _Called(route, ValueReader(route.response))
        return called

    def _enqueue(self, request: _Request) -> None:
        called = request.called
        request.server = None
        called.queue[request] = None
        if self._scope.closing:
            self._fail(request, _closed(request))
        elif request.search_end_s is not None and self._loop.time() >= request.search_end_s:
            self._expire(request)
        elif called.sending is None or called.pause_s:
            if called.sending is not None:
                called.sending.cancel()
            called.pause_s = 0.0
            called.sending = self._scope.call_soon(partial(self._send_queued, called))

    def _expire(self, request: _Request) -> None:
        if request.search_end_s is None:
            self._fail(request, _unanswered(request))
        elif request.server is None:
            self._finish(request, InvocationOutcome("not_served", 0))

    def _forget(self, request: _Request) -> bool:
        """Return whether its caller still waits."""
        self._deadlines.discard(request)
        request.called.queue.pop(request, None)
        return not request.done.done()

    def _fail(self, request: _Request, error: Exception) -> None:
        if self._forget(request):
            request.done.set_exception(error)

    def _finish(self, request: _Request, outcome: InvocationOutcome) -> None:
        if self._forget(request):
            try:
                request.done.set_result(
                    _answer_of(outcome, request) if request.search_end_s is None else outcome
                )
            except Exception as error:  # noqa: BLE001 - the caller raises it
                request.done.set_exception(error)

    def _fail_all(self) -> None:
        self._deadlines.stop()
        for request in self._deadlines:
            self._fail(request, _closed(request))

    def _send_queued(self, called: _Called, paused_s: float = 0.0) -> None:
        called.sending = None
        called.pause_s = 0.0
        if (site := called.route.request.addr.site) is None:
            self._send_to(called, self._servers_of(called.route.request), paused_s)
        elif called.queue:
            called.sending = self._scope.spawn("finding a link", self._send_to_site(called, site, paused_s))

    async def _send_to_site(self, called: _Called, site: str, paused_s: float) -> None:
        runners = []
        try:
            runners = [await self._link_runner.find(site)]
            called.obstacle = f"{site} is offline, or no node there serves it"
        except TransportTimeout as error:
            called.obstacle = error.what
        except MeshfoldError as error:
            for request in list(called.queue):
                self._fail(request, error)
        called.sending = None
        self._send_to(called, runners if self._connection.transport.connected else [], paused_s)

    def _servers_of(self, route: Route[Any]) -> list[Identity]:
        """Return the live nodes that serve a call, are allowed to, and are currently reachable."""
        servers = [self._me.identity] if self._serves(route.address) else []
        if not self._trust.allows(Action.WRITE_REQUEST, route):
            return servers
        self._seek_owner(route.addr)
        if self._connection.transport.connected and self._connection.login_current.is_set():
            directory = self._trust.directory
            servers += (
                server
                for tag in directory.owners(route.address)
                if (server := directory.lookup(tag)) is not None and not self._me.is_ours(server)
                if self._trust.book.probe(tag, Action.OWN, route.addr).allowed
            )
        return servers

    def _send_to(self, called: _Called, identities: list[Identity], paused_s: float) -> None:
        """Give each queued call to the server with the fewest pending calls. Ties are broken round-robin.

        :param paused_s: the last backoff, if no server was found before
        """
        if identities:
            called.servers = {node.tag: called.servers.get(node.tag) or _Server(node) for node in identities}
        for node in identities:
            called.servers[node.tag].identity = node
        now_s = self._loop.time()
        free = [server for node in identities if (server := called.servers[node.tag]).pause_ends_s <= now_s]
        if not free:
            if called.queue:
                pause_s = called.pause_s = min(max(LOOK_S_MIN, 2 * paused_s), LOOK_S_MAX)
                called.sending = self._scope.call_later(pause_s, partial(self._send_queued, called, pause_s))
            return
        queue, called.queue = called.queue, {}
        chosen: dict[bytes, list[_Request]] = {server.identity.tag: [] for server in free}
        for request in queue:
            if request.done.done():
                self._forget(request)
                continue
            server = request.server = free[0] if len(free) == 1 else min(free, key=_LOAD)
            called.turns += 1
            server.turn = called.turns
            server.open_calls += 1
            chosen[server.identity.tag].append(request)
        for server in free:
            for requests in _in_messages(chosen[server.identity.tag]):
                self._scope.spawn("calling", self._ask(called, server, requests))

    def _invocations(self, called: _Called, server: _Server, requests: list[_Request]) -> Invocations:
        route = called.route
        # A link passes values on to nodes that may know other schemas.
        is_direct = route.request.addr.site is None and route.response.schema is not _OPAQUE
        known_schema = (
            server.answer_schema if is_direct and called.answers.knows(server.answer_schema) else b""
        )
        now_s = self._loop.time()
        now_ms = self._me.clock.now_ms() + server.ahead_ms
        calls: list[SingleInvocation] = []
        for request in requests:
            request.known_schema = known_schema
            left_s = max(0.0, request.end_s - now_s)
            value = TypedValue(request.value.data, request.value.schema_id) if known_schema else request.value
            deadline_ms = now_ms + round(1000 * left_s)
            calls.append(
                SingleInvocation(value, left_s, deadline_ms, request.traceparent, request.site, known_schema)
            )
        return Invocations(route.request.address, calls)

    async def _ask(self, called: _Called, server: _Server, requests: list[_Request]) -> None:
        """Send one message to a server, and settle its calls."""
        unanswered = dict(enumerate(requests))

        def take(part: InvocationOutcomes) -> None:
            now_ms = self._me.clock.now_ms()
            for own in part.outcomes:
                if (request := unanswered.pop(own.index, None)) is not None:
                    server.open_calls -= 1
                    self._settle(request, server, own, now_ms)

        invocations = self._invocations(called, server, requests)
        # Let the callers' timeouts expire first, so that a slow function does not close the secure channel.
        timeout_s = max(call.left_s for call in invocations.calls) + 1
        error: Exception | None = None
        try:
            if self._me.is_ours(server.identity):
                take(await self._responder.answer_self(INVOKE, invocations, take))
            else:
                take(await self._requester.ask(server.identity, INVOKE, invocations, timeout_s, on_part=take))
        except TransportTimeout as late:
            if late.fields.get("no_responders"):
                absent = InvocationOutcome("not_served", self._me.clock.now_ms() + server.ahead_ms)
                take(InvocationOutcomes([IndexedOutcome(index, absent) for index in unanswered]))
            error = TransportTimeout(late.what, fix=late.fix, **(late.fields | {"may_have_run": True}))
        except MeshfoldError as failure:
            error = failure
        finally:
            server.open_calls -= len(unanswered)
            for request in unanswered.values():
                self._fail(request, error or (_closed if self._scope.closing else _unanswered)(request))

    def _settle(self, request: _Request, server: _Server, own: IndexedOutcome, now_ms: int) -> None:
        if (outcome := own.outcome) is None:
            name = server.identity.name
            self._fail(request, own.rejection.to_error() if own.rejection else _without_value(name))
            return
        server.ahead_ms = outcome.now_ms - now_ms
        if (answer := outcome.answer) is not None:
            server.answer_schema = answer.schema_id or request.known_schema
            if not answer.schema_id:
                answer = TypedValue(answer.data, request.known_schema, answer.description)
                outcome = InvocationOutcome(outcome.state, outcome.now_ms, answer, outcome.error)
        if outcome.state == "undescribed" and request.known_schema:
            server.answer_schema = b""
        elif outcome.state in _PAUSES_S:
            server.pause_ends_s = self._loop.time() + _PAUSES_S[outcome.state]
            if outcome.state == "busy":
                request.called.obstacle = f"{server.identity.name} has too many calls"
        else:
            request.called.obstacle = _NOT_SERVED
            self._finish(request, outcome)
            return
        if not request.done.done():
            self._enqueue(request)


def _in_messages(requests: list[_Request]) -> Iterator[list[_Request]]:
    message: list[_Request] = []
    message_bytes = 0
    for request in requests:
        size_bytes = len(request.value.data) + len(request.value.description)
        if message and (len(message) == CALLS_MAX or message_bytes + size_bytes > MESSAGE_BYTES):
            yield message
            message = []
            message_bytes = 0
        message.append(request)
        message_bytes += size_bytes
    if message:
        yield message


def _answer_of(outcome: InvocationOutcome, request: _Request) -> Any:
    assert request.server is not None
    name = request.server.identity.name
    if outcome.state == "ok" and outcome.answer is not None:
        return request.called.answers.read(outcome.answer)
    if outcome.state == "raised" and outcome.error is not None:
        error = outcome.error.to_error(name)
        error.add_note(f"raised by {name}, which serves {request.called.route.text}")
        raise error
    if outcome.state == "cancelled":
        raise _unanswered(request)
    raise _without_value(name)


def _without_value(name: str) -> FrameRejected:
    return FrameRejected("format", f"{name} responded to a call with neither a value nor an error")


def _closed(request: _Request) -> TransportClosed:
    what = f"the node has closed during a call of {request.called.route.text}"
    return TransportClosed(what, because="closed", may_have_run=request.server is not None)


def _unanswered(request: _Request) -> TransportTimeout:
    timeout_s = request.timeout_s
    text = request.called.route.text
    if request.server is None:
        what = f"{text} has not run within {timeout_s:g} s: {request.called.obstacle}"
        fix = "check with `meshfold status` that a node with `@node.serve` for it is running"
    else:
        what = f"{request.server.identity.name} did not respond to {text} within {timeout_s:g} s"
        fix = "it may have run, so retry only if the call is idempotent"
    may_have_run = request.server is not None
    return TransportTimeout(what, fix=fix, subject=text, timeout_s=timeout_s, may_have_run=may_have_run)
