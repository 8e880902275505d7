"""The listening socket of `http_listen`. It limits the number and duration of connections.

uvicorn has no such limits for clients that have not finished their TLS handshake or their headers,
or that do not read their response.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any, Final, TypeAlias

__all__ = ("CONNECTIONS_MAX", "LimitedListener")

CONNECTIONS_MAX: Final = 256
_BUSY: Final = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"

#: The host and port of the server and of the client, as in an ASGI scope.
Endpoints: TypeAlias = tuple[tuple[str, int], tuple[str, int]]


class LimitedListener(socket.socket):
    """A listening socket for an `asyncio.SelectorEventLoop`, which calls `accept`.

    :param timeout_s: when a connection is shut down, unless `set_timeout` changes that
    :param is_tls: if so, a client above the limit gets no response before it is disconnected
    :raises OSError: if the address cannot be used
    """

    def __init__(self, address: tuple[str, int], timeout_s: float, *, is_tls: bool) -> None:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(fileno=socket.create_server(address, family=family).detach())
        self._timeout_s = timeout_s
        self._is_tls = is_tls
        self._connections: dict[socket.socket, tuple[Endpoints, asyncio.TimerHandle]] = {}

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection if there is room."""
        connection, address = super().accept()
        for closed in [other for other in self._connections if other.fileno() < 0]:
            self._connections.pop(closed)[1].cancel()
        if len(self._connections) >= CONNECTIONS_MAX:
            with connection, contextlib.suppress(OSError):
                if not self._is_tls:
                    connection.send(_BUSY)
            raise ConnectionAbortedError
        self._start_timer(connection, (connection.getsockname()[:2], address[:2]), self._timeout_s)
        return connection, address

    def set_timeout(self, seconds: float, only: Endpoints | None = None) -> None:
        """Shut down one connection, or all, after the given number of seconds."""
        for connection, (endpoints, timer) in self._connections.items():
            if only in (None, endpoints):
                timer.cancel()
                self._start_timer(connection, endpoints, seconds)

    def _start_timer(self, connection: socket.socket, endpoints: Endpoints, seconds: float) -> None:
        timer = asyncio.get_running_loop().call_later(seconds, _shut_down, connection)
        self._connections[connection] = (endpoints, timer)


def _shut_down(connection: socket.socket) -> None:
    """The transport notices this, and closes the socket."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
