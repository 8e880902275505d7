"""Serves the queries that other nodes send to this node."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from meshfold_core.concurrency.fair_semaphore import FairSemaphore
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, FrameRejected, MeshfoldError
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import Subscribed
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.access import StoredObject
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.records import Query, ResponseMessage
from meshfold_mesh.protocol.remote_errors import ErrorRecord
from meshfold_mesh.rpc.access_checks import AccessChecks
from meshfold_mesh.rpc.request_listener import RequestListener, SendPart
from meshfold_mesh.rpc.request_work import RequestWork, work_of
from meshfold_security import Identity

__all__ = ("Handlers", "Responder", "ResponseParts")


#: The maximum running queries, in total and per member. Further ones wait, and the members take turns.
RUNNING_MAX: Final = 512
RUNNING_PER_MEMBER_MAX: Final = 96


class Handlers(Protocol):
    """Where handlers of queries are registered."""

    def serve[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        handler: Callable[[Identity, RequestT], Awaitable[ResponseT]],
        *,
        lookup: Callable[[RequestT], Awaitable[StoredObject]] | None = None,
    ) -> None:
        """Handle a call with `handler(sender, request)` from now on. See `Responder.serve`."""
        ...


class ResponseParts[ResponseT](msgspec.Struct, frozen=True):
    """Lets the handler of a request with several items respond to some of them early."""

    #: sends a part of the response
    send: Callable[[ResponseT], None]
    #: treats one item like a rejected request, and returns the error for the sender
    reject: Callable[[Exception], ErrorRecord]


class _Served(NamedTuple):
    call: Call[Any, Any]
    #: The last argument creates the `ResponseParts`.
    handler: Callable[[Identity, Any, Callable[[], ResponseParts[Any]]], Awaitable[Any]]


class Responder:
    """Dispatches queries to their handlers."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        refusals: Refusals,
        scope: Scope,
    ) -> None:
        self._me = me
        self._connection = connection
        self._refusals = refusals
        self._served: dict[str, _Served] = {}
        self._checks = AccessChecks(me, trust)
        self._slots = FairSemaphore(RUNNING_MAX, RUNNING_PER_MEMBER_MAX)
        self._request_work = RequestWork(me, trust)
        self._listener = RequestListener(
            me=me,
            trust=trust,
            sealing=sealing,
            connection=connection,
            refusals=refusals,
            scope=scope,
            kind=FrameKind.QUERY,
            record=Query,
            work=self._work,
            is_exempt=self._has_own_limits,
        )

    def _has_own_limits(self, query: Query) -> bool:
        served = self._served.get(query.command)
        return served is not None and served.call.has_own_limits

    def serve[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        handler: Callable[[Identity, RequestT], Awaitable[ResponseT]],
        *,
        lookup: Callable[[RequestT], Awaitable[StoredObject]] | None = None,
        prepare: Callable[[Identity, RequestT], Awaitable[None]] | None = None,
    ) -> None:
        """Handle a call with `handler(sender, request)` from now on.

        The handler gets only requests that `call.access` allows. A `MeshfoldError` from it is raised again at
        the sender.

        :param lookup: finds the stored object that the rules are about
        :param prepare: runs before the rules are checked, to bring up to date what they depend on
        :raises TypeError: if `lookup` is missing although the rules need it, or the reverse
        """
        if call.access.needs_lookup != (lookup is not None):
            raise TypeError(f"`{call.name}` takes a lookup exactly if its access is about a stored object")

        async def check_and_handle(sender: Identity, request: RequestT, _: object) -> ResponseT:
            if prepare is not None:
                await prepare(sender, request)
            await self._checks.require(call.access, sender, request, lookup)
            return await handler(sender, request)

        self._served[call.name] = _Served(call, check_and_handle)

    def serve_in_parts[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        handler: Callable[[Identity, RequestT, ResponseParts[ResponseT]], Awaitable[ResponseT]],
    ) -> None:
        """Like `serve`, for a handler that may send parts of its response before it returns the last one."""

        async def check_and_handle(
            sender: Identity, request: RequestT, parts: Callable[[], ResponseParts[ResponseT]]
        ) -> ResponseT:
            await self._checks.require(call.access, sender, request, None)
            return await handler(sender, request, parts())

        self._served[call.name] = _Served(call, check_and_handle)

    async def answer_self[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        on_part: Callable[[ResponseT], None] = lambda part: None,
    ) -> ResponseT:
        """Handle a request from this node itself, without the broker.

        The request is checked like one from any other node.

        :raises ConfigError: if this node does not serve the call
        """
        served = self._find(call.name)
        answer: ResponseT = await served.handler(
            self._me.identity,
            served.call.decode_request(call.request_codec.encode(request, self._me.format_level)),
            partial(ResponseParts, on_part, partial(self._reject, self._me.identity, call.name)),
        )
        return answer

    def _reject(self, sender: Identity, command: str, error: Exception) -> ErrorRecord:
        if isinstance(error, MeshfoldError):
            self._refusals.on_query(sender, command, error)
        record = self._listener.refusal(sender, error).error
        assert record is not None
        return record

    def _find(self, name: str) -> _Served:
        served = self._served.get(name)
        if served is None:
            known = ", ".join(sorted(self._served))
            raise ConfigError(f"unknown query {name[:60]!r}", fix=f"known: {known}", item="query")
        return served

    async def start(self) -> None:
        """Subscribe. The broker has confirmed the subscription on return."""
        subject = self._connection.subjects.node("q", self._me.identity.tag)
        await self._connection.transport.subscribe(subject, self._listener.take)

    async def listen_as_voter(self) -> Subscribed:
        """Also serve the queries to this node as a voter, until the subscription is closed."""
        subject = self._connection.subjects.voter_queries(self._me.identity.tag)
        return await self._connection.transport.subscribe(subject, self._listener.take)

    def _decode[RequestT](self, call: Call[RequestT, Any], query: Query, sender: Identity) -> RequestT:
        try:
            return call.decode_request(query.args)
        except FrameRejected as error:
            self._refusals.reject(error.reason, f"a request of {sender.name}")
            raise

    async def _run(self, served: _Served, sender: Identity, query: Query, send_part: SendPart) -> bytes:
        def encode(response: object) -> bytes:
            return served.call.response_codec.encode(response, self._me.format_level)

        def parts() -> ResponseParts[object]:
            reject = partial(self._reject, sender, query.command)
            return ResponseParts(lambda part: send_part(ResponseMessage(encode(part))), reject)

        return encode(await served.handler(sender, self._decode(served.call, query, sender), parts))

    async def _run_within_budget(
        self, served: _Served, sender: Identity, query: Query, send_part: SendPart
    ) -> bytes:
        async with self._slots.slot(self._me.budgets.party_of(sender.name)):
            await self._request_work.acquire(sender, served.call.work + work_of(query.args))
            document = await self._run(served, sender, query, send_part)
        self._request_work.add(sender, work_of(document, value_work=1))
        return document

    async def _work(self, sender: Identity, query: Query, send_part: SendPart) -> ResponseMessage:
        refusals = self._refusals
        try:
            served = self._find(query.command)
            run = self._run if served.call.has_own_limits else self._run_within_budget
            document = await run(served, sender, query, send_part)
        except MeshfoldError as error:
            # Do not log an unknown command, because it is an arbitrary string that the sender chose.
            refusals.on_query(sender, query.command if query.command in self._served else "?", error)
            raise
        refusals.on_query(sender, query.command, None)
        if served.call.about_routes:
            return ResponseMessage(document, grants=[grant.raw for grant in self._me.grants.values()])
        return ResponseMessage(document)
