"""`Node.serve` and `Node.call`: requests with typed answers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar, cast, overload

from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.node.declaring import Declares
from meshfold_mesh.node.handling import Handler
from meshfold_mesh.protocol.invocations import TIMEOUT_S_MAX
from meshfold_mesh.rpc.call_route import CallRoute
from meshfold_mesh.rpc.call_values import time_left_s, typed_value
from meshfold_mesh.telemetry.app_spans import active_traceparent

__all__ = ("MakesCalls",)

Request = TypeVar("Request")
Answer = TypeVar("Answer")


class _ServeDecorator(Protocol[Request, Answer]):
    """Takes a function from the request to the answer."""

    @overload
    def __call__(
        self, function: Callable[[Request], Awaitable[Answer]], /
    ) -> Handler[Request, Awaitable[Answer]]: ...

    @overload
    def __call__(self, function: Callable[[Request], Answer], /) -> Handler[Request, Answer]: ...


class MakesCalls(Declares):
    """A base of `Node`."""

    def serve(
        self, call: CallRoute[Request, Answer], *, concurrency: int = 64
    ) -> _ServeDecorator[Request, Answer]:
        """Decorate a function that answers a call. It works before and after the node is entered.

        An `async def` runs in the node's event loop, and is cancelled at the caller's deadline. A plain
        function runs in a thread. What it raises is raised at the caller. Nodes that serve the same call
        share its load. When the node stops, the calls that run get five seconds to end, and those that wait
        go to other nodes.

        :param concurrency: how many calls may run at once, up to 1,024. Up to 4,096 are open;
            further ones wait at their callers
        :raises WiringError: if the function is a generator or does not take one argument,
            or this node serves the call already
        :raises GrantDenied: if the rules do not let this node serve it
        :raises SchemaMismatch: if this node has served it with a request that is not compatible,
            and has the same version
        """
        from meshfold_mesh.live.handler_spec import HandlerSpec

        def decorate(function: Callable[[Any], object]) -> Handler[Any, object]:
            spec = HandlerSpec.of(function, call.text, concurrency, None, None, None)
            server = self._declare(
                f"the server of {call.text}", lambda session: session.calls.serve(call, spec)
            )
            return Handler(function, call.text, server, self._reply)

        return cast("_ServeDecorator[Request, Answer]", decorate)

    def call(
        self, call: CallRoute[Request, Answer], request: Request, *, timeout: Duration = "10s"
    ) -> Reply[Answer]:
        """Ask a node that serves a call, and return its answer:
        `await node.call(quote, order, timeout="2s")`.

        The function runs at most once. Calls are not stored, and have no order.
        Request and answer are encrypted for the two nodes.

        :param timeout: up to an hour, including the wait for a server.
            Inside a served function, its own deadline also applies
        :raises Exception: what the function has raised, with its text and its plain attributes. It has the
            same class if this process has that, or else the nearest base class, or is a `CallFailed`
        :raises TransportTimeout: if there is no answer in time.
            Its field `may_have_run` is false if no server has taken the call
        :raises GrantDenied: if the rules do not let this node make the call.
            It needs no rule for one that it serves itself
        :raises EncodeError, SchemaMismatch, DecodeError:
            if the request or the answer does not fit, here or at the server
        :raises TooLarge: if one of them has more than 512 KiB
        :raises WiringError: if the node is not connected, or the timeout is out of range
        """
        timeout_s = to_seconds(timeout, "timeout")
        if not 0 < timeout_s <= TIMEOUT_S_MAX:
            raise WiringError(
                f"a call cannot have timeout={timeout!r}", fix="use up to an hour", item="timeout"
            )
        client = self._running().calls.client
        value = typed_value(call.request, request, "the request")
        return self._reply(client.call(call, value, min(timeout_s, time_left_s()), active_traceparent()))
