"""The server of `http_listen`: one thread and one request for each connection, with limits on their number,
size and time.
"""

from __future__ import annotations

import base64
import contextlib
import os
import queue
import socket
import socketserver
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, Final, Literal, TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from meshfold_core.actors.catalog.bodies import read_body, read_headers
from meshfold_core.actors.catalog.certificate import Certificate
from meshfold_core.actors.catalog.entry import Seconds, Size
from meshfold_core.actors.effects import split_address
from meshfold_core.errors import EncodeError, MeshfoldError

__all__ = ("Exchanges", "Listening", "Method", "Response", "Server", "cut")

Method: TypeAlias = Literal["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]

#: Further connections get the status 503.
_CONNECTIONS_MAX: Final = 256
#: How many answered requests are remembered, to tell a second answer from a late one.
_ANSWERED_MAX: Final = 4096
#: How often the server looks for connections that are overdue,
#: and how long one may take to close, in seconds.
_LOOK_S: Final = 0.25
_LINGER_S: Final = 2.0
_BUSY: Final = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"


class Listening(msgspec.Struct):
    """The parameters of `http_listen`."""

    listen: str = "127.0.0.1:0"
    path: str | None = None
    methods: list[Method] | None = None
    bytes_max: Size = 1 << 20
    timeout: Seconds = 30.0
    raw: bool = False
    certificate: str | None = None
    key: str | None = None

    def __post_init__(self) -> None:
        if bool(self.certificate) != bool(self.key):
            raise ValueError("TLS needs both certificate and key")
        split_address(self.listen)


@dataclass(frozen=True, slots=True)
class Response:
    """The answer to a request."""

    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict[str, str])


class Exchanges:
    """The requests of a network that wait for their answer.
    Whoever removes a request decides about its answer.
    """

    def __init__(self) -> None:
        self.waiting: dict[str, queue.SimpleQueue[Response]] = {}
        self.answered: deque[str] = deque(maxlen=_ANSWERED_MAX)

    def answer(self, request: str, response: Response) -> bool:
        """Pass a response to the connection of a request. Return whether it still waited."""
        answers = self.waiting.pop(request, None)
        if answers is not None:
            answers.put(response)
        return answers is not None


def cut(connection: socket.socket, how: int = socket.SHUT_RDWR) -> None:
    """Wake the thread that waits for a connection, by ending it."""
    with contextlib.suppress(OSError):
        socket.socket.shutdown(connection, how)


