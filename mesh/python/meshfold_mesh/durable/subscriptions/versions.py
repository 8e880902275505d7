"""Decides which versions of a reading or a result a reader passes to its application.

The **backlog** is what is stored when a reader begins, or is rewound. Of that, it gets only the current
versions, so it first collects the stored corrections. A later correction is a second version, which only a
reader that has asked for it gets. No reader gets a version after a newer one.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import DecodeError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import SourceKey
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_native import batch_corrections, batch_events, correction_indices

__all__ = ("VERSIONS_MAX", "CorrectionScan", "StoredCorrection", "VersionFilter", "corrections_in")

#: The corrections that a reader knows at once. It takes further ones of its backlog for second versions.
VERSIONS_MAX: Final = 200_000
#: The first format level that has corrections.
_LEVEL: Final = 5


class StoredCorrection(NamedTuple):
    """A correction without its value."""

    source: SourceKey
    event: Event[Any]


def corrections_in(batch: Batch) -> list[Event[Any]]:
    """Return the new corrections of a batch, without their values. A malformed batch has none."""
    if not batch.is_progress and batch.schema_id != SNAPSHOT_SCHEMA:
        with suppress(DecodeError):
            if indices := [index for index, _ in batch_corrections(batch.meta) if index >= batch.seen]:
                source = batch.producer, batch.incarnation
                return batch_events(batch.route, batch.meta, None, *source, [], None, indices)
    return []


class CorrectionScan:
    """Collects the stored corrections of a route. Readers that ask at the same time share one pass."""

    def __init__(self, log: DurableLog, route: Route[Any]) -> None:
        self._log = log
        self._route = route
        self._lock = asyncio.Lock()
        #: a result for each reader that waits
        self._waiting: list[list[list[StoredCorrection]]] = []

    async def read(self, *, own: bool) -> list[StoredCorrection]:
        """Return them, as far as they can be read now. See `DurableLog.scan`."""
        if self._log.format_level < _LEVEL:
            return []
        result: list[list[StoredCorrection]] = []
        self._waiting.append(result)
        async with self._lock:
            if not result:
                stored = await self._read(own=own)
                while self._waiting:
                    self._waiting.pop().append(stored)
        return result[0]

    async def _read(self, *, own: bool) -> list[StoredCorrection]:
        stored: list[StoredCorrection] = []

        def take(batch: Batch) -> None:
            if len(stored) < VERSIONS_MAX:
                stored.extend(StoredCorrection(batch.source, event) for event in corrections_in(batch))

        await self._log.scan([self._route], ReaderOffset(), take, own=own)
        return stored


def _reading_of(event: Event[Any]) -> tuple[bytes, str]:
    """A writer can name any id, so only the events of one route are versions of each other."""
    return event.route.addr.tag, event.replaces or event.id


class VersionFilter:
    """The versions that one reader knows.

    :param has_asked: whether it gets second versions
    :param on_skipped: called with those that it does not get
    """

    def __init__(self, *, has_asked: bool, on_skipped: Callable[[list[Event[Any]]], object] = len) -> None:
        self._has_asked = has_asked
        self._on_skipped = on_skipped
        #: the newest known version and its id
        self._newest = BoundedDict[tuple[bytes, str], tuple[int, str]](VERSIONS_MAX)
        #: the latest event time among them, or None if there are none
        self._until_ns: int | None = None
        #: for the id of each correction in the backlog: whether the reader gets it, if it is current
        self._backlog: dict[str, bool] = {}

    def learn(self, corrections: Iterable[Event[Any]]) -> None:
        """Drop the versions before these from now on."""
        for event in corrections:
            if event.replaces is not None and not self.is_outdated(event):
                self._newest[_reading_of(event)] = event.version, event.id
                self._until_ns = event.time if self._until_ns is None else max(self._until_ns, event.time)

    def begin_backlog(self, corrections: Sequence[Event[Any]], *, with_withdrawals: bool = False) -> None:
        """Pass the current ones of these corrections in place of their earlier versions."""
        self.learn(corrections)
        self._backlog = {event.id: with_withdrawals or not event.withdrawn for event in corrections}

    def is_outdated(self, event: Event[Any]) -> bool:
        """Return whether a newer version is known."""
        if self._until_ns is None or event.time > self._until_ns:
            return False
        newest = self._newest.get(_reading_of(event))
        return newest is not None and (event.version, event.id) < newest

    def select(self, events: list[Event[Any]]) -> list[Event[Any]]:
        """Return those of the next events that the reader gets."""
        if not correction_indices(events):
            if self._until_ns is None:
                return events
            return [event for event in events if not self.is_outdated(event)]
        selected: list[Event[Any]] = []
        skipped: list[Event[Any]] = []
        for event in events:
            is_wanted = self._backlog.pop(event.id, None) if event.is_correction else True
            if is_wanted is False or self.is_outdated(event):
                continue
            if is_wanted is None and self._has_asked:
                self.learn([event])
            (selected if is_wanted or self._has_asked else skipped).append(event)
        if skipped:
            self._on_skipped(skipped)
        return selected
