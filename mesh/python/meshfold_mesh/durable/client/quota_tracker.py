"""Keeps the writers of a node within its storage quota.

The voters report the quota, the usage up to some message, and a credit. Whatever this node has stored after
that message is *uncounted*.

Each route leaves a *reserve* of the quota free, in proportion to its own size. The largest route therefore
waits first, and alarms and checkpoints continue.

Invariant: the uncounted bytes fit into the remaining quota, and exceed the credit by at most one entry.
"""

import asyncio
import contextlib
import math
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from meshfold_core.errors import MeshfoldError, StoreUnavailable
from meshfold_mesh.protocol.store import (
    CREDIT_BYTES,
    DURABLE_QUOTA,
    DURABLE_STATE,
    GenerationQuery,
    Quota,
    RouteStateQuery,
)
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("QuotaTracker",)

#: Number of entries that are tracked individually. Further entries are merged into the last one.
UNCOUNTED_MAX: Final = 4096
#: Seconds between queries: at the quota, and while the voters' accounting lags.
FULL_S: Final = 1.0
BEHIND_S: Final = 0.05
#: Seconds after which lagging accounting is an error.
BEHIND_S_MAX: Final = 10.0
#: The reserve of a route is this fraction of its size.
RESERVE_PARTS: Final = 16
#: Seconds between two queries for the size of a route that waits.
SIZE_S: Final = 10.0


class _Entry(NamedTuple):
    seq: int
    size_bytes: int
    address: str


@dataclass(slots=True)
class _RouteSize:
    #: what the route had at the query, and has stored since
    size_bytes: int
    asked_at: float


class QuotaTracker:
    """This node's view of its quota."""

    def __init__(self, node: str, voters: VoterClient) -> None:
        self._node = node
        self._voters = voters
        #: by address: the routes that were written while the quota was nearly full
        self._sizes: dict[str, _RouteSize] = {}
        # A node that restarts while the voters are unavailable may store this much without them.
        self._quota = Quota("", 0, 0, CREDIT_BYTES, CREDIT_BYTES)
        #: by generation: how far the voters have counted each stream
        self._counted: dict[str, int] = {}
        #: by generation: the entries that the broker has acknowledged
        self._uncounted = defaultdict[str, deque[_Entry]](deque)
        #: their sizes, and those of the entries that are in flight
        self._uncounted_bytes = 0
        self._asking = asyncio.Lock()
        self._asked_at = -FULL_S

    def learn(self, quota: Quota) -> None:
        """Apply a quota that the voters have reported, unless it is older than the known one."""
        if quota.counted_seq < self._counted.get(quota.generation, 0):
            return
        self._quota = quota
        self._counted = {quota.generation: quota.counted_seq, **quota.other_streams}
        for generation, entries in list(self._uncounted.items()):
            while entries and entries[0].seq <= self._counted.get(generation, math.inf):
                self._uncounted_bytes -= entries.popleft().size_bytes
            if not entries:
                del self._uncounted[generation]

    def _fits(self, size_bytes: int) -> bool:
        return self._quota.used_bytes + self._uncounted_bytes + size_bytes <= self._quota.limit_bytes

    def _allows(self, size_bytes: int) -> bool:
        return self._uncounted_bytes < self._quota.credit_bytes and self._fits(size_bytes)

    async def require(self, address: str, size_bytes: int) -> None:
        """Wait until `size_bytes` of a route may be stored. The voters are queried only if necessary.

        :raises StoreUnavailable: with `because` set to `full` if the bytes and the route's reserve exceed
            the quota
        :raises MeshfoldError: the errors of `VoterClient.ask`
        """
        await self._require(address, size_bytes)
        largest_bytes = (self._quota.used_bytes + self._uncounted_bytes) // RESERVE_PARTS
        if self._fits(size_bytes + largest_bytes) or not self._counted:
            self._sizes.clear()
        else:
            reserve_bytes = await self._reserve_bytes(address, size_bytes)
            await self._require(address, size_bytes + min(reserve_bytes, largest_bytes))

    async def _reserve_bytes(self, address: str, size_bytes: int) -> int:
        """Expiry only lowers a known size, so that is queried again only if the route would have to wait."""
        now_s = asyncio.get_running_loop().time()
        known = self._sizes.get(address)
        if known is None or (
            now_s >= known.asked_at + SIZE_S
            and not self._fits(size_bytes + known.size_bytes // RESERVE_PARTS)
        ):
            entries = (entry for entries in self._uncounted.values() for entry in entries)
            uncounted_bytes = sum(entry.size_bytes for entry in entries if entry.address == address)
            known = known or _RouteSize(uncounted_bytes, now_s)
            known.asked_at = now_s
            # The credit lets a node write without the voters.
            with contextlib.suppress(MeshfoldError):
                state = (await self._voters.ask_once(DURABLE_STATE, RouteStateQuery(address))).state
                known.size_bytes = uncounted_bytes + (0 if state is None else state.size_bytes)
            self._sizes[address] = known
        return known.size_bytes // RESERVE_PARTS

    async def _query(self, address: str) -> Quota:
        return await self._voters.ask(DURABLE_QUOTA, GenerationQuery(address))

    async def _require(self, address: str, size_bytes: int) -> None:
        now = asyncio.get_running_loop().time
        while not self._allows(size_bytes):
            end = now() + BEHIND_S_MAX
            async with self._asking:
                pause_s = BEHIND_S if self._fits(size_bytes) else FULL_S
                if not self._allows(size_bytes) and now() - self._asked_at >= pause_s:
                    self.learn(await self._query(address))
                    self._asked_at = now()
                while self._fits(size_bytes) and not self._allows(size_bytes):
                    if now() >= end:
                        what = "the voters are lagging in their count of stored events"
                        raise StoreUnavailable(what, path="jetstream", because="unsure")
                    await asyncio.sleep(BEHIND_S)
                    self.learn(await self._query(address))
                if not self._fits(size_bytes):
                    raise self._at_quota(size_bytes)

    def _at_quota(self, size_bytes: int) -> StoreUnavailable:
        used_bytes = self._quota.used_bytes + self._uncounted_bytes
        return StoreUnavailable(
            f"the store is full for {self._node}, which uses {used_bytes / 2**20:.1f} MiB of its quota"
            f" of {self._quota.limit_bytes / 2**20:.1f} MiB, and needs {size_bytes} bytes more",
            fix="see `meshfold store usage`; raise the quota with `store quota`,"
            " or free space with `route retention` or `route purge`",
            path="jetstream",
            because="full",
        )

    def begin(self, size_bytes: int) -> None:
        """Count an entry that is sent now. Call `end` for it."""
        self._uncounted_bytes += size_bytes

    def end(self, address: str, size_bytes: int, generation: str, seq: int) -> None:
        """Record the number of that entry in the stream, or 0 if the broker has not acknowledged it."""
        if not seq:
            self._uncounted_bytes -= size_bytes
            return
        if (known := self._sizes.get(address)) is not None:
            known.size_bytes += size_bytes
        entries = self._uncounted[generation]
        if len(entries) >= UNCOUNTED_MAX:
            size_bytes += entries.pop().size_bytes
        entries.append(_Entry(seq, size_bytes, address))
