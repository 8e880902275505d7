"""`LinkJournal`: the parcels of one end of a link, and how far each lane has come, in SQLite."""

from __future__ import annotations

import contextlib
import sqlite3
import time
import zlib
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.formats import Format
from meshfold_mesh.log.disk.sqlite import connect, typed_errors
from meshfold_mesh.log.entry import unpack
from meshfold_mesh.sites.chunk_runs import RUN_MAX
from meshfold_mesh.sites.lane import Lane
from meshfold_mesh.sites.messages import Begun, Mark, Parcel, encode
from meshfold_mesh.sites.rules import Budget
from meshfold_security import Header

__all__ = ("LANES_MAX", "LinkJournal", "LinkTotals", "open_journal")

#: Routes in each direction.
LANES_MAX: Final = 256
#: Parcels of one lane that one call of `prune` removes.
PRUNED_MAX: Final = 1024
#: The journal's clock is saved with each change, and otherwise after this time.
CLOCK_SAVED_MS: Final = 600 * 1000
#: Bytes of frames that `joined` puts into one parcel.
JOINED_BYTES_MAX: Final = 32 * 1024
_SETUP: Final = """
CREATE TABLE IF NOT EXISTS lanes (key INTEGER PRIMARY KEY, state BLOB);
CREATE TABLE IF NOT EXISTS parcels (
    lane INT, number INT, at_ms INT, mark BLOB, parcel BLOB, PRIMARY KEY (lane, number)
);
CREATE TABLE IF NOT EXISTS overtaking (lane INT, number INT, stored INT, PRIMARY KEY (lane, number));
CREATE INDEX IF NOT EXISTS unstored ON overtaking (lane, stored);
CREATE TABLE IF NOT EXISTS runs (lane INT, low INT, high INT, PRIMARY KEY (lane, high));
CREATE TABLE IF NOT EXISTS pieces (lane INT, start INT, data BLOB, PRIMARY KEY (lane, start));
CREATE TABLE IF NOT EXISTS totals (key INTEGER PRIMARY KEY, state BLOB);
"""


class LinkTotals(msgspec.Struct):
    """The figures of one end, over all its runs."""

    #: everything that was sent, the frames in it that were sent for the first time,
    #: and the messages that were repairs
    sent_bytes: int = 0
    frame_bytes: int = 0
    repair_bytes: int = 0
    received_bytes: int = 0
    #: how often the ends disagreed about a lane, and how often a route was put into a store
    #: that had lost data
    resets: int = 0
    refills: int = 0
    #: refused messages by reason
    rejected: dict[str, int] = {}
    #: the number of the budget's period, and the bytes sent in it
    period: int = 0
    spent_bytes: int = 0
    their_budget: Budget | None = None
    heard_ms: int = 0
    #: whether the other end said last that one of its lanes lags
    sender_lagging: bool = False
    #: whether the other end does not answer
    offline: bool = False
    #: by subject: those of this end, and those that the other one has told
    problems: dict[str, str] = {}
    their_problems: dict[str, str] = {}
    #: the patterns whose routes all had a lane once. A route of them that has none yet is newer than the link
    listed: tuple[str, ...] = ()
    #: the journal's clock and the wall clock, when it was last saved
    clock_ms: int = 0
    saved_ms: int = 0

    def reject(self, reason: str) -> None:
        """Count a refused message."""
        self.rejected[reason] = self.rejected.get(reason, 0) + 1


def _is_well_formed(parcel: Parcel) -> bool:
    try:
        for frame in unpack(parcel.frames):
            Header.parse(frame)
    except FrameRejected:
        return False
    return True


