"""`Cursor`: the place of a reader of all events. Handlers and readers that feed the graph use the same one.

Nouns
- An event is **open** from when `next` returns it until the reader calls `finish`. A **dead letter** is an event that was put aside.
- The **position** is everything that was read, without the open events. A reader with a name saves it.
- An **order** of an operator moves the position.

Verbs
- `open` loads what was saved. `next` returns a batch from the store, or a dead letter that is redriven.
- `bury` makes a dead letter, `finish` ends events, and `obey` follows an order.
- `notes` returns what has to be written. `save` writes it, unless a cut does.

Invariants
- No saved position has an open event. An event that it has was finished, or its dead letter is on the disk, too.
- What the user's code has published on durable routes for those events is on the disk before the position is.
- A redriven dead letter stays until its events are finished.
"""

from __future__ import annotations

import asyncio
import shlex
from collections import deque
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.model.ids import parse_event_id
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.protocol.readers import NotedProgress, NoteReader, ReaderOrder
from meshfold.mesh.protocol.store import Anchor
from meshfold.mesh.store.acknowledger import Acknowledger
from meshfold.mesh.store.committer import Committer
from meshfold.mesh.store.crash_guard import STRIKES_MAX, CrashGuard
from meshfold.mesh.store.dead_letters import ReaderLetter, ReaderLetters, id_of
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA
from meshfold.mesh.store.follower import Follower
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.options import ReadOptions
from meshfold.mesh.store.position import Position
from meshfold.mesh.store.progress import OpenBatch, Progress
from meshfold.mesh.store.seeking import Seeking
from meshfold.security import Header

__all__ = ("SAVE_S", "Cursor", "note_key")

#: Seconds between two saved positions.
SAVE_S: Final = 0.1
#: A position with many producers is large, and is saved less often.
SAVED_BYTES_PER_S: Final = 256 * 1024
#: Seconds that a reader which ends waits for its outputs to reach the disk.
OUTPUTS_S: Final = 3.0
#: Events that an operator has skipped, and that the reader has not come to yet.
SKIPPED_MAX: Final = 64


def note_key(route: Route[Any], options: ReadOptions) -> str:
    """Return the key of a reader's position among the notes of its node."""
    return f"reader/{route.address}/{options.name}"


class _SavedPlace(msgspec.Struct, array_like=True):
    position: Position
    #: False if events behind the position may have been delivered
    exact: bool = True
    #: the id of the last order
    obeyed: str = ""
    #: the ids of events that become dead letters when they are read
    skipped: list[str] = []
    #: see `Cursor.overruled`
    overruled: list[bytes] = []


