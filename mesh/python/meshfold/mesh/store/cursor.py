"""`Cursor`: the place of a reader that feeds a graph with all events. A reader in the cut has a name, and saves it.

An event is **open** from when `next` returns it until the reader calls `finish`. The **position** is everything that was read, without
the open events.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import msgspec

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.protocol.store import Anchor
from meshfold.mesh.store.acknowledger import Acknowledger
from meshfold.mesh.store.committer import Committer
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA
from meshfold.mesh.store.follower import Follower
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.options import ReadOptions
from meshfold.mesh.store.position import Position
from meshfold.mesh.store.progress import OpenBatch, Progress
from meshfold.mesh.store.seeking import Seeking

__all__ = ("SAVE_S", "Cursor", "note_key")

#: Seconds between two saved positions.
SAVE_S: Final = 0.1
#: A position with many producers is large, and is saved less often.
SAVED_BYTES_PER_S: Final = 256 * 1024
#: Seconds that a reader which ends waits for its outputs to reach the disk.
OUTPUTS_S: Final = 3.0


def note_key(route: Route[Any], options: ReadOptions) -> str:
    """Return the key of a reader's position among the notes of its node."""
    return f"reader/{route.address}/{options.name}"


class _SavedPlace(msgspec.Struct, array_like=True):
    position: Position
    #: False if events behind the position may have been delivered
    exact: bool = True


