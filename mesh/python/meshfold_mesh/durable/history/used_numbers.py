"""`UsedNumbers`: finds the sequence numbers that the producers of a route have used, on any node."""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.ids import event_id
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import RunKey, run_key, tags_of
from meshfold_mesh.durable.history.lookup import EventLookup, StoredEvent
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.offset import ONE_ROUTE_SOURCES_MAX, ReaderOffset
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_security import Header
from meshfold_security.stamps import stamp_ns

__all__ = ("UsedNumbers",)

#: In seconds: how long callers wait for a scan, how long it may make no progress, and until it is retried.
WAIT_S: Final = 5.0
SCAN_S: Final = 30.0
RETRY_S: Final = 10.0
#: Up to this many new messages in the stream are read without the index.
UNINDEXED_MAX: Final = 256

_log = get_logger("meshfold.mesh")


class UsedNumbers:
    """Each scan reads only what was stored since the previous one."""

    def __init__(
        self, route: Route[Any], scanner: Callable[[Route[Any], float], Scanner], scope: Scope
    ) -> None:
        self._route = route
        self._scanner = partial(scanner, route, SCAN_S)
        self._scope = scope
        #: by run. Any writer can claim a number in its summaries, so this only says when to call `events`
        self.highest: dict[RunKey, int] = {}
        self._generation = ""
        self._scanned_seq = 0
        self._scanning: asyncio.Task[None] | None = None
        self._began_s = -math.inf
        #: the time of the newest retained frame that this node may not read, or 0
        self.unreadable_ns = 0

    @property
    def is_scanning(self) -> bool:
        """Whether it waits for the voters or the store."""
        return self._scanning is not None and not self._scanning.done()

    async def update(self, age_s: float, *, is_required: bool = True) -> None:
        """Let `highest` include all that was stored `age_s` ago. Unless required, wait at most `WAIT_S`."""
        now = self._scope.loop.time
        since_s = now() - age_s
        while self._scanning is not None or self._began_s < since_s:
            if self._scanning is None:
                self._began_s = now()
                self._scanning = self._scope.isolate("reading sequence numbers", self._scan_with_retries())
            scanning = self._scanning
            timeout_s = None if is_required else max(0, self._began_s + WAIT_S - now())
            await asyncio.wait([scanning], timeout=timeout_s)
            if not scanning.done():
                return
            if self._scanning is scanning:
                self._scanning = None
            if scanning.cancelled():
                return
            scanning.result()

    async def _scan_with_retries(self) -> None:
        while True:
            scanner = self._scanner()
            try:
                return await scanner.run(partial(self._scan, scanner))
            except MeshfoldError as error:
                _log.debug("cannot read the sequence numbers of %s: %s", self._route.text, error)
            await asyncio.sleep(RETRY_S)

    async def _scan(self, scanner: Scanner) -> None:
        if (index := await scanner.index()) is None:
            return
        if index.states[self._route.address].expired_ns >= self.unreadable_ns:
            self.unreadable_ns = 0
        after_seq = self._scanned_seq if index.generation == self._generation else 0
        if not after_seq or index.newest_seq - after_seq > UNINDEXED_MAX:
            await index.load(scanner.on_progress, after_seq)
        for block in index.blocks:
            for events in block.summary.events:
                self._record(run_key(events.producer(block.writer), events.incarnation), events.last_seq)
        settings = ReaderSettings(on_unreadable=self._record_unreadable)
        async with scanner.read(index, index.plan([]).after(after_seq), ReaderOffset(), settings) as batches:
            async for batch in batches:
                self._record(run_key(batch.producer, batch.incarnation), batch.last_seq)
        self._generation = index.generation
        self._scanned_seq = index.newest_seq

    def _record_unreadable(self, route: Route[Any], header: Header) -> None:
        self.unreadable_ns = max(self.unreadable_ns, stamp_ns(header.hlc))

    def _record(self, run: RunKey, seq: int) -> None:
        self.highest[run] = max(seq, self.highest.pop(run, 0))
        if len(self.highest) > ONE_ROUTE_SOURCES_MAX:
            del self.highest[next(iter(self.highest))]

    async def events(
        self, run: RunKey, numbers: range, highest: int, proven: int
    ) -> dict[int, Event[Any] | None]:
        """Return the stored events with some numbers. It raises the errors of `Node.history`.

        A number has None if its event has expired or cannot be read, and the run has passed it.

        :param highest: a number that the run may have reached. It counts if its event is stored
        :param proven: one that it has certainly reached
        """
        tag = self._route.addr.tag
        ids = {event_id(*tags_of(run), tag, seq): seq for seq in (*numbers, highest) if seq <= highest}
        stored_events: list[StoredEvent] = []
        missing = await EventLookup(self._scanner(), ids).run(stored_events.append)
        events = {stored.event.seq: stored.event if stored.has_value else None for stored in stored_events}
        if self.highest.get(run) == highest and not events:
            # A false claim must not cause a lookup for each batch.
            del self.highest[run]
        passed = highest if highest in events else proven
        gone = (ids[name] for name, reason in missing.items() if reason != "not_stored")
        return events | dict.fromkeys(seq for seq in gone if seq <= passed)