class Cursor:
    """The place of one reader. Without a name it saves nothing, and has no dead letters."""

    def __init__(
        self,
        me: ThisNode,
        scope: Scope,
        log: DurableLog,
        committer: Committer,
        route: Route[Any],
        options: ReadOptions,
    ) -> None:
        self._node = me.name
        self._scope = scope
        self._log = log
        self._committer = committer
        self._store = committer.store
        self.route = route
        self.options = options
        self.key = note_key(route, options)
        self.letters = ReaderLetters(me.clock, route, self.key)
        self.guard = CrashGuard(scope, self._store, self.key)
        self.progress = Progress()
        self._acknowledger = Acknowledger(log, route)
        self._seeking = Seeking.of(options)
        #: where this run began, until it has caught up; and what is on the disk
        self._begun = _SavedPlace(Position(since_ns=options.since_ns))
        self._saved: _SavedPlace | None = None
        #: the position that stays, because an event will never be finished
        self._frozen: Position | None = None
        self._redrives: deque[ReaderLetter] = deque()
        #: the digests of positions that the peer of a sink may still have, although an order has moved the reader since
        self.overruled: list[bytes] = []
        #: set when there is something to save
        self.changed = asyncio.Event()
        self._follower: Follower | None = None

    @property
    def follower(self) -> Follower:
        """Reads the store. An order replaces it. There is none before `open`."""
        assert self._follower is not None
        return self._follower

    @property
    def redelivers(self) -> bool:
        """Whether an earlier run may have delivered the next events."""
        return not self._begun.exact

    @property
    def obeyed(self) -> str:
        """The id of the last order."""
        return self._begun.obeyed

    async def open(self, unsaved: bytes | None = None, *, start: Position | None = None) -> None:
        """Load what was saved. Raises as `LocalStore`.

        :param unsaved: a newer note with the position than that on the disk
        :param start: a position that replaces the saved one, unless an order has overruled it
        """
        if self.options.name is not None:
            saved = await self._store.note(self.key)
            if saved is not None:
                self.committed({self.key: saved})
            if note := unsaved or saved:
                self._begun = msgspec.msgpack.decode(note, type=_SavedPlace)
                self._seeking = None
            if start is not None and start.digest() in self._begun.overruled:
                self.overruled = self._begun.overruled
            elif start is not None:
                self._begun = _SavedPlace(start, True, self._begun.obeyed, self._begun.skipped)
            await self.letters.load(self._store)
            await self.guard.load()
            self._report_letters()
        self._follow(Position.decode(self._begun.position.encode()))

    def _follow(self, position: Position) -> None:
        self._follower = self._log.follow(
            [self.route], position, own=self.options.contract != "effectively_once"
        )
        if self.options.name is not None:
            self._follower.numbering.on_forged_key = self._bury_sealed

    async def start(self, *, saves: bool) -> None:
        """Note on the disk that events are going to be delivered. Raises as `LocalStore`.

        :param saves: False if cuts write the `notes`
        """
        notes = self.guard.notes(running=True) | (self.notes() if saves else {})
        await self._store.write((), notes)
        self.committed(notes)
        self._scope.spawn("acknowledging", self._acknowledger.run())
        if saves:
            self._scope.spawn("saving", self._save_regularly())

    # Reading

    async def next(self) -> OpenBatch | None:
        """Return the next events, or None if there are none for a while. Raises as `Follower.poll`."""
        while self._redrives:
            letter = self._redrives.popleft()
            if self.letters.has(letter):
                return self._open(letter.batch, Anchor(), letter)
        if self.letters.is_full or self.progress.is_full:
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

    def _open(self, batch: Batch, anchor: Anchor, letter: ReaderLetter | None = None) -> OpenBatch:
        opened = OpenBatch(batch, anchor, range(batch.first_seq + batch.seen, batch.last_seq + 1), letter)
        if self._frozen is None:
            self.progress.add(opened)
        return opened

    def was_finished(self, opened: OpenBatch, seq: int) -> bool:
        """Return whether an earlier run has finished an event, although not all before it."""
        begun = self._begun.position
        return bool(begun.again) and opened.letter is None and begun.has(opened.batch.source, seq, seq)

    def verdicts(self, opened: OpenBatch) -> dict[int, str]:
        """Return the numbers of the events that must become dead letters without being delivered, each with the reason."""
        reasons = dict.fromkeys(
            self.guard.guilty, f"the process has ended {STRIKES_MAX} times while it was handled"
        )
        reasons |= dict.fromkeys(self._begun.skipped, "an operator has skipped it")
        verdicts: dict[int, str] = {}
        for event, reason in reasons.items() if opened.letter is None else ():
            seq = parse_event_id(event)[3]
            if seq in opened.pending and id_of(opened.batch, seq) == event:
                verdicts[seq] = reason
        return verdicts

    def caught_up(self) -> None:
        """Note that the reader has read all that is stored."""
        self._begun.exact = True
        self._begun.position.again = []
        self.guard.finished(0, is_through=self.progress.is_idle)

    # Finishing

    def finish(self, opened: OpenBatch, pending: range | set[int], events: int) -> None:
        """Note that so many events of a batch are finished, and which are still pending."""
        opened.pending = pending
        self.guard.finished(events)
        if not pending:
            self.progress.remove(opened)
            if opened.letter is not None:
                self.letters.remove(opened.letter)
                self._report_letters()
        # A reader in a cut asks for that itself.
        if (events or not pending) and self.options.contract != "effectively_once":
            self.changed.set()

    def bury(self, batch: Batch, reason: str) -> None:
        """Make a dead letter of a batch. Its events still have to be finished."""
        self.letters.add(batch, reason)
        self._report_letters()
        self.changed.set()

    def _bury_sealed(self, header: Header) -> None:
        batch = Batch(
            seq=0,
            route=self.route,
            sender=header.sender_tag,
            producer=header.sender_tag,
            incarnation=header.incarnation,
            first_seq=header.first_seq,
            count=header.n_events,
            schema_id=header.schema_id,
            meta=b"",
            payload=None,
        )
        self.bury(batch, "it is sealed with a key that has never existed")

    def redrive(self, letters: Sequence[ReaderLetter]) -> None:
        """Let `next` return dead letters. Those that wait for that already, or are open, do not come twice."""
        coming = {id(letter) for letter in (*self._redrives, *self.progress.letters())}
        self._redrives.extend(letter for letter in letters if id(letter) not in coming)

    def discard(self, letters: Sequence[ReaderLetter]) -> None:
        """Remove dead letters."""
        for letter in letters:
            self.letters.remove(letter)
        self._report_letters()
        self.changed.set()

    def _report_letters(self) -> None:
        if not self.letters.events:
            self._scope.clear("dead letters")
            return
        name = self.options.name or ""
        waits = ", and reads no further until some are redriven or discarded" if self.letters.is_full else ""
        self._scope.report(
            "dead letters",
            f"the reader {name} of {self.route.text} has dead letters ({self.letters.events}){waits}:"
            f" see `meshfold reader show {self._node} {shlex.quote(name)}`",
        )

    def freeze(self) -> None:
        """Keep the position where it is, because an open event will never be finished."""
        if self._frozen is None:
            self._frozen = Position.decode(self.position().encode())
            self.progress = Progress()

    def has_finished(self, event: str) -> bool:
        """Return whether the reader has finished the event with this id."""
        producer, incarnation, route_tag, seq = parse_event_id(event)
        return self.position().has(route_tag + producer + incarnation, seq, seq)

    def obey(self, order: ReaderOrder, *, refused: bool = False) -> None:
        """Continue where an order says. The open events are forgotten: the caller must not finish them any more.

        Close the follower first.

        :param refused: continue at the present position
        """
        position = Position.decode(self.position().encode())
        exact = self.options.contract == "effectively_once" or (
            self.progress.is_idle and self._frozen is None
        )
        begun = _SavedPlace(position, exact and not self.redelivers, order.id, self._begun.skipped)
        if refused:
            pass
        elif order.kind == "reset":
            begun = _SavedPlace(Position(since_ns=self.options.since_ns), obeyed=order.id)
            self._seeking = Seeking.of(self.options)
            self.discard(self.letters.all())
        elif order.event:
            begun.skipped = [*begun.skipped, order.event][-SKIPPED_MAX:]
        elif order.kind == "rewind":
            exact = self.options.contract == "effectively_once"
            begun = _SavedPlace(position.rewound(order.since_ns), exact, order.id)
            self._seeking = None
        elif order.since_ns > max(position.anchor.time_ns, position.since_ns or 0):
            begun = _SavedPlace(Position(since_ns=order.since_ns, missed=position.missed), True, order.id)
            self._seeking = None
        self._begun = begun
        self._frozen = None
        self.progress = Progress()
        self._follow(Position.decode(begun.position.encode()))
        self.changed.set()

    # Saving

    def position(self) -> Position:
        """Return the position. Do not change it."""
        return self._frozen or self.progress.position(self.follower.position)

    def notes(self, *, final: bool = False) -> dict[str, bytes]:
        """Return the position and the changes of the dead letters, to be written. There are none before `since` was found."""
        if self._follower is None or self._seeking is not None:
            return {}
        is_over = final and self.progress.is_idle and self._frozen is None
        exact = (is_over or self.options.contract == "effectively_once") and not self.redelivers
        place = _SavedPlace(self.position(), exact, self._begun.obeyed, self._begun.skipped, self.overruled)
        return {self.key: msgspec.msgpack.encode(place)} | self.letters.notes()

    def committed(self, notes: dict[str, bytes]) -> None:
        """Note that notes are on the disk."""
        self.letters.committed(notes)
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
        await self.save(notes | self.guard.notes(running=False))

    async def _save_regularly(self) -> None:
        while True:
            await self.changed.wait()
            self.changed.clear()
            notes = self.notes()
            await self._committer.wait_for_outputs()
            if not await self.save(notes):
                self.changed.set()
            await asyncio.sleep(max(SAVE_S, len(notes.get(self.key, b"")) / SAVED_BYTES_PER_S))

    def note(self) -> NoteReader:
        """Return what the voters and commands are told: the progress that is on the disk."""
        saved = self._saved or self._begun
        passed = saved.position.finished(self.route)
        progress = NotedProgress(
            contract=self.options.contract,
            generation="" if passed is None else passed.generation,
            passed=None if passed is None else passed.events,
            missed=saved.position.missed,
            dead=self.letters.events,
            obeyed="" if self._saved is None else saved.obeyed,
        )
        return NoteReader(self.route.address, self.options.name or "", progress)
