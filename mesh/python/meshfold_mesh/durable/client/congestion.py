"""Limits the bulk data that a node has in flight in one direction of its broker connection.

Heartbeats and the voters' responses share that connection, and wait behind whatever is queued on it. The
window is the measured throughput multiplied by the round-trip time plus a short queueing delay, so the
connection stays saturated while little is queued.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

__all__ = ("CongestionWindow", "Transfer")

#: The initial window, the idle seconds after which it applies again, and the maximum window.
INITIAL_BYTES: Final = 64 * 1024
IDLE_S: Final = 1.0
WINDOW_BYTES_MAX: Final = 16 * 1024 * 1024
#: The factor by which it grows in one round trip at most.
GROWTH_MAX: Final = 4.0
#: Above this throughput, delays come from busy processes rather than from the network,
#: so longer ones are accepted.
FAST_BYTES_PER_S: Final = 16_000_000
FAST_QUEUE_S: Final = 0.4
#: Transfers that take less than this many round trips and seconds may overlap, even if the window has no room
#: for two.
OVERLAP_ROUND_TRIPS: Final = 4
OVERLAP_S_MAX: Final = 1.0
#: The round trip is measured on an empty connection again after this many seconds, or round trips if that is
#: longer.
MEASURE_S: Final = 5.0
MEASURE_ROUND_TRIPS: Final = 30
#: The shortest of this many samples is used, because other traffic delays some of them.
SAMPLES: Final = 8


@dataclass(eq=False, slots=True)
class Transfer:
    """Bytes that are in flight."""

    size_bytes: int
    #: by the clock of the event loop
    began_at: float
    #: what the window had delivered by then
    delivered_bytes: int
    #: whether nothing else was in flight then
    is_alone: bool
    #: whether it should measure the round trip
    is_probe: bool


class CongestionWindow:
    """Admits transfers in the order of their requests.

    If nothing is in flight, a transfer of any size is admitted.

    :param queue_s: the target queueing delay
    :param queue_round_trips: the same target in round trips; the longer of the two applies
    """

    def __init__(self, queue_s: float, queue_round_trips: float) -> None:
        self._queue_s = queue_s
        self._queue_round_trips = queue_round_trips
        self._size_bytes = INITIAL_BYTES
        self._overlap_bytes = 0
        self._in_flight: dict[Transfer, None] = {}
        self._in_flight_bytes = 0
        self._delivered_bytes = 0
        self._waiting: deque[Callable[[], object]] = deque()
        self._is_admitting = False
        self._round_trips_s: deque[float] = deque(maxlen=SAMPLES)
        self._measure_at = 0.0
        self._ended_at = 0.0
        #: whether the last transfer was queued for longer than it should
        self.is_congested = False
        #: the throughput during the last transfer
        self.bytes_per_s = math.inf

    @property
    def size_bytes(self) -> int:
        """How many bytes may be in flight."""
        if not self._in_flight and _now() - self._ended_at > IDLE_S:
            self._size_bytes = min(self._size_bytes, INITIAL_BYTES)
            self._overlap_bytes = 0
        return self._size_bytes

    @property
    def share_bytes(self) -> int:
        """The part of the window for one more transfer, beside those that are in flight or waiting."""
        return self.size_bytes // (1 + len(self._in_flight) + len(self._waiting))

    @property
    def round_trip_s(self) -> float:
        """The round trip on the empty connection; 0 before it is measured."""
        return min(self._round_trips_s, default=0.0)

    def _is_probe_due(self) -> bool:
        return _now() >= self._measure_at

    def request(self, admitted: Callable[[], object]) -> None:
        """Call a function when there is room, possibly immediately.

        The function may call `begin` once, and must not raise.
        """
        self._waiting.append(admitted)
        self._admit()

    async def acquire(self, size_bytes: int) -> Transfer:
        """Wait for room, and begin a transfer."""
        admitted: asyncio.Future[Transfer] = asyncio.get_running_loop().create_future()

        def admit() -> None:
            if not admitted.cancelled():
                admitted.set_result(self.begin(size_bytes))

        self.request(admit)
        try:
            return await admitted
        except asyncio.CancelledError:
            if not admitted.cancelled():
                self.end(admitted.result(), 0)
            raise

    def begin(self, size_bytes: int) -> Transfer:
        """Count bytes as in flight, until `end`."""
        is_alone = not self._in_flight
        transfer = Transfer(
            size_bytes, _now(), self._delivered_bytes, is_alone, is_alone and self._is_probe_due()
        )
        self._size_bytes = self.size_bytes
        self._in_flight[transfer] = None
        self._in_flight_bytes += size_bytes
        if transfer.is_probe:
            self._measure_at = _now() + max(MEASURE_S, MEASURE_ROUND_TRIPS * self.round_trip_s)
        return transfer

    def record_round_trip(self, transfer: Transfer) -> None:
        """Record the response to a small message that was sent just before a transfer.

        Only transfers that ran alone can show that the round-trip time has increased.
        """
        sample_s = _now() - transfer.began_at
        if transfer.is_alone or not self._round_trips_s or sample_s < self.round_trip_s:
            self._round_trips_s.append(sample_s)

    def end(self, transfer: Transfer, delivered_bytes: int) -> None:
        """Free the room of a transfer.

        If it has delivered anything, its duration adjusts the window. Idempotent.
        """
        if transfer not in self._in_flight:
            return
        del self._in_flight[transfer]
        self._in_flight_bytes -= transfer.size_bytes
        self._delivered_bytes += delivered_bytes
        self._ended_at = _now()
        if delivered_bytes:
            self._adjust(transfer)
        self._admit()

    def _adjust(self, transfer: Transfer) -> None:
        round_trip_s = self.round_trip_s
        elapsed_s = max(_now() - transfer.began_at, 1e-6)
        delivered_bytes = self._delivered_bytes - transfer.delivered_bytes
        bytes_per_s = self.bytes_per_s = delivered_bytes / elapsed_s
        queue_s = max(self._queue_s, self._queue_round_trips * round_trip_s)
        if bytes_per_s > FAST_BYTES_PER_S:
            queue_s = max(queue_s, FAST_QUEUE_S)
        queued_s = elapsed_s - round_trip_s
        self.is_congested = queued_s >= queue_s
        if not self.is_congested:
            growth = queue_s / max(queued_s, queue_s / GROWTH_MAX)
            size_bytes = max(self._size_bytes, delivered_bytes * growth)
        else:
            size_bytes = bytes_per_s * (round_trip_s + queue_s)
        self._size_bytes = int(min(size_bytes, WINDOW_BYTES_MAX))
        overlap_s = min(OVERLAP_ROUND_TRIPS * round_trip_s, OVERLAP_S_MAX)
        self._overlap_bytes = int(min(transfer.size_bytes, bytes_per_s * overlap_s))

    def _has_room(self) -> bool:
        if not self._in_flight:
            return True
        return not self._is_probe_due() and self._in_flight_bytes < self._size_bytes + self._overlap_bytes

    def _admit(self) -> None:
        if self._is_admitting:
            return
        self._is_admitting = True
        try:
            while self._waiting and self._has_room():
                self._waiting.popleft()()
        finally:
            self._is_admitting = False


def _now() -> float:
    return asyncio.get_running_loop().time()
