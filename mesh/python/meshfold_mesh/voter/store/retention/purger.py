"""Removes the messages below the floors of routes from the stream, in a task beside the ledger.

The server blocks all writers while it purges. Without a filter it deletes whole blocks, so that is used up to
the oldest message that any route retains. For a filter with a wildcard it reads every block that has a
matching message, also beyond the floor, so the other purges name the exact subjects of `RouteUsage.index`.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.problems import Problems
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.jetstream.stream import StoreStream

__all__ = ("Purger",)

#: The timeout of a purge in seconds. It is long, because a retry adds to the work of a slow server.
PURGE_S: Final = 30.0
#: Seconds after a failure. The interval doubles.
RETRY_S_MIN: Final = 1.0
RETRY_S_MAX: Final = 30.0
PROBLEM: Final = "expiry"


class Purger:
    """The pending purges of one ledger. One request is in flight at a time.

    :param name: that of the stream
    :param usages: those of all routes in the stream, as they change
    :param settled: returns the position up to which each message is in a usage, or is to be removed
    :param on_purged: called with the address of a route whose usage has changed
    """

    def __init__(
        self,
        subjects: Subjects,
        stream: StoreStream,
        name: str,
        usages: Mapping[str, RouteUsage],
        settled: Callable[[], StreamOffset],
        on_purged: Callable[[str], None],
    ) -> None:
        self._subjects = subjects
        self._stream = stream
        self._name = name
        self._usages = usages
        self._settled = settled
        self._on_purged = on_purged
        #: by address: the usage, and its floor in the control log
        self._floors: dict[str, tuple[RouteUsage, int]] = {}
        self._due: dict[str, None] = {}
        self._added = asyncio.Event()
        self._purging = asyncio.Lock()

    def add(self, address: str, usage: RouteUsage, saved_floor_seq: int) -> None:
        """Schedule the removal of the messages below a floor that the control log has."""
        if usage.index.subjects_below(saved_floor_seq):
            self._floors[address] = usage, saved_floor_seq
            self._due[address] = None
            self._added.set()

    def forget(self, address: str) -> None:
        """Stop purging a route that was removed."""
        self._floors.pop(address, None)

    def stop(self) -> None:
        """Send no further request, because the next generation may use the same sequence numbers."""
        self._floors.clear()

    async def purge(self, address: str) -> None:
        """Complete the scheduled removal for a route. Raises the same errors as `StoreStream`."""
        if (scheduled := self._floors.get(address)) is None:
            return
        usage, floor_seq = scheduled
        async with self._purging:
            for prefix in usage.index.subjects_below(floor_seq):
                if address not in self._floors:
                    return
                subject = f"{self._subjects.root}.{prefix}.{address}"
                await self._stream.purge(self._name, subject, floor_seq, PURGE_S)
                usage.index.record_purge(prefix, floor_seq)
            if address in self._floors:
                self._on_purged(address)
            if self._floors.get(address) is scheduled:
                del self._floors[address]

    async def purge_oldest(self) -> None:
        """Complete, with one purge, the scheduled removals that no retained message precedes.

        Raises the same errors as `StoreStream`.
        """
        async with self._purging:
            if not (before_seq := self._common_floor_seq()):
                return
            settled_ns = self._settled().time_ns
            # After an unnoticed loss, these numbers belong to new messages. A purge beyond the end of the
            # stream would also advance that end, and so hide the loss.
            last = await self._stream.message(self._name, seq=before_seq - 1)
            if last is None or last.time_ns > settled_ns or not self._floors:
                return
            await self._stream.purge(self._name, "", before_seq, PURGE_S)
            for address, (usage, floor_seq) in list(self._floors.items()):
                if floor_seq <= before_seq:
                    for prefix in usage.index.subjects_below(floor_seq):
                        usage.index.record_purge(prefix, floor_seq)
                    del self._floors[address]
                    self._on_purged(address)

    def _common_floor_seq(self) -> int:
        """Return the highest scheduled floor below which no route retains a message, or 0."""
        floors = {address: floor_seq for address, (_, floor_seq) in self._floors.items()}
        lowest_seq = min(floors.values(), default=0)
        limit_seq = self._settled().seq + 1
        for address, usage in self._usages.items():
            if limit_seq < lowest_seq:
                break
            if (first_seq := usage.first_retained_seq(floors.get(address, 0))) is not None:
                limit_seq = min(limit_seq, first_seq)
        return max((seq for seq in floors.values() if seq <= limit_seq), default=0)

    async def run(self, problems: Problems) -> None:
        """Purge the scheduled routes in turn, until cancelled."""
        retry_s = RETRY_S_MIN
        try:
            while True:
                if not self._due:
                    self._added.clear()
                    await self._added.wait()
                address = next(iter(self._due))
                del self._due[address]
                try:
                    if self._added.is_set():
                        self._added.clear()
                        await self.purge_oldest()
                    await self.purge(address)
                except MeshfoldError as error:
                    self._added.set()
                    problems.report(
                        self._stream.problem(PROBLEM), f"expired events are not removed yet: {error}"
                    )
                    await asyncio.sleep(retry_s)
                    retry_s = min(2 * retry_s, RETRY_S_MAX)
                else:
                    problems.clear(self._stream.problem(PROBLEM))
                    retry_s = RETRY_S_MIN
                finally:
                    if address in self._floors:
                        self._due[address] = None
        finally:
            problems.clear(self._stream.problem(PROBLEM), stopped=True)
