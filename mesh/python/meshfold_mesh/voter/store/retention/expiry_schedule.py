"""Knows which routes may have something to expire, so that a quiet route costs the ledger nothing."""

import heapq
import math
from collections.abc import Iterable

__all__ = ("ExpirySchedule",)


class ExpirySchedule:
    """A route is due when it has changed, or after its deadline. It stays due until `record` is called.

    :param addresses: the routes that are due at first
    """

    def __init__(self, addresses: Iterable[str]) -> None:
        self._due = set(addresses)
        self._deadlines_ns: dict[str, float] = {}
        #: It may have deadlines that were replaced.
        self._heap: list[tuple[float, str]] = []

    def mark_changed(self, address: str) -> None:
        """Record that a route has new messages or another retention."""
        self._due.add(address)

    def due(self, now_ns: int) -> set[str]:
        """Return the routes that are due."""
        while self._heap and self._heap[0][0] < now_ns:
            deadline_ns, address = heapq.heappop(self._heap)
            if self._deadlines_ns.get(address) == deadline_ns:
                del self._deadlines_ns[address]
                self._due.add(address)
        return set(self._due)

    def record(self, address: str, deadline_ns: float) -> None:
        """Record that nothing of a route expires before a time, which may be infinite, unless it changes."""
        self._due.discard(address)
        if deadline_ns == math.inf:
            self._deadlines_ns.pop(address, None)
        elif deadline_ns != self._deadlines_ns.get(address):
            self._deadlines_ns[address] = deadline_ns
            heapq.heappush(self._heap, (deadline_ns, address))
        if len(self._heap) > 2 * len(self._deadlines_ns):
            self._heap = sorted((at_ns, own) for own, at_ns in self._deadlines_ns.items())
