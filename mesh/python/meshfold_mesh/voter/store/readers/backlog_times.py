"""Finds out when the oldest event in the backlog of a task was stored.

The time of the task's offset would not do: on a quiet route, the next event can be hours younger.
"""

from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.consumers import InputCount, ListedTask, TaskProgress
from meshfold_mesh.voter.store.catalog.listing import StoredRoutes
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.monitor.streams import StoreStreams

__all__ = ("BacklogTimes",)

#: The maximum entries that one round reads from the broker.
LOOKUPS_MAX: Final = 256
#: The routes of one partition whose next entries are read. The broker can search only one subject at a time.
ROUTES_MAX: Final = 8


class BacklogTimes:
    """Reads the entry after an offset, and caches its time for as long as a task stays at that offset."""

    def __init__(self, catalog: StoreCatalog, streams: StoreStreams, stored: StoredRoutes) -> None:
        self._stored = stored
        self._catalog = catalog
        self._streams = streams
        self._lookups = 0
        #: the times of this round and of the previous one
        self._times: dict[InputCount, int] = {}
        self._previous: dict[InputCount, int] = {}

    def end_round(self) -> None:
        """Forget the offsets that were not used since the last call."""
        self._previous = self._times
        self._times = {}
        self._lookups = 0

    async def oldest_ns(self, task: ListedTask, progress: TaskProgress) -> int | None:
        """Return the time on the broker's clock, or None if it is not known."""
        stored = {count.route: count.events or 0 for count in task.stored}
        # Events that were read and are not finished, such as jobs, are at least as old as the offset.
        times = [count.time_ns for count in progress.inputs if progress.queued]
        times += [
            await self._next_ns(count, has_expired=task.expired_unread(count) > 0)
            for count in progress.inputs
            if stored.get(count.route, 0) > (count.events or 0)
        ]
        return min(filter(None, times), default=None)

    async def _next_ns(self, offset: InputCount, *, has_expired: bool) -> int:
        """Return the time of the next entry. If that cannot be read, the offset's own time is a bound."""
        time_ns = self._times.get(offset) or self._previous.get(offset) or 0
        if not time_ns and not (has_expired and offset.time_ns):
            time_ns = await self._look_up(offset)
        self._times[offset] = time_ns
        return max(time_ns, offset.time_ns)

    async def _look_up(self, offset: InputCount) -> int:
        if offset.partition is not None:
            routes = self._stored.with_events_after(Address.parse(offset.route), offset.partition, offset.seq)
            times = [await self._look_up(InputCount(route, seq=offset.seq)) for route in routes[:ROUTES_MAX]]
            return min(filter(None, times), default=0)
        if (time_ns := self._stored.resumed_ns(offset.route, offset.seq)) is not None:
            # The next entry may be a progress report.
            return time_ns
        pattern = Address.parse(offset.route).pattern
        head = self._catalog.head_of(pattern)
        if head is None or self._lookups >= LOOKUPS_MAX:
            return 0
        self._lookups += 1
        stream = self._streams.named(head.alias).stream
        subject = stream.entries_subject(pattern)
        try:
            entry = await stream.message(head.stream, seq=offset.seq + 1, next_by_subj=subject)
        except MeshfoldError:
            # The voter reports a failing store as a problem of its own.
            self._lookups = LOOKUPS_MAX
            return 0
        return 0 if entry is None else entry.time_ns
