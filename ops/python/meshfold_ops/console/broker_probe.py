"""Tells a broker that is stopped, frozen or cut off from nodes that do not respond."""

import asyncio
import time
from typing import Final, Literal

from meshfold_mesh.transport import NatsTransport

__all__ = ("BrokerProbe",)

#: Seconds without a byte from the broker, after which it is sent a ping.
QUIET_S: Final = 1.0
#: Seconds within which it must then send anything.
PONG_S: Final = 5.0


class BrokerProbe:
    """Watches a connection, which itself needs much longer to notice that it is dead."""

    def __init__(self, transport: NatsTransport) -> None:
        self._transport = transport
        self._pong: asyncio.Future[bool] | None = None
        self._pinged = 0.0
        #: when it was last found reachable
        self.heard_at = time.monotonic()

    def check(self, now: float) -> Literal["reachable", "doubtful", "unreachable"]:
        """Return the state of the broker, and send a ping if that is due."""
        if not self._transport.connected:
            return "unreachable"
        if self._transport.silent_s < QUIET_S:
            self.heard_at = now - self._transport.silent_s
            return "reachable"
        if self._pong is None or self._pong.done():
            self._pong = self._transport.ping()
            self._pinged = now
        return "doubtful" if min(now - self._pinged, self._transport.silent_s) < PONG_S else "unreachable"
