"""A loopback TCP relay that restricts a library to the servers that `Effects` allows.

FFmpeg and Chromium follow redirects and links on their own, so checking only the first address is not enough.
The request hooks of Playwright miss redirects and some connections, and a firewall for each actor needs root.
"""

import contextlib
import socket
import socketserver
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

__all__ = ("Relay",)

_CONNECTIONS_MAX: Final = 128
_CHUNK_BYTES: Final = 65_536


class Relay(socketserver.ThreadingTCPServer, ABC):
    """Listens on a free port until `close`. Subclasses say where a connection goes.

    :param timeout_s: for reaching a server
    """

    daemon_threads = True
    request_queue_size = _CONNECTIONS_MAX

    def __init__(self, timeout_s: float) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port: int = self.server_address[1]
        self._timeout_s = timeout_s
        self._clients: set[socket.socket] = set()
        threading.Thread(target=self.serve_forever, name="meshfold relay", daemon=True).start()

    @abstractmethod
    def destination(self, client: socket.socket) -> tuple[str, int]:
        """Return the server for a new connection. Raises `OSError` to reject it."""

    def editor(self) -> Callable[[bytes], bytes]:
        """Return the function that edits what the server of a new connection sends."""
        return bytes

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Admit a connection if there is room."""
        return len(self._clients) < _CONNECTIONS_MAX

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Pass bytes both ways, until one side ends."""
        self._clients.add(request)
        try:
            request.settimeout(self._timeout_s)
            with (
                contextlib.suppress(OSError, UnicodeError),
                socket.create_connection(self.destination(request), self._timeout_s) as server,
            ):
                request.settimeout(None)
                server.settimeout(None)
                upward = threading.Thread(target=_pump, args=(request, server, bytes), daemon=True)
                upward.start()
                _pump(server, request, self.editor())
                upward.join()
        finally:
            self._clients.discard(request)

    def close(self) -> None:
        """Stop listening, and end all connections."""
        _shut_down(self.socket)
        self.shutdown()
        self.server_close()
        for client in self._clients.copy():
            _shut_down(client)


def _pump(source: socket.socket, sink: socket.socket, edit: Callable[[bytes], bytes]) -> None:
    with contextlib.suppress(OSError):
        while chunk := source.recv(_CHUNK_BYTES):
            sink.sendall(edit(chunk))
    _shut_down(sink)


def _shut_down(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
