"""A timeout for a server response that may be queued behind bulk data."""

import asyncio
from collections.abc import Callable

from meshfold_mesh.transport.nats import NatsTransport

__all__ = ("PatientTimer",)


class PatientTimer:
    """Calls `expire` after a timeout, but not while earlier bytes are still in transit in either direction.

    When the timeout elapses, the timer sends a ping, which queues behind those bytes. After the pong, it
    waits for as long as the ping took, up to the timeout. On an idle connection it therefore expires one
    round trip late, and a slow connection is not burdened with a duplicate request.
    """

    def __init__(self, transport: NatsTransport, timeout_s: float, expire: Callable[[], object]) -> None:
        self._transport = transport
        self._timeout_s = timeout_s
        self._expire = expire
        self._loop = asyncio.get_running_loop()
        self._handle = self._loop.call_later(timeout_s, self._ping)
        self._is_cancelled = False

    def _ping(self) -> None:
        sent_at = self._loop.time()
        self._transport.ping().add_done_callback(lambda _: self._on_pong(sent_at))

    def _on_pong(self, sent_at: float) -> None:
        if not self._is_cancelled:
            wait_s = min(self._timeout_s, self._loop.time() - sent_at)
            self._handle = self._loop.call_later(wait_s, self._expire)

    def cancel(self) -> None:
        """Do not call `expire`. Idempotent."""
        self._is_cancelled = True
        self._handle.cancel()
