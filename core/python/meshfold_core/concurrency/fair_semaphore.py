"""A semaphore that serves the waiting parties in round-robin order."""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

__all__ = ("FairSemaphore",)


class FairSemaphore:
    """Limits concurrency, so that the backlog of one party does not delay the others.

    A free slot goes to the next party in round-robin order, and to that party's oldest waiter. So a party
    waits for at most one turn of each other party (Nagle, RFC 970).

    :param slots: the maximum number of holders
    :param slots_per_party: the maximum for one party; by default, it can hold all slots
    """

    def __init__(self, slots: int, slots_per_party: int | None = None) -> None:
        self._free = slots
        self._slots_per_party = slots_per_party or slots
        self._held: Counter[str] = Counter()
        #: by party, in the order of their turns
        self._waiters: OrderedDict[str, OrderedDict[asyncio.Future[None], None]] = OrderedDict()

    async def acquire(self, party: str) -> None:
        """Wait for a slot. A cancelled call holds none."""
        if self._free and self._held[party] < self._slots_per_party:
            self._take(party)
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(party, OrderedDict())[waiter] = None
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.cancelled():
                self._remove(party, waiter)
            else:
                self.release(party)
            raise

    def release(self, party: str) -> None:
        """Free a slot that a party holds."""
        self._free += 1
        self._held[party] -= 1
        if not self._held[party]:
            del self._held[party]
        while self._waiters and self._free and (next_party := self._next_party()) is not None:
            waiter = next(iter(self._waiters[next_party]))
            if not waiter.cancelled():
                self._waiters.move_to_end(next_party)
                self._take(next_party)
                waiter.set_result(None)
            self._remove(next_party, waiter)

    @asynccontextmanager
    async def slot(self, party: str) -> AsyncGenerator[None]:
        """Hold a slot for the duration of a block."""
        await self.acquire(party)
        try:
            yield
        finally:
            self.release(party)

    def _next_party(self) -> str | None:
        return next((party for party in self._waiters if self._held[party] < self._slots_per_party), None)

    def _take(self, party: str) -> None:
        self._free -= 1
        self._held[party] += 1

    def _remove(self, party: str, waiter: asyncio.Future[None]) -> None:
        if (waiters := self._waiters.get(party)) is not None:
            waiters.pop(waiter, None)
            if not waiters:
                del self._waiters[party]