class Server(socketserver.ThreadingTCPServer):
    """Listens from the moment when it is made. Raises `OSError` if it cannot.

    :param send: passes a request to the network without waiting
    """

    allow_reuse_address = daemon_threads = True
    request_queue_size = _CONNECTIONS_MAX

    def __init__(
        self,
        address: tuple[str, int],
        config: Listening,
        exchanges: Exchanges,
        send: Callable[[dict[str, Any]], None],
        certificate: Certificate | None,
    ) -> None:
        self._certificate = certificate
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, _Handler)
        self.config = config
        self._exchanges = exchanges
        self._send = send
        #: when each connection is cut, on the monotonic clock
        self.deadlines: dict[Any, float] = {}
        self._asked: set[str] = set()
        self._closed = threading.Condition()
        self._stopping = False
        threading.Thread(
            target=self.serve_forever, args=(_LOOK_S,), name="meshfold http", daemon=True
        ).start()

    def get_request(self) -> tuple[socket.socket, Any]:
        """Accept a connection. Its own thread does the handshake of TLS, with its first read."""
        connection, address = super().get_request()
        if self._certificate is not None:
            context = self._certificate.context()
            connection = context.wrap_socket(connection, server_side=True, do_handshake_on_connect=False)
        return connection, address

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Admit a connection if there is room."""
        if len(self.deadlines) >= _CONNECTIONS_MAX:
            with contextlib.suppress(OSError):
                if self._certificate is None:
                    request.send(_BUSY)
            return False
        self.deadlines[request] = time.monotonic() + max(self.config.timeout, _LINGER_S)
        return True

    def close_request(self, request: Any) -> None:
        """Forget a connection."""
        with self._closed:
            self.deadlines.pop(request, None)
            super().close_request(request)
            self._closed.notify_all()

    def service_actions(self) -> None:
        """Cut the connections of clients that are too slow."""
        self._cut(lambda deadline: deadline < time.monotonic())

    def _cut(self, overdue: Callable[[float], bool], how: int = socket.SHUT_RDWR) -> None:
        with self._closed:
            for connection, deadline in self.deadlines.copy().items():
                if overdue(deadline):
                    cut(connection, how)

    def ask(self, request: dict[str, Any]) -> Response:
        """Give a request an id, pass it to the network, and wait for the answer."""
        name = os.urandom(16).hex()
        answers = self._exchanges.waiting[name] = queue.SimpleQueue()
        self._asked.add(name)
        try:
            if not self._stopping:
                self._send({"id": name, **request})
                return answers.get(timeout=self.config.timeout)
            status = HTTPStatus.SERVICE_UNAVAILABLE
        except queue.Empty:
            status = HTTPStatus.GATEWAY_TIMEOUT
        except EncodeError:
            status = HTTPStatus.BAD_REQUEST
        except MeshfoldError:
            status = HTTPStatus.SERVICE_UNAVAILABLE
        finally:
            self._asked.discard(name)
        self._exchanges.answer(name, Response(status))
        return answers.get()

    def close(self) -> None:
        """Stop listening. Requests that wait get the status 503, and answers have a moment to leave."""
        self._stopping = True
        cut(self.socket)
        self.shutdown()
        self.server_close()
        for name in self._asked.copy():
            self._exchanges.answer(name, Response(HTTPStatus.SERVICE_UNAVAILABLE))
        for how in (socket.SHUT_RD, socket.SHUT_RDWR):
            self._cut(lambda _: True, how)
            with self._closed:
                self._closed.wait_for(lambda: not self.deadlines, _LINGER_S)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, request: Any, client_address: Any, server: Server) -> None:
        self._server = server
        super().__init__(request, client_address, server)

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            self.handle_one_request()
            # To close with unread data would reset the connection, and the client could lose the response.
            self.connection.shutdown(socket.SHUT_WR)
            self._allow(0)
            while self.connection.recv(1 << 16):
                pass

    def _allow(self, seconds: float) -> None:
        self._server.deadlines[self.request] = time.monotonic() + seconds + _LINGER_S

    def _respond(self) -> None:
        try:
            response = self._response()
        except ValueError:
            response = Response(HTTPStatus.BAD_REQUEST)
        self._allow(self._server.config.timeout)
        empty = response.status in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
        length = {} if empty else {"content-length": str(len(response.body))}
        self.send_response_only(response.status)
        for name, value in {**response.headers, **length, "connection": "close"}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD" and not empty:
            self.wfile.write(response.body)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = _respond

    def _response(self) -> Response:
        config = self._server.config
        target = urlsplit(self.path)
        path = unquote(target.path)
        headers = read_headers(self.headers.items())
        if config.path not in (None, path):
            return Response(HTTPStatus.NOT_FOUND)
        if config.methods is not None and self.command not in config.methods:
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, headers={"allow": ", ".join(config.methods)})
        data = self._body(headers, config.bytes_max)
        if data is None:
            return Response(413)
        # The end of a connection that was cut looks like the end of the headers.
        if self._server.deadlines[self.request] < time.monotonic():
            return Response(HTTPStatus.REQUEST_TIMEOUT)
        query = dict(parse_qsl(target.query, keep_blank_values=True))
        body = read_body(data, headers.get("content-type", ""), strict=True)
        request = {"method": self.command, "path": path, "query": query, "headers": headers, "body": body}
        if config.raw:
            request["raw"] = {"body": base64.b64encode(data).decode(), "query": target.query}
        self._allow(config.timeout)
        return self._server.ask(request)

    def _body(self, headers: dict[str, str], most: int) -> bytes | None:
        """Return the body, or None if it is too large. Raises `ValueError` if it is not valid."""
        if "transfer-encoding" not in headers:
            size = int(headers.get("content-length", 0))
            return self._exactly(size) if size <= most else None
        if headers["transfer-encoding"].lower() != "chunked" or "content-length" in headers:
            raise ValueError("the length of the body is not clear")
        body = bytearray()
        while size := int(self.rfile.readline(1024).partition(b";")[0], 16):
            if len(body) + size > most:
                return None
            body += self._exactly(size)
            if self._exactly(2) != b"\r\n":
                raise ValueError("a chunk is longer than it says")
        return bytes(body)

    def _exactly(self, size: int) -> bytes:
        data = self.rfile.read(max(size, 0))
        if len(data) != size:
            raise ValueError("the body is shorter than it says")
        return data

    def version_string(self) -> str:
        return "meshfold"

    def log_message(self, format: str, *args: Any) -> None:
        """Print nothing: the client gets the reason."""