class LinkJournal:
    """Changes become durable together, at `commit`. After an error it must be opened again.

    Ages are measured by a clock of its own, which counts only the time for which an end has run.
    No step of the wall clock moves it.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript(_SETUP)
        # A reader sees one moment, while the link goes on.
        db.execute("BEGIN")
        self._saved: dict[int, bytes] = dict(db.execute("SELECT key, state FROM lanes").fetchall())
        lanes = [msgspec.msgpack.decode(state, type=Lane) for state in self._saved.values()]
        self.outgoing = {lane.route: lane for lane in lanes if lane.outgoing}
        self.incoming = {lane.route: lane for lane in lanes if not lane.outgoing}
        (self._saved[0],) = db.execute("SELECT state FROM totals").fetchone() or (encode(LinkTotals()),)
        self.totals = msgspec.msgpack.decode(self._saved[0], type=LinkTotals)
        self._clock: Callable[[], int] | None = None
        self._committed_changes = db.total_changes
        #: each is called after a commit that has changed something
        self.watchers: list[Callable[[], None]] = []

    def run_clock(self, mono_ms: Callable[[], int]) -> None:
        """Let the journal's clock go on with a monotonic one."""
        offset_ms = (self.totals.clock_ms if self._clock is None else self._clock()) - mono_ms()
        self._clock = lambda: mono_ms() + offset_ms

    @property
    def now_ms(self) -> int:
        """The journal's clock. Without `run_clock` it is estimated, for a report."""
        if self._clock is not None:
            return self._clock()
        return self.totals.clock_ms + max(0, time.time_ns() // 1_000_000 - self.totals.saved_ms)

    @property
    def lanes(self) -> list[Lane]:
        """The lanes of both directions."""
        return [*self.outgoing.values(), *self.incoming.values()]

    def add_lane(self, route: str, lane_id: bytes, *, outgoing: bool, latest: bool) -> Lane:
        """Return a new, empty lane."""
        lane = Lane(len(self.lanes) + 1, route, outgoing, lane_id, latest)
        (self.outgoing if outgoing else self.incoming)[route] = lane
        return lane

    def append(self, lane: Lane, parcel: Parcel) -> None:
        """Add a parcel behind the head."""
        self._append(lane, parcel, self.totals.clock_ms if self._clock is None else self._clock())

    def _append(self, lane: Lane, parcel: Parcel, at_ms: int) -> None:
        head = lane.head.after(parcel)
        row = lane.key, head.parcels, at_ms, encode(head), encode(parcel)
        self._db.execute("INSERT OR REPLACE INTO parcels VALUES (?, ?, ?, ?, ?)", row)
        lane.head = head

    def _row(self, query: str, lane: Lane, number: int) -> tuple[bytes, int]:
        row: tuple[bytes, int] | None = self._db.execute(query, (lane.key, number)).fetchone()
        if row is None:
            raise sqlite3.DatabaseError(f"parcel {number} of {lane.route} is missing")
        return row

    def parcel(self, lane: Lane, number: int) -> Parcel:
        """Return a parcel after the floor."""
        row = self._row("SELECT parcel, at_ms FROM parcels WHERE lane = ? AND number = ?", lane, number)
        return msgspec.msgpack.decode(row[0], type=Parcel)

    def entry(self, lane: Lane, number: int) -> tuple[Mark, int]:
        """Return the mark of a parcel after the floor, and when it was added."""
        row = self._row("SELECT mark, at_ms FROM parcels WHERE lane = ? AND number = ?", lane, number)
        return msgspec.msgpack.decode(row[0], type=Mark), row[1]

    def contradicts(self, lane: Lane, mark: Mark) -> bool:
        """Return whether this end has another mark at that place."""
        if lane.floor.parcels < mark.parcels <= lane.head.parcels:
            return mark != self.entry(lane, mark.parcels)[0]
        return mark.parcels == lane.floor.parcels and mark != lane.floor

    def stored_mark(self, lane: Lane) -> Mark:
        """Return the mark up to which an incoming lane is in this mesh's store."""
        return self.entry(lane, lane.done)[0] if lane.done > lane.floor.parcels else lane.floor

    def lag_ms(self, lane: Lane) -> int:
        """Return how long the oldest parcel has waited:
        for a receipt, or on its way into this mesh's store.
        """
        now_ms = self.now_ms
        oldest = (max(lane.theirs.parcels, lane.floor.parcels) if lane.outgoing else lane.done) + 1
        since_ms = self.entry(lane, oldest)[1] if oldest <= lane.head.parcels else now_ms
        if not lane.outgoing and lane.head.parcels < lane.theirs.parcels:
            since_ms = min(since_ms, lane.statement.since_ms)
        return max(0, now_ms - since_ms)

    def end_run(self, lane: Lane, length: int) -> None:
        """Record that so many parcels up to the head are one run."""
        if length > 1:
            last = lane.head.parcels
            self._db.execute("INSERT INTO runs VALUES (?, ?, ?)", (lane.key, last - length + 1, last))

    def run_of(self, lane: Lane, number: int) -> tuple[int, int] | None:
        """Return the first and the last number of an outgoing parcel's run; None while that is open."""
        if number > lane.head.parcels - lane.open_run.parcels:
            return None
        query = "SELECT low, high FROM runs WHERE lane = ? AND high >= ? ORDER BY high LIMIT 1"
        run: tuple[int, int] | None = self._db.execute(query, (lane.key, number)).fetchone()
        return run if run is not None and run[0] <= number else (number, number)

    def overtake(self, lane: Lane, first: int, last: int) -> None:
        """Let a run be stored in the mesh before earlier parcels, if all of it has arrived."""
        arrived = last <= lane.head.parcels or lane.early.numbers.leading(first, last) > last - first
        if arrived and last - first < RUN_MAX:
            rows = ((lane.key, number) for number in range(max(first, lane.done + 1), last + 1))
            self._db.executemany("INSERT OR IGNORE INTO overtaking VALUES (?, ?, 0)", rows)

    def add_piece(self, lane: Lane, number: int, data: bytes) -> None:
        """Keep the next bytes of the parcel that is arriving."""
        begun = lane.early.begun
        self._db.execute("INSERT OR REPLACE INTO pieces VALUES (?, ?, ?)", (lane.key, begun.size_bytes, data))
        lane.early.begun = Begun(number, begun.size_bytes + len(data), zlib.crc32(data, begun.crc))

    def take_pieces(self, lane: Lane) -> bytes:
        """Remove and return the bytes that `add_piece` has kept."""
        if not lane.early.begun.number:
            return b""
        rows = self._db.execute(
            "SELECT data FROM pieces WHERE lane = ? ORDER BY start", (lane.key,)
        ).fetchall()
        self._db.execute("DELETE FROM pieces WHERE lane = ?", (lane.key,))
        lane.early.begun = Begun()
        return b"".join(data for (data,) in rows)

    def hold(self, lane: Lane, number: int, parcel: Parcel) -> None:
        """Add a parcel that has arrived, as an early one."""
        self._db.execute("INSERT INTO parcels VALUES (?, ?, 0, NULL, ?)", (lane.key, number, encode(parcel)))
        lane.early.add(number, parcel)

    def _release(self, lane: Lane, number: int) -> Parcel:
        """Return the first early parcel, which is then not early any more."""
        parcel = self.parcel(lane, number)
        lane.early.remove_first(parcel)
        return parcel

    def close_up(self, lane: Lane) -> None:
        """Move the head over the early parcels that follow it."""
        while lane.early.first == lane.head.parcels + 1:
            self.append(lane, self._release(lane, lane.head.parcels + 1))

    def _has_overtaken(self, lane: Lane, number: int) -> bool:
        query = "SELECT 1 FROM overtaking WHERE lane = ? AND number = ? AND stored"
        return self._db.execute(query, (lane.key, number)).fetchone() is not None

    def unstored(self, lane: Lane) -> int | None:
        """Return the number of the next parcel to store in the mesh.

        Those that overtake come first, as they arrived.
        """
        while lane.done < lane.head.parcels and self._has_overtaken(lane, lane.done + 1):
            lane.done += 1
        query = "SELECT number FROM overtaking WHERE lane = ? AND stored = 0 ORDER BY rowid LIMIT 1"
        if row := self._db.execute(query, (lane.key,)).fetchone():
            return int(row[0])
        return lane.done + 1 if lane.done < lane.head.parcels else None

    def joined(self, lane: Lane, first: int) -> tuple[range, Parcel]:
        """Return a parcel from `unstored`, joined with those that can share its batch in the mirror,
        and their numbers.

        A voucher is several times a small frame, so a backlog would otherwise take much more space
        there than here.
        """
        parcels = [self.parcel(lane, first)]
        size_bytes = len(parcels[0].frames)
        is_next = first == lane.done + 1 and _is_well_formed(parcels[0])
        for number in range(first + 1, lane.head.parcels + 1) if is_next else ():
            parcel = self.parcel(lane, number)
            size_bytes += len(parcel.frames)
            fits = size_bytes <= JOINED_BYTES_MAX and parcel.voucher == parcels[0].voucher
            if not fits or self._has_overtaken(lane, number) or not _is_well_formed(parcel):
                break
            parcels.append(parcel)
        events = sum(parcel.events for parcel in parcels)
        frames = b"".join(parcel.frames for parcel in parcels)
        return range(first, first + len(parcels)), Parcel(events, parcels[0].voucher, frames)

    def stored(self, lane: Lane, number: int) -> None:
        """Record that a parcel is in the mesh's store."""
        self._db.execute("UPDATE overtaking SET stored = 1 WHERE lane = ? AND number = ?", (lane.key, number))
        if number == lane.done + 1 and number <= lane.head.parcels:
            lane.done = number

    def store_again(self, lane: Lane) -> None:
        """Record that the mesh's store has none of the parcels. Only the early ones still overtake."""
        self._db.execute(
            "DELETE FROM overtaking WHERE lane = ? AND number <= ?", (lane.key, lane.head.parcels)
        )
        self._db.execute("UPDATE overtaking SET stored = 0 WHERE lane = ?", (lane.key,))
        lane.done = lane.floor.parcels
        lane.entries = []

    def restart(self, lane: Lane, lane_id: bytes, floor: Mark) -> int:
        """Go on from a mark.

        Only early parcels behind it stay, if the chain is the same.
        Return the events that overtook before it.
        """
        last = floor.parcels if lane_id == lane.id else 2**62
        events = 0
        while (number := lane.early.first) is not None and number <= last:
            parcel = self._release(lane, number)
            events += parcel.events if lane_id == lane.id and self._has_overtaken(lane, number) else 0
        self._remove(lane, last)
        lane.id = lane_id
        lane.floor = floor
        lane.head = floor
        lane.done = floor.parcels
        return events

    def _remove(self, lane: Lane, last: int) -> None:
        self._db.execute("DELETE FROM parcels WHERE lane = ? AND number <= ?", (lane.key, last))
        self._db.execute("DELETE FROM overtaking WHERE lane = ? AND number <= ?", (lane.key, last))
        self._db.execute("DELETE FROM runs WHERE lane = ? AND high <= ?", (lane.key, last))

    def rechain(self, lane: Lane) -> None:
        """Compute the marks anew from the parcels.

        Otherwise the ends could never agree about a damaged one.
        """
        last = lane.head.parcels
        lane.head = lane.floor
        for number in range(lane.floor.parcels + 1, last + 1):
            self._append(lane, self.parcel(lane, number), self.entry(lane, number)[1])

    def prune(self, lane: Lane, before_ms: int, retention_bytes: int) -> None:
        """Remove the oldest parcels beyond the limits.

        Only its age removes an undelivered one, and only at the sender.
        """
        last = lane.head.parcels if lane.outgoing else lane.done
        for number in range(lane.floor.parcels + 1, min(last, lane.floor.parcels + PRUNED_MAX) + 1):
            mark, at_ms = self.entry(lane, number)
            delivered = not lane.outgoing or number <= lane.theirs.parcels
            excess = delivered and lane.head.size_bytes - lane.floor.size_bytes > retention_bytes
            if not excess and (lane.latest or at_ms >= before_ms):
                return
            self._remove(lane, number)
            lane.floor = mark

    def waiting_bytes(self) -> int:
        """Return the size of the parcels that have arrived, and are early or not in the mesh's store yet."""
        return sum(
            lane.head.size_bytes - self.stored_mark(lane).size_bytes + lane.early.size_bytes
            for lane in self.incoming.values()
        )

    def make_room(self, limit_bytes: int, wanted_bytes: int) -> None:
        """Free about `wanted_bytes`, as far as the incoming lanes exceed a limit.

        Only stored parcels go, from the largest lanes.
        """
        lanes = self.incoming.values()
        excess_bytes = min(wanted_bytes, sum(lane.size_bytes for lane in lanes) - limit_bytes)
        while excess_bytes > 0 and (stored := [lane for lane in lanes if lane.done > lane.floor.parcels]):
            largest = max(stored, key=lambda lane: lane.size_bytes)
            mark, _ = self.entry(largest, largest.floor.parcels + 1)
            excess_bytes -= mark.size_bytes - largest.floor.size_bytes
            self._remove(largest, mark.parcels)
            largest.floor = mark

    def commit(self) -> None:
        """Write all changes to the disk, those of lanes and totals too."""
        for lane in self.lanes:
            self._save("INSERT OR REPLACE INTO lanes VALUES (?, ?)", lane.key, encode(lane))
        totals = self.totals
        has_changed = self._db.total_changes != self._committed_changes or encode(totals) != self._saved[0]
        if self._clock is not None and (has_changed or self._clock() > totals.clock_ms + CLOCK_SAVED_MS):
            totals.clock_ms = self._clock()
            totals.saved_ms = time.time_ns() // 1_000_000
        self._save("INSERT OR REPLACE INTO totals VALUES (?, ?)", 0, encode(totals))
        self._db.commit()
        self._committed_changes = self._db.total_changes
        for watcher in self.watchers if has_changed else ():
            watcher()

    def _save(self, query: str, key: int, state: bytes) -> None:
        if self._saved.get(key) != state:
            self._db.execute(query, (key, state))
            self._saved[key] = state


@contextlib.contextmanager
def open_journal(path: Path) -> Generator[LinkJournal]:
    """Open or create a journal. What is not committed at the end of the block is discarded.

    :raises StoreUnavailable: if the disk is full or fails, also within the block
    :raises StoreDamaged: if the file is damaged
    """
    fix = "remove it; the link fills it again from this mesh's store and from the other site"
    with typed_errors(path, if_damaged=fix), contextlib.closing(connect(path, Format.LINK_JOURNAL)) as db:
        yield LinkJournal(db)
