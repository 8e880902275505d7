"""Requests and responses between the two ends of a link.

They travel as RPC messages alongside the events. A request is sent only once. Its handler never starts after
the caller's deadline, regardless of the wall clocks and of how long the relay delays it.
"""

import asyncio
import contextlib
import itertools
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, MeshfoldError, TransportTimeout, WouldBlock
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.protocol.invocations import TIMEOUT_S_MAX
from meshfold_mesh.protocol.limits import SITE_CALL_BYTES, SITE_CALLS, SITE_OPEN_CALLS
from meshfold_mesh.protocol.remote_errors import ErrorRecord
from meshfold_mesh.sites.rpc_messages import RpcMessage

__all__ = ("SiteCall", "SiteExchange")


_RESPONSE: Final = "answer"


@dataclass(frozen=True)
class SiteCall[RequestT, ResponseT]:
    """The declaration of a call between sites: its name, request type and response type."""

    name: str
    request: type[RequestT]
    response: type[ResponseT]
    #: whether it is sent before all events
    urgent: bool = True

    @cached_property
    def request_codec(self) -> Codec[RequestT]:
        """The codec of its requests."""
        return Codec(f"site_call.{self.name}.request", self.request)

    @cached_property
    def response_codec(self) -> Codec[ResponseT]:
        """The codec of its responses."""
        return Codec(f"site_call.{self.name}.response", self.response)


class _Envelope(msgspec.Struct, array_like=True):
    id: int
    body: bytes
    error: ErrorRecord | None = None


_ENVELOPE: Final = Codec("link.call_envelope", _Envelope)


def _encode(number: int, body: bytes, error: ErrorRecord | None = None) -> bytes:
    return _ENVELOPE.encode(_Envelope(number, body, error))


class SiteExchange:
    """The RPC client and server of one running end.

    :param post: see `RunningEnd.post`
    """

    def __init__(
        self, scope: Scope, clock: HybridClock, budgets: Budgets, site: str, post: Callable[..., bool]
    ) -> None:
        self._scope = scope
        self._clock = clock
        self._site = site
        self._post = post
        # Start at a random id, so that a response to a request from an earlier run matches nothing.
        self._numbers = itertools.count(int.from_bytes(os.urandom(7)))
        self._waiting: dict[int, asyncio.Future[_Envelope]] = {}
        self._served: dict[str, tuple[SiteCall[Any, Any], Callable[[Any, float], Awaitable[Any]]]] = {}
        self._party = f"@{site}"
        self._rate = budgets.create(SITE_CALLS)
        self._open = budgets.create(SITE_OPEN_CALLS)

    def serve[RequestT, ResponseT](
        self, call: SiteCall[RequestT, ResponseT], handler: Callable[[RequestT, float], Awaitable[ResponseT]]
    ) -> None:
        """Handle a call with `handler(request, seconds_left)`.

        A `MeshfoldError` from the handler is raised again at the caller.
        """
        self._served[call.name] = call, handler

    async def ask[RequestT, ResponseT](
        self, call: SiteCall[RequestT, ResponseT], request: RequestT, timeout_s: float
    ) -> ResponseT:
        """Send a request to the remote site, and return its response.

        :raises TransportTimeout: if no response arrives in time; `may_have_run` is false if the request was
            never sent
        :raises MeshfoldError: the error that the remote handler raised
        """
        number = next(self._numbers)
        body = _encode(number, call.request_codec.encode(request))
        if not self._post(call.name, body, within_ms=int(1000 * timeout_s), urgent=call.urgent):
            what = f"{self._site} is offline, or the budget of its link is spent"
            raise TransportTimeout(what, fix="see `meshfold link ls`", subject=self._site, may_have_run=False)
        waiting = self._waiting[number] = asyncio.Future[_Envelope]()
        try:
            response = await asyncio.wait_for(waiting, timeout_s)
        except TimeoutError:
            what = f"{self._site} did not respond within {timeout_s:.3g} s"
            raise TransportTimeout(what, subject=self._site, timeout_s=timeout_s, may_have_run=True) from None
        finally:
            del self._waiting[number]
        if response.error is not None:
            raise response.error.to_error()
        return call.response_codec.decode_untrusted(response.body)

    def take(self, rpc: RpcMessage) -> None:
        """Handle an RPC message from the peer.

        :raises FrameRejected: if it is malformed
        """
        envelope = _ENVELOPE.decode_untrusted(rpc.body)
        if rpc.kind == _RESPONSE:
            if (waiting := self._waiting.get(envelope.id)) is not None and not waiting.done():
                waiting.set_result(envelope)
            return
        load = 1 + len(rpc.body) // SITE_CALL_BYTES
        try:
            self._rate.charge(self._party, load)
            self._open.charge(self._party, load)
        except WouldBlock as error:
            self._post(_RESPONSE, _encode(envelope.id, b"", ErrorRecord.of(error)))
        else:
            self._scope.isolate("answering the other site", self._respond(rpc, envelope, load))

    async def _respond(self, rpc: RpcMessage, envelope: _Envelope, load: int) -> None:
        left_s = min(((rpc.deadline_ms or 0) - self._clock.mono_ms()) / 1000, TIMEOUT_S_MAX)
        try:
            if rpc.kind not in self._served:
                raise ConfigError(
                    f"the other site does not support the call {rpc.kind!r:.60}",
                    fix="upgrade Meshfold at that site",
                    item="link",
                )
            call, handler = self._served[rpc.kind]
            with contextlib.suppress(TimeoutError):
                if left_s > 0:
                    async with asyncio.timeout(left_s):
                        response = await handler(call.request_codec.decode_untrusted(envelope.body), left_s)
                    self._post(
                        _RESPONSE,
                        _encode(envelope.id, call.response_codec.encode(response)),
                        urgent=call.urgent,
                    )
        except MeshfoldError as error:
            self._post(_RESPONSE, _encode(envelope.id, b"", ErrorRecord.of(error)))
        finally:
            self._open.release(self._party, load)