class Cursor:
    """The place of one reader. Without a name it saves nothing."""

    def __init__(
        self,
        scope: Scope,
        log: DurableLog,
        committer: Committer,
        route: Route[Any],
        options: ReadOptions,
    ) -> None:
        self._scope = scope
        self._log = log
        self._committer = committer
        self._store = committer.store
        self.route = route
        self.options = options
        self.key = note_key(route, options)
        self.progress = Progress()
        self._acknowledger = Acknowledger(log, route)
        self._seeking = Seeking.of(options)
        #: where this run began, until it has caught up; and what is on the disk
        self._begun = _SavedPlace(Position(since_ns=options.since_ns))
        self._saved: _SavedPlace | None = None
        #: the position that stays, because an event will never be finished
        self._frozen: Position | None = None
        #: set when there is something to save
        self.changed = asyncio.Event()
        self._follower: Follower | None = None

    @property
    def follower(self) -> Follower:
        """Reads the store. There is none before `open`."""
        assert self._follower is not None
        return self._follower

    @property
    def redelivers(self) -> bool:
        """Whether an earlier run may have delivered the next events."""
        return not self._begun.exact

    async def open(self, unsaved: bytes | None = None) -> None:
        """Load what was saved. Raises as `LocalStore`.

        :param unsaved: a newer note with the position than that on the disk
        """
        if self.options.name is not None:
            saved = await self._store.note(self.key)
            if saved is not None:
                self.committed({self.key: saved})
            if note := unsaved or saved:
                self._begun = msgspec.msgpack.decode(note, type=_SavedPlace)
                self._seeking = None
        position = Position.decode(self._begun.position.encode())
        self._follower = self._log.follow(
            [self.route], position, own=self.options.contract != "effectively_once"
        )

    async def start(self, *, saves: bool) -> None:
        """Note on the disk that events are going to be delivered. Raises as `LocalStore`.

        :param saves: False if cuts write the `notes`
        """
        if saves:
            await self.save()
        self._scope.spawn("acknowledging", self._acknowledger.run())
        if saves:
            self._scope.spawn("saving", self._save_regularly())

    # Reading

    async def next(self) -> OpenBatch | None:
        """Return the next events, or None if there are none for a while. Raises as `Follower.poll`."""
        if self.progress.is_full:
            await asyncio.sleep(SAVE_S)
            return None
        if self._seeking is not None:
            return await self._seek(self._seeking)
        before = self._mark()
        batch = await self.follower.poll(join=True)
        if batch is not None and batch.schema_id != SNAPSHOT_SCHEMA:
            return self._open(batch, before[0])
        if self._mark() != before:
            self.changed.set()
        return None

    def _mark(self) -> tuple[Anchor, int, int, int]:
        """What can change in the position without an event."""
        position = self.follower.position
        return position.anchor, position.missed, len(position.passed), sum(position.ahead.values())

    async def _seek(self, seeking: Seeking) -> OpenBatch | None:
        if not await seeking.poll(self.follower):
            return None
        self._seeking = None
        opened = None if seeking.start is None else self._open(*seeking.start)
        if self.options.name is not None and self._may_save_start():
            # Without a position, the next run would look for `since` again, and might find a later event.
            await self.save()
        return opened

    def _may_save_start(self) -> bool:
        """After a reset, the operators of a cut have an old state on the disk. Only a cut may replace its position."""
        return self._saved is None or self.options.contract != "effectively_once"

    def _open(self, batch: Batch, anchor: Anchor) -> OpenBatch:
        opened = OpenBatch(batch, anchor, range(batch.first_seq + batch.seen, batch.last_seq + 1))
        if self._frozen is None:
            self.progress.add(opened)
        return opened

    def caught_up(self) -> None:
        """Note that the reader has read all that is stored."""
        self._begun.exact = True
        self._begun.position.again = []

    # Finishing

    def finish(self, opened: OpenBatch, pending: range | set[int], events: int) -> None:
        """Note that so many events of a batch are finished, and which are still pending."""
        opened.pending = pending
        if not pending:
            self.progress.remove(opened)
        # A reader in a cut asks for that itself.
        if (events or not pending) and self.options.contract != "effectively_once":
            self.changed.set()

    def bury(self, batch: Batch, reason: str) -> None:
        """Report events that are given up. They still have to be finished."""
        self._scope.report(
            "given up", f"events of {batch.route.text} were dropped, the last because: {reason}"
        )

    def freeze(self) -> None:
        """Keep the position where it is, because an open event will never be finished."""
        if self._frozen is None:
            self._frozen = Position.decode(self.position().encode())
            self.progress = Progress()

    # Saving

    def position(self) -> Position:
        """Return the position. Do not change it."""
        return self._frozen or self.progress.position(self.follower.position)

    def notes(self, *, final: bool = False) -> dict[str, bytes]:
        """Return the position, to be written. There are none before `since` was found."""
        if self._follower is None or self._seeking is not None:
            return {}
        is_over = final and self.progress.is_idle and self._frozen is None
        exact = (is_over or self.options.contract == "effectively_once") and not self.redelivers
        place = _SavedPlace(self.position(), exact)
        return {self.key: msgspec.msgpack.encode(place)}

    def committed(self, notes: dict[str, bytes]) -> None:
        """Note that notes are on the disk."""
        if self.key in notes:
            self._saved = msgspec.msgpack.decode(notes[self.key], type=_SavedPlace)
            self._acknowledger.saved(self._saved.position)

    async def save(self, notes: dict[str, bytes] | None = None) -> bool:
        """Write notes, by default the present ones. Return False if the disk fails, which is a problem."""
        written = self.notes() if notes is None else notes
        problem = f"the position in {self.route.text} is not saved"
        if await self._scope.attempt("saving", lambda: self._store.write((), written), problem=problem):
            return False
        self.committed(written)
        return True

    async def save_last(self) -> None:
        """Note on the disk that the reader has ended. Its position stays as it was if outputs cannot be written soon."""
        notes = self.notes(final=True)
        try:
            async with asyncio.timeout(OUTPUTS_S):
                await self._committer.wait_for_outputs()
        except TimeoutError:
            notes = {}
        await self.save(notes)

    async def _save_regularly(self) -> None:
        while True:
            await self.changed.wait()
            self.changed.clear()
            notes = self.notes()
            await self._committer.wait_for_outputs()
            if not await self.save(notes):
                self.changed.set()
            await asyncio.sleep(max(SAVE_S, len(notes.get(self.key, b"")) / SAVED_BYTES_PER_S))
