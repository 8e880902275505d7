"""Sends batches of events as server-sent events, as the HTML standard defines them."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from starlette.types import Receive, Scope, Send

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import EventBatch
from meshfold_connectors.api.problems import problem_of
from meshfold_connectors.api.values import event_message
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event

__all__ = ("EventStreamResponse", "StreamItem")

#: The seconds between comments, which keep proxies from closing the connection.
KEEPALIVE_S: Final = 5.0
#: The seconds after which a client that does not read is disconnected.
STALLED_S: Final = 30.0
_HEADERS: Final = [
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]


class StreamItem(NamedTuple):
    """The content of one message. A client receives its events and its cursor atomically."""

    events: Sequence[Event[Any]]
    missed: int = 0
    cursor: str | None = None


class EventStreamResponse:
    """An ASGI response. It raises a permanent error that comes before the first message.

    Any other error is sent as an event of the type `problem`, and ends the stream. A browser reconnects after
    that, whereas it gives up after an error status.
    """

    def __init__(self, context: RequestContext, items: AsyncGenerator[StreamItem]) -> None:
        self._context = context
        self._items = items
        self._has_started = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        last = b""
        try:
            with contextlib.suppress(TimeoutError):
                await first_of(
                    self._forward(send),
                    self._keep_alive(send),
                    _disconnected(receive),
                    self._context.services.stopping.wait(),
                )
        except MeshfoldError as error:
            if not (self._has_started or error.retryable):
                raise
            last = b"event: problem\ndata: %s\n\n" % msgspec.json.encode(problem_of(error))
        with contextlib.suppress(TimeoutError):
            await self._write(send, last, more=False)

    async def _write(self, send: Send, data: bytes, *, more: bool = True) -> None:
        async with asyncio.timeout(STALLED_S):
            if not self._has_started:
                self._has_started = True
                await send({"type": "http.response.start", "status": 200, "headers": _HEADERS})
            await send({"type": "http.response.body", "body": data, "more_body": more})

    async def _forward(self, send: Send) -> None:
        context = self._context
        async with contextlib.aclosing(self._items) as items:
            async for events, missed, cursor in items:
                await context.reauthorize()
                data = msgspec.json.encode(
                    EventBatch(list(map(event_message, context.readable(events))), missed)
                )
                head = b"" if cursor is None else b"id: %s\n" % cursor.encode()
                await self._write(send, b"%sdata: %s\n\n" % (head, data))
                context.count(size_bytes=1024 + len(data))
                await asyncio.sleep(context.services.access.work.delay_s(context.principal.name))

    async def _keep_alive(self, send: Send) -> None:
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            await self._context.reauthorize()
            if self._context.followed is not None:
                await self._context.services.routes.require_unchanged(self._context.followed)
            await self._write(send, b":\n\n")


async def _disconnected(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
