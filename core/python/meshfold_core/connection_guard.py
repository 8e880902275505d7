"""Limits what unauthenticated clients can use of an HTTP port: connections, time and log lines.

Every HTTP server of Meshfold passes its connections to a guard. Neither uvicorn nor the standard library
limits clients that do not finish their TLS handshake or their request, or that do not read their response.

Invariants:
- A new connection is always admitted. It displaces the oldest one of the address that has the most.
- The guard never closes a connection while it is authenticated.
"""

import contextlib
import logging
import socket
import threading
import time
from collections import Counter
from dataclasses import dataclass
from typing import Final, TypeAlias

from meshfold_core.budget import Budget, Limit
from meshfold_core.model.problems import Problems

__all__ = ("ConnectionGuard", "Endpoints")

#: The unauthenticated connections of one port.
CONNECTIONS_MAX: Final = 128
LOG_LINES: Final = Limit("log_lines", "log lines", 20, per_s=0.1)
#: How long a displaced address is reported as a problem, in seconds.
REPORTED_S: Final = 60.0

#: The host and port of the server and of the client, as in an ASGI scope.
Endpoints: TypeAlias = tuple[tuple[str, int], tuple[str, int]]


@dataclass(slots=True)
class _Connection:
    socket: socket.socket
    #: on the monotonic clock; None while it is authenticated
    deadline_s: float | None


class ConnectionGuard:
    """Tracks the connections of one port. All methods are thread-safe.

    :param timeout_s: how long an unauthenticated connection may stay open without a call of `restart_timeout`
    :param problems: where a client with too many connections is reported
    """

    def __init__(self, timeout_s: float, problems: Problems | None = None) -> None:
        self.problems = Problems("HTTP server") if problems is None else problems
        self.timeout_s = timeout_s
        self._lock = threading.RLock()
        self._connections: dict[Endpoints, _Connection] = {}
        self._log_lines = Budget(LOG_LINES)
        self._suppressed_lines = 0
        self._reported_until_s: float | None = None

    def admit(self, connection: socket.socket, client: tuple[str, int]) -> None:
        """Track a connection that was just accepted. Its server still has to close the socket."""
        with self._lock:
            unauthenticated = self._deadlines()
            if len(unauthenticated) >= CONNECTIONS_MAX:
                self._displace(unauthenticated)
            endpoints = (connection.getsockname()[:2], client[:2])
            self._connections[endpoints] = _Connection(connection, time.monotonic() + self.timeout_s)

    def authenticate(self, endpoints: Endpoints) -> None:
        """Exempt a connection from the limits until `restart_timeout` is called."""
        self._set_deadline(endpoints, None)

    def restart_timeout(self, endpoints: Endpoints) -> None:
        """Treat a connection like a new, unauthenticated one."""
        self._set_deadline(endpoints, time.monotonic() + self.timeout_s)

    def expire(self) -> float:
        """Disconnect the clients whose time is up. Return the seconds until it must be called again."""
        now_s = time.monotonic()
        next_s = self.timeout_s
        with self._lock:
            for endpoints, deadline_s in self._deadlines().items():
                if deadline_s <= now_s:
                    self._disconnect(endpoints)
                else:
                    next_s = min(next_s, deadline_s - now_s)
            if self._reported_until_s is not None and self._reported_until_s <= now_s:
                self._clear_problem()
        return next_s

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether a line that a client has caused may be logged. This makes the guard a log filter."""
        with self._lock:
            if not self._log_lines.try_charge("clients"):
                self._suppressed_lines += 1
                return False
            if self._suppressed_lines:
                record.msg = f"{record.msg} ({self._suppressed_lines} earlier lines were suppressed)"
                self._suppressed_lines = 0
            return True

    def report(self, text: str) -> None:
        """Warn about a client that has exceeded a limit, for `REPORTED_S`."""
        with self._lock:
            self._reported_until_s = time.monotonic() + REPORTED_S
            self.problems.report("connections", text, fix="stop or block that client", severity="warning")

    def close(self) -> None:
        """Disconnect all clients."""
        with self._lock:
            for endpoints in list(self._connections):
                self._disconnect(endpoints)
            self._clear_problem()

    def _set_deadline(self, endpoints: Endpoints, deadline_s: float | None) -> None:
        with self._lock:
            if (connection := self._connections.get(endpoints)) is not None:
                connection.deadline_s = deadline_s

    def _deadlines(self) -> dict[Endpoints, float]:
        """Forget the closed connections, and return the deadlines of the unauthenticated ones."""
        deadlines: dict[Endpoints, float] = {}
        for endpoints, connection in list(self._connections.items()):
            if connection.socket.fileno() < 0:
                del self._connections[endpoints]
            elif connection.deadline_s is not None:
                deadlines[endpoints] = connection.deadline_s
        return deadlines

    def _displace(self, deadlines: dict[Endpoints, float]) -> None:
        counts = Counter(host for _, (host, _) in deadlines)
        oldest = min(deadlines, key=lambda endpoints: (-counts[endpoints[1][0]], deadlines[endpoints]))
        self._disconnect(oldest)
        (_, port), (host, _) = oldest
        text = f"{host} has too many unauthenticated connections to port {port}, so its oldest are closed"
        self.report(text)

    def _clear_problem(self) -> None:
        self._reported_until_s = None
        self.problems.clear("connections")

    def _disconnect(self, endpoints: Endpoints) -> None:
        """Shut a connection down. Its server notices that, and closes the socket."""
        with contextlib.suppress(OSError):
            self._connections.pop(endpoints).socket.shutdown(socket.SHUT_RDWR)
