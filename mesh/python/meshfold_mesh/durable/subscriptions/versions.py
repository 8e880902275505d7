"""Decides which versions of a reading or a result a reader passes to its application.

The **backlog** is what is stored when a reader begins, or is rewound. Of that, it gets only the current
versions, so it first collects the stored corrections. A later correction is a second version, which only a
reader that has asked for it gets. No reader gets a version after a newer one.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import DecodeError, MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL, WithdrawnResults, is_erasure, reading_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.summary import BLOCK_BYTES_MIN
from meshfold_mesh.member.refusals import Refusals
from meshfold_native import batch_corrections, correction_indices

__all__ = ("VERSIONS_MAX", "CorrectionScan", "VersionFilter")

#: The corrections that a reader knows at once. It takes further ones of its backlog for second versions.
#: Erasures do not count, because it would deliver what they hide.
VERSIONS_MAX: Final = 200_000
#: The entries that no summary covers yet are downloaded twice, unless that takes more than these seconds.
#: The size is that of a writer's last block.
UNINDEXED_S: Final = 5.0
UNINDEXED_BYTES: Final = 1024 * 1024


class CorrectionScan:
    """Collects the stored corrections of a route. Readers that ask at the same time share one pass."""

    def __init__(self, log: DurableLog, refusals: Refusals, route: Route[Any]) -> None:
        self._log = log
        self._refusals = refusals
        self._route = route
        self._lock = asyncio.Lock()
        #: a result for each reader that waits
        self._waiting: list[list[list[Event[Any]]]] = []

    async def read(self, *, own: bool) -> list[Event[Any]]:
        """Return them without their values, as far as they can be read now. See `DurableLog.scan`."""
        if self._log.format_level < CORRECTIONS_LEVEL:
            return []
        result: list[list[Event[Any]]] = []
        self._waiting.append(result)
        async with self._lock:
            if not result:
                stored = await self._read(own=own)
                while self._waiting:
                    self._waiting.pop().append(stored)
        return result[0]

    async def _read(self, *, own: bool) -> list[Event[Any]]:
        log = self._log
        route = self._route
        intake = Intake(route, self._refusals)
        stored: list[Event[Any]] = []
        room = VERSIONS_MAX

        def take(batch: Batch) -> None:
            nonlocal room
            if not batch.is_progress and batch.schema_id != SNAPSHOT_SCHEMA:
                with suppress(DecodeError):
                    if indices := [at for at, _ in batch_corrections(batch.meta) if at >= batch.seen]:
                        events = intake.envelopes(batch, indices)
                        erasures = list(filter(is_erasure, events))
                        stored.extend(events if room > 0 else erasures)
                        room -= len(events) - len(erasures)

        # The index does not know the rows that wait in an outbox.
        has_outbox = own and any(route.addr.covers(rows.address) for rows in log.outboxes.readable)
        if log.policy_sync.is_online and not (route.local or has_outbox):
            with suppress(MeshfoldError):
                await self._read_indexed(take)
                return stored
        await log.scan([route], ReaderOffset(), take, own=own)
        return stored

    async def _read_indexed(self, take: Callable[[Batch], None]) -> None:
        scanner = Scanner(self._log, self._refusals, self._route, None)

        async def query() -> None:
            if (index := await scanner.index()) is None:
                return
            await index.load(scanner.on_progress)
            size_bytes = min(UNINDEXED_BYTES, sum(state.size_bytes for state in index.states.values()))
            affordable_bytes = max(
                BLOCK_BYTES_MIN, UNINDEXED_S * self._log.readers.downlink.window.bytes_per_s
            )
            wanted = [block for block in index.blocks if block.summary.corrections]
            plan = index.plan(wanted, unindexed=size_bytes <= affordable_bytes)
            if not plan.ranges:
                return
            settings = ReaderSettings(payloads=False, counts_rejections=False, selection=(None, None, None))
            async with scanner.read(index, plan, ReaderOffset(), settings) as batches:
                async for batch in batches:
                    take(batch)

        await scanner.run(query)


class VersionFilter:
    """The versions that one reader knows.

    :param has_asked: whether it gets second versions
    :param on_skipped: called with those that it does not get
    """

    def __init__(self, *, has_asked: bool, on_skipped: Callable[[list[Event[Any]]], object] = len) -> None:
        self._has_asked = has_asked
        self._on_skipped = on_skipped
        #: the newest known version and its id
        self._newest = BoundedDict[tuple[str, FullKey, int], tuple[int, str]](VERSIONS_MAX)
        self._erased: dict[tuple[str, FullKey, int], tuple[int, str]] = {}
        #: the latest event time among them, or None if there are none
        self._until_ns: int | None = None
        #: for the id of each correction in the backlog: whether the reader gets it, if it is current
        self._backlog: dict[str, bool] = {}
        #: the results that the backlog withdraws
        self._withdrawn = WithdrawnResults()

    def learn(self, corrections: Iterable[Event[Any]]) -> None:
        """Drop the versions before these from now on."""
        for event in corrections:
            if event.replaces is not None and not self.is_outdated(event):
                known = self._erased if is_erasure(event) else self._newest
                known[reading_of(event)] = event.version, event.id
                self._until_ns = event.time if self._until_ns is None else max(self._until_ns, event.time)

    def begin_backlog(self, corrections: Sequence[Event[Any]], *, with_withdrawals: bool = False) -> None:
        """Pass the current ones of these corrections in place of their earlier versions."""
        self.learn(corrections)
        self._backlog = {event.id: with_withdrawals or not event.withdrawn for event in corrections}
        self._withdrawn = WithdrawnResults(corrections)

    @property
    def is_empty(self) -> bool:
        """Whether `select` returns all first versions."""
        return self._until_ns is None

    def is_outdated(self, event: Event[Any]) -> bool:
        """Return whether a newer version is known."""
        if self._until_ns is None or event.time > self._until_ns:
            return False
        if self._withdrawn.has_update(event):
            return True
        reading = reading_of(event)
        newest = max(self._newest.get(reading) or (0, ""), self._erased.get(reading, (0, "")))
        return (event.version, event.id) < newest

    def select(self, events: list[Event[Any]]) -> list[Event[Any]]:
        """Return those of the next events that the reader gets."""
        if not correction_indices(events):
            if self.is_empty:
                return events
            return [event for event in events if not self.is_outdated(event)]
        selected: list[Event[Any]] = []
        skipped: list[Event[Any]] = []
        for event in events:
            is_wanted = self._backlog.pop(event.id, None) if event.is_correction else True
            if is_wanted is False or self.is_outdated(event):
                continue
            if is_wanted is None and (self._has_asked or is_erasure(event)):
                self.learn([event])
            (selected if is_wanted or self._has_asked else skipped).append(event)
        if skipped:
            self._on_skipped(skipped)
        return selected
