"""Stores rows of an outbox as entries, with their index and announcements.

Nothing is sent under a key that this node knows has been replaced, or while it knows that it has a clone.
"""

from functools import partial
from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.durable.disk.outbox import Outbox
from meshfold_mesh.durable.disk.resealer import key_is_late
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import ENTRY_BYTES_MAX, EntryRows, events_in, fill_entries, pack, unpack
from meshfold_mesh.durable.writing.announcements import Announcements
from meshfold_mesh.durable.writing.indexer import RouteIndexer
from meshfold_mesh.protocol.store import DeclareResponse

__all__ = ("EntryWriter",)


def _entries(rows: list[Row], before: list[bytes], after: list[bytes]) -> list[tuple[bytes, int]]:
    """Return the entries for rows between two lists of frames, each with the number of its events."""
    if len(rows) == 1 and len(rows[0].frames) <= ENTRY_BYTES_MAX and not (before or after):
        return [(rows[0].frames, rows[0].events)]
    entries = fill_entries([*before, *(frame for row in rows for frame in unpack(row.frames)), *after])
    return [(pack(frames), events_in(frames)) for frames in entries]


def _range_of(rows: list[Row], outbox: int, last_part: int) -> EntryRows:
    """Return the range of consecutive rows, for the first of their entries."""
    events = sum(row.events for row in rows)
    first = rows[0]
    return EntryRows(first.number, rows[-1].number, events, first.at_ms, rows[-1].at_ms, outbox, 0, last_part)


class EntryWriter:
    """Writes for one outbox. Each method makes one attempt, and raises the errors of `EntryStore.store`."""

    def __init__(
        self,
        log: DurableLog,
        route: Route[Any],
        outbox: Outbox,
        indexer: RouteIndexer,
        announcements: Announcements | None,
    ) -> None:
        self._log = log
        self._route = route
        self._outbox = outbox
        self._indexer = indexer
        self._announcements = announcements
        #: the entries that were stored in this run
        self.entries = 0
        #: the last row that the broker has ever acknowledged, as far as that is known
        self._stored = 0
        #: the last row that the broker may have had, and lost
        self.refill_until = 0
        #: the key epochs that the voters have named in this run
        self._key_epochs: tuple[int, ...] = ()
        #: the policy epoch that they have named, which decides whether plaintext may be sent
        self._policy_epoch = 0

    def record_sent(self) -> None:
        """Remember how far the outbox is sent, before its receipts may be removed."""
        self._stored = max(self._stored, self._outbox.sent)

    def record_verification(self, declared: DeclareResponse | None) -> None:
        """Record that all rows so far may be sent again.

        :param declared: None if the voters have not responded
        """
        self.refill_until = max(self.refill_until, self._stored)
        if declared is not None:
            self._key_epochs = declared.key_epochs
            self._policy_epoch = declared.policy_epoch

    def require_permission(self) -> None:
        """Raise `FrameRejected` if this node has a clone, and `TransportTimeout` without the newest key."""
        self._log.require_only_copy()
        self._require_current_key()

    async def next_rows(self, after: int, last: int) -> list[Row]:
        """Return the rows for the next entry."""
        outbox = self._outbox
        return outbox.rows.until_restore(
            await outbox.read(after, last, self._log.jetstream.uplink.entry_bytes)
        )

    async def announce(self, last_row: int, declared: DeclareResponse, *, is_refill: bool = False) -> None:
        """Announce the rows up to a number, and wait until the other outboxes have announced theirs."""
        if (announcements := self._announcements) is not None:
            self._require_current_key()
            if frames := announcements.begin(last_row):
                await self._log.entry_store.store(self._route, pack(frames), 0, declared)
            announcements.is_announced = True
            await self._log.outboxes.backlogs.wait(declared.generation if is_refill else "")

    async def end_backlog(self, last_row: int, declared: DeclareResponse) -> None:
        """End an announced backlog whose remaining rows, up to a number, need not be sent."""
        if (announcements := self._announcements) is not None and 0 < announcements.last_row <= last_row:
            self._require_current_key()
            if frames := announcements.end():
                await self._log.entry_store.store(self._route, pack(frames), 0, declared)
            announcements.record_sent(last_row, 0, 0, has_stated=False)

    async def store(self, rows: list[Row], declared: DeclareResponse) -> list[tuple[int, bytes]]:
        """Store consecutive rows. Return the number and the digest of each of their entries."""
        if self._announcements is not None:
            await self._announcements.load_gaps()
        if outdated := self._log.current_keys.outdated(self._route, rows, self._stored):
            rows = await self._reseal(rows, outdated)
        self._outbox.rows.mark_sent(rows[0])
        announcements = self._announcements
        before, after = ([], []) if announcements is None else announcements.around(rows[-1].number)
        entries = _entries(
            rows if announcements is None else announcements.with_corrections(rows), before, after
        )
        if len(entries) > 1:
            # Else each attempt at the quota would fill the room that has become free with the first part.
            await self._log.entry_store.require_room(self._route, [len(data) for data, _ in entries])

        async def store() -> list[tuple[int, bytes]]:
            send = partial(
                self._log.entry_store.store, self._route, is_refill=rows[-1].number <= self.refill_until
            )
            labelled = _range_of(rows, self._outbox.rows.id, len(entries) - 1)
            return [
                await send(*entry, declared, rows=labelled._replace(part=part) if part else labelled)
                for part, entry in enumerate(entries)
            ]

        # The index has to cover the gaps of a restore.
        indexed = [rows[0]._replace(events=0, frames=pack(before)), *rows] if before else rows
        stored = await self._indexer.send(indexed, declared, store)
        self.entries += len(stored)
        if announcements is not None:
            sizes = sum(events for _, events in entries), sum(len(data) for data, _ in entries)
            announcements.record_sent(rows[-1].number, *sizes, has_stated=bool(before))
        return stored

    def _require_current_key(self) -> None:
        """Raise `TransportTimeout` if the route's key is not available, or the voters know a newer one."""
        log = self._log
        route = self._route
        is_outdated = route.secrecy == "none" and log.secrecy.policy_epoch < self._policy_epoch
        if (
            is_outdated
            or log.sealer.stamp(route) is None
            or log.current_keys.epochs(route) < self._key_epochs
        ):
            log.require_ownership(route)
            log.policy_sync.request_keys()
            raise key_is_late(route)

    async def _reseal(self, rows: list[Row], outdated: list[Row]) -> list[Row]:
        resealed = await self._log.current_keys.reseal(self._route, outdated)
        growth_bytes = sum(
            len(new.frames) - len(old.frames) for new, old in zip(resealed, outdated, strict=True)
        )
        await self._outbox.replace(resealed, growth_bytes)
        by_number = {row.number: row for row in resealed}
        return [by_number.get(row.number, row) for row in rows]
