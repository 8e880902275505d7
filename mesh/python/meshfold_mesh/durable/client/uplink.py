"""`Uplink`: limits the entries that a node has in flight to the broker,
so that its heartbeats and queries do not wait long.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from meshfold_core.errors import TransportTimeout
from meshfold_mesh.durable.client.congestion import CongestionWindow, Transfer
from meshfold_mesh.durable.entry import ENTRY_BYTES_MAX
from meshfold_mesh.transport import NatsTransport

__all__ = ("Uplink",)


#: The target time for sending and storing an entry: in seconds, or in round trips if that is longer. An
#: outbox has one entry in flight, so it uses the connection for at least four out of five round trips.
QUEUE_S: Final = 0.4
QUEUE_ROUND_TRIPS: Final = 4.0
#: An entry up to the first size is sent at once. An outbox may always fill an entry up to the second.
SMALL_BYTES: Final = 4 * 1024
ENTRY_BYTES_MIN: Final = 16 * 1024
#: The broker has this many seconds to acknowledge an entry, and the time that it takes at the assumed rate of
#: the link. The rate is halved with each timeout.
ACK_S: Final = 0.8
ACK_S_MAX: Final = 120.0
LINK_BYTES_PER_S: Final = 1024 * 1024
TIMEOUTS_MAX: Final = 12
#: Seconds for which a slow commit counts.
SLOW_COMMIT_S: Final = 30.0


class Uplink:
    """What the writers of a node share."""

    def __init__(self, transport: NatsTransport) -> None:
        self._transport = transport
        self._window = CongestionWindow(QUEUE_S, QUEUE_ROUND_TRIPS)
        self._timeouts = 0
        #: held by a task while it commits over a slow connection,
        #: so that the delays of several commits do not add up
        self.commit_lock = asyncio.Lock()
        self._slow_commits_until = 0.0

    @property
    def entry_bytes(self) -> int:
        """Up to which size the next entry should be filled."""
        return min(max(self._window.share_bytes, ENTRY_BYTES_MIN), ENTRY_BYTES_MAX)

    @property
    def is_slow(self) -> bool:
        """Whether large messages have lately taken long, in either direction."""
        return self._window.is_congested or self._transport.delay_s > 0

    @property
    def has_slow_commits(self) -> bool:
        """Whether a task has lately found the connection slow."""
        return asyncio.get_running_loop().time() < self._slow_commits_until

    def record_slow_commit(self) -> None:
        """See `has_slow_commits`."""
        self._slow_commits_until = asyncio.get_running_loop().time() + SLOW_COMMIT_S

    async def send[T](self, size_bytes: int, store: Callable[[float], Awaitable[T]]) -> T:
        """Wait for room, and call a function that stores an entry within a timeout in seconds.

        Its result or exception is passed on.
        """
        if size_bytes <= SMALL_BYTES:
            return await self._store(size_bytes, store)
        window = self._window
        transfer = await window.acquire(size_bytes)
        if transfer.is_probe:
            self._transport.ping().add_done_callback(partial(self._on_pong, transfer))
        delivered_bytes = 0
        try:
            result = await self._store(size_bytes, store)
            delivered_bytes = size_bytes
        finally:
            window.end(transfer, delivered_bytes)
        return result

    async def _store[T](self, size_bytes: int, store: Callable[[float], Awaitable[T]]) -> T:
        now = asyncio.get_running_loop().time
        began = now()
        try:
            result = await store(min(ACK_S + size_bytes * 2**self._timeouts / LINK_BYTES_PER_S, ACK_S_MAX))
        except TransportTimeout:
            if now() - began >= ACK_S:
                self._timeouts = min(self._timeouts + 1, TIMEOUTS_MAX)
            raise
        if now() - began < ACK_S / 2:
            self._timeouts = max(0, self._timeouts - 1)
        return result

    def _on_pong(self, transfer: Transfer, pong: asyncio.Future[bool]) -> None:
        if not pong.cancelled() and pong.result():
            self._window.record_round_trip(transfer)
