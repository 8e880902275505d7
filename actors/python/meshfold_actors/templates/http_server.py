"""The server of `http_listen`: an ASGI application on uvicorn, with one request for each connection.

Needs the extra `web`.
"""

import asyncio
import base64
import contextlib
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from http import HTTPStatus
from typing import Any, Final, get_args

from starlette import types as asgi
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request

from meshfold_actors.templates.bodies import read_body, read_headers
from meshfold_actors.templates.certificate import Certificate
from meshfold_actors.templates.http_exchanges import Exchanges, Listening, Method, Response
from meshfold_core.asgi import endpoints_of, serve_asgi
from meshfold_core.budget import Budget, Limit
from meshfold_core.concurrency.scope import Scope
from meshfold_core.connection_guard import ConnectionGuard
from meshfold_core.errors import EncodeError, MeshfoldError
from meshfold_core.model.problems import Problems

__all__ = ("Server",)

#: How long a connection may take to close, in seconds.
_LINGER_S: Final = 2
#: The requests of one address that wait for the network, including those whose client has left.
_OPEN_REQUESTS: Final = Limit("open_requests", "open requests", 256, total=512)
_HEADER_BYTES_MAX: Final = 64 * 1024


class Server:
    """An HTTP server that listens as soon as it is created, and runs in its own thread.

    :param send: passes a request to the network without waiting for credit
    :raises OSError: if the address cannot be used
    """

    def __init__(
        self,
        address: tuple[str, int],
        config: Listening,
        exchanges: Exchanges,
        send: Callable[[dict[str, Any]], None],
        certificate: Certificate | None,
        problems: Problems,
    ) -> None:
        self._config = config
        self._exchanges = exchanges
        self._send = send
        self._certificate = certificate
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._listener = socket.create_server(address, family=family)
        self._guard = ConnectionGuard(max(config.timeout, _LINGER_S), problems)
        self.port: int = self._listener.getsockname()[1]
        self._waiting: set[str] = set()
        self._open_requests = Budget(_OPEN_REQUESTS, where=f"port {self.port}")
        self._stop = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="meshfold http", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening. Requests that wait get the status 503, and responses have a moment to leave."""
        self._loop.call_soon_threadsafe(self._stop.set)
        # Limited, because the server may be waiting for a `send` that has led to this call.
        self._thread.join(2 * _LINGER_S)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        certificate = self._certificate
        async with Scope("http_listen") as scope:
            serve_asgi(
                scope,
                self._handle,
                self._listener,
                self._guard,
                grace_s=_LINGER_S,
                http="h11",
                h11_max_incomplete_event_size=_HEADER_BYTES_MAX,
                ssl_context_factory=certificate and (lambda *_: certificate.context()),
            )
            await self._stop.wait()
            for name in self._waiting:
                self._exchanges.answer(name, Response(HTTPStatus.SERVICE_UNAVAILABLE))

    async def _handle(self, scope: asgi.Scope, receive: asgi.Receive, send: asgi.Send) -> None:
        request = Request(scope, receive)
        chunks = request.stream()
        with contextlib.suppress(ClientDisconnect):
            response = await self._response(request, chunks)
            is_empty = response.status in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
            length = {} if is_empty else {"content-length": str(len(response.body))}
            headers = Headers({**response.headers, **length, "connection": "close"})
            await send({"type": "http.response.start", "status": response.status, "headers": headers.raw})
            body = b"" if is_empty else response.body
            await send({"type": "http.response.body", "body": body, "more_body": True})
            # To close with unread data would reset the connection, and the client could lose the response.
            async for _ in chunks:
                pass
            await send({"type": "http.response.body"})

    def _refusal(self, request: Request) -> Response | None:
        config = self._config
        headers = request.headers
        if request.method not in get_args(Method):
            return Response(HTTPStatus.NOT_IMPLEMENTED)
        if config.path not in (None, request.scope["path"]):
            return Response(HTTPStatus.NOT_FOUND)
        if config.methods is not None and request.method not in config.methods:
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, headers={"allow": ", ".join(config.methods)})
        if "transfer-encoding" in headers and "content-length" in headers:
            return Response(HTTPStatus.BAD_REQUEST)
        if int(headers.get("content-length", 0)) > config.bytes_max:
            return Response(413)
        return None

    async def _response(self, request: Request, chunks: AsyncIterator[bytes]) -> Response:
        if (refusal := self._refusal(request)) is not None:
            return refusal
        data = bytearray()
        async for chunk in chunks:
            data += chunk
            if len(data) > self._config.bytes_max:
                return Response(413)
        try:
            event = self._event_of(request, bytes(data))
        except ValueError:
            return Response(HTTPStatus.BAD_REQUEST)
        if self._stop.is_set():
            return Response(HTTPStatus.SERVICE_UNAVAILABLE)
        _, (host, _) = endpoints = endpoints_of(request.scope)
        if not self._open_requests.try_charge(host):
            self._guard.report(self._open_requests.error(host).what)
            return Response(HTTPStatus.SERVICE_UNAVAILABLE)
        # The client is now waiting for us. Its timeout restarts when the response begins.
        self._guard.authenticate(endpoints)
        try:
            return await self._ask(event)
        finally:
            self._open_requests.release(host)

    def _event_of(self, request: Request, data: bytes) -> dict[str, Any]:
        """Raises `ValueError` if the body should be JSON and is not."""
        headers = read_headers(request.headers.items())
        event = {
            "id": os.urandom(16).hex(),
            "method": request.method,
            "path": request.scope["path"],
            "query": dict(request.query_params),
            "headers": headers,
            "body": read_body(data, headers.get("content-type", ""), strict=True),
        }
        if self._config.raw:
            query = request.scope["query_string"].decode("latin-1")
            event["raw"] = {"body": base64.b64encode(data).decode(), "query": query}
        return event

    async def _ask(self, event: dict[str, Any]) -> Response:
        """Pass a request to the network, and wait for the response."""
        name = event["id"]
        future = self._exchanges.waiting[name] = Future[Response]()
        # From now on it cannot be cancelled, so that responding never raises.
        future.set_running_or_notify_cancel()
        answer = asyncio.wrap_future(future)
        self._waiting.add(name)
        status = HTTPStatus.SERVICE_UNAVAILABLE
        try:
            # In a thread, because this runs the inline actors, which may be slow.
            await asyncio.to_thread(self._send, event)
            await asyncio.wait([answer], timeout=self._config.timeout)
            status = HTTPStatus.GATEWAY_TIMEOUT
        except EncodeError:
            status = HTTPStatus.BAD_REQUEST
        except MeshfoldError:
            pass
        finally:
            self._waiting.discard(name)
            self._exchanges.answer(name, Response(status))
        return await answer
