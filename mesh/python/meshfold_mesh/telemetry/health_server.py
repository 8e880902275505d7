"""The HTTP server for probes and scrapers: `/livez`, `/readyz`, `/healthz/startup` and `/metrics`.

It is the standard library's server behind a `ConnectionGuard`, and runs in its own threads. It accepts only
GET and HEAD, reads no body, and closes each connection after one response. Responses never echo the request.

There is no authentication. On loopback, the Host header must also name loopback, which prevents DNS rebinding
from a web page.
"""

import io
import ipaddress
import socket
import sys
import threading
from collections.abc import Callable
from http import HTTPStatus
from http.client import LineTooLong
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, ClassVar, Final, NamedTuple
from urllib.parse import parse_qs, urlsplit

from meshfold_core.connection_guard import CONNECTIONS_MAX, ConnectionGuard
from meshfold_core.errors import ConfigError
from meshfold_core.logs import get_logger
from meshfold_core.model.problems import Problems
from meshfold_mesh.base.forks import register_after_fork

__all__ = ("HealthServer", "Page", "PageRequest")

log = get_logger("meshfold.telemetry")

#: Seconds after which a connection is closed, including the time to render its page.
TIMEOUT_S: Final = 30.0
#: How often the accepting thread checks whether the server is closing.
POLL_S: Final = 0.1
PATH_BYTES_MAX: Final = 2048
#: For all headers together. The standard library allows 6 MiB for each connection.
HEADER_BYTES_MAX: Final = 64 * 1024
TEXT: Final = "text/plain; charset=utf-8"


class PageRequest(NamedTuple):
    """Whether the query contains `verbose`, and the Accept header."""

    verbose: bool
    accept: str
    #: whether the server listens on loopback, so that only this machine can connect
    loopback: bool = False


#: Returns (status, content type, body) of a page.
Page = Callable[[PageRequest], tuple[HTTPStatus, str, bytes]]


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = CONNECTIONS_MAX
    allow_reuse_address = True

    def __init__(self, address: tuple[str, int], pages: dict[str, Page]) -> None:
        if ":" in address[0]:
            self.address_family = socket.AF_INET6
        self.pages = pages
        self.guard = ConnectionGuard(TIMEOUT_S)
        super().__init__(address, _Handler)
        self.loopback = ipaddress.ip_address(str(self.server_address[0])).is_loopback

    def process_request(self, request: Any, client_address: Any) -> None:
        self.guard.admit(request, client_address)
        super().process_request(request, client_address)

    def service_actions(self) -> None:
        self.guard.expire()

    def handle_error(self, request: Any, client_address: Any) -> None:
        # The client closed the connection, or we closed it for a newer one.
        log.debug("a request ended early: %s", sys.exception())


class _HeaderReader(io.BufferedIOBase):
    """Reads lines up to `HEADER_BYTES_MAX` in total."""

    def __init__(self, stream: io.BufferedIOBase) -> None:
        self._stream = stream
        self._left_bytes = HEADER_BYTES_MAX

    def readline(self, size: int | None = -1, /) -> bytes:
        line = self._stream.readline(self._left_bytes + 1)
        self._left_bytes -= len(line)
        if self._left_bytes < 0:
            raise LineTooLong("headers")
        return line

    def close(self) -> None:
        self._stream.close()


class _Handler(BaseHTTPRequestHandler):
    server_version = "meshfold"
    sys_version = ""
    protocol_version = "HTTP/1.0"
    # An error page contains only the status.
    error_message_format = "%(code)d\n"
    error_content_type = TEXT
    METHODS: ClassVar = ("GET", "HEAD")

    @property
    def _ours(self) -> _Server:
        assert isinstance(self.server, _Server)
        return self.server

    def parse_request(self) -> bool:
        self.rfile = _HeaderReader(self.rfile)
        if not super().parse_request():
            return False
        if self.command not in self.METHODS:
            self.send_error(HTTPStatus.METHOD_NOT_ALLOWED)
            return False
        if len(self.path) > PATH_BYTES_MAX:
            self.send_error(HTTPStatus.REQUEST_URI_TOO_LONG)
            return False
        if self._ours.loopback and not _names_loopback(self.headers.get("host", "")):
            self.send_error(HTTPStatus.MISDIRECTED_REQUEST)
            return False
        return True

    def do_GET(self) -> None:
        self._answer(body=True)

    def do_HEAD(self) -> None:
        self._answer(body=False)

    def _answer(self, *, body: bool) -> None:
        try:
            parts = urlsplit(self.path)
            query = parse_qs(parts.query, keep_blank_values=True, max_num_fields=16)
        except ValueError:
            self.send_error(HTTPStatus.BAD_REQUEST)
            return
        page = self._ours.pages.get(parts.path)
        if page is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        try:
            status, content_type, content = page(
                PageRequest("verbose" in query, self.headers.get("accept", ""), self._ours.loopback)
            )
        except Exception:
            log.exception("cannot render the page %s", parts.path)
            self.send_error(HTTPStatus.INTERNAL_SERVER_ERROR)
            return
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(content)))
        self.send_header("cache-control", "no-store")
        self.send_header("x-content-type-options", "nosniff")
        self.end_headers()
        if body:
            self.wfile.write(content)

    def log_message(self, format: str, *args: Any) -> None:
        log.debug("%s", format % args)


def _names_loopback(host: str) -> bool:
    """Whether a Host header names loopback. Simple probes send none, which is accepted."""
    if not host:
        return True
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


class HealthServer:
    """Serves pages at an address until it is closed."""

    def __init__(self, listen: str, pages: dict[str, Page]) -> None:
        """Bind the address and start serving.

        :param listen: `host:port`; port 0 selects a free port, see `address`
        :raises ConfigError: if the server cannot listen on that address
        """
        host, _, port = listen.rpartition(":")
        try:
            if not host:
                raise ValueError("the address must be host:port")
            addresses = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
            self._server = _Server((str(addresses[0][4][0]), int(port)), pages)
        except (OSError, OverflowError, ValueError) as error:
            raise ConfigError(
                f"cannot listen on {listen}: {error}",
                fix="choose another --health-listen",
                item="health_listen",
            ) from error
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(POLL_S,), name="meshfold-health", daemon=True
        )
        self._thread.start()
        register_after_fork(self)

    def report_to(self, problems: Problems) -> None:
        """Report clients with too many connections as problems of a node."""
        self._server.guard.problems = problems.part("health port")

    def after_fork_in_child(self) -> None:
        """Close the socket in a forked child. The address would stay in use after the parent has exited."""
        self._server.socket.close()

    @property
    def address(self) -> str:
        """The bound address as `host:port`."""
        host, port = self._server.server_address[:2]
        return f"[{host!s}]:{port}" if ":" in str(host) else f"{host!s}:{port}"

    def close(self) -> None:
        """Close the server and all connections. Idempotent."""
        self._server.shutdown()
        self._server.server_close()
        self._server.guard.close()
        self._thread.join()
