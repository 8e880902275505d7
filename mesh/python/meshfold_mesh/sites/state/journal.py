"""The SQLite journal of one end of a link: its bundles, and the offsets of each channel.

Its ages follow a clock that runs only while the endpoint does, because a machine without a battery clock
starts with any time.
"""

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
from meshfold_core.ports.invariants import register_invariants
from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.disk.sqlite import connect, typed_errors
from meshfold_mesh.durable.entry import is_statement, unpack
from meshfold_mesh.durable.reading.home_position import START, HomePosition
from meshfold_mesh.sites.messages import Bundle, ChannelOffset, PartialBundle, StoredTotals
from meshfold_mesh.sites.rules import Budget
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.chunk_runs import RUN_MAX
from meshfold_security import Header

__all__ = ("CHANNELS_MAX", "LinkJournal", "LinkTotals", "StatedProgress", "open_journal")

#: The maximum routes in each direction.
CHANNELS_MAX: Final = 256
#: The maximum bundles of a channel that one `prune` call removes.
PRUNED_MAX: Final = 1024
#: The journal's clock is saved with each change, and otherwise after this time.
CLOCK_SAVED_MS: Final = 600 * 1000
#: The maximum frame bytes that `joined` combines into one bundle.
JOINED_BYTES_MAX: Final = 32 * 1024
_SETUP: Final = """
CREATE TABLE IF NOT EXISTS channels (key INTEGER PRIMARY KEY, state BLOB);
CREATE TABLE IF NOT EXISTS bundles (
    channel INT, number INT, at_ms INT, mark BLOB, bundle BLOB, PRIMARY KEY (channel, number)
);
CREATE TABLE IF NOT EXISTS overtaking (channel INT, number INT, stored INT, PRIMARY KEY (channel, number));
CREATE INDEX IF NOT EXISTS unstored ON overtaking (channel, stored);
CREATE TABLE IF NOT EXISTS runs (channel INT, low INT, high INT, PRIMARY KEY (channel, high));
CREATE TABLE IF NOT EXISTS fragments (channel INT, start INT, data BLOB, PRIMARY KEY (channel, start));
CREATE TABLE IF NOT EXISTS route_statements (channel INTEGER PRIMARY KEY, bundle BLOB);
CREATE TABLE IF NOT EXISTS totals (key INTEGER PRIMARY KEY, state BLOB);
"""
_CHANNEL: Final = Codec("link.channel", Channel)
_BUNDLE: Final = Codec("link.bundle", Bundle)
_OFFSET: Final = Codec("link.channel_offset", ChannelOffset)


class StatedProgress(msgspec.Struct, array_like=True):
    """The sum of the peer's `CompleteUntil` messages about one origin."""

    until: HomePosition = START
    routes: dict[str, int | None] = {}


class LinkTotals(msgspec.Struct):
    """The metrics of one end, accumulated across restarts."""

    #: all bytes sent, the frame bytes sent for the first time, and the retransmitted bytes
    sent_bytes: int = 0
    frame_bytes: int = 0
    repair_bytes: int = 0
    received_bytes: int = 0
    #: how often the ends disagreed about a channel, and how often a route was stored again after the store
    #: lost data
    resets: int = 0
    refills: int = 0
    #: rejected messages by reason
    rejected: dict[str, int] = {}
    #: the number of the current budget period, and the bytes sent in it
    period: int = 0
    spent_bytes: int = 0
    their_budget: Budget | None = None
    heard_ms: int = 0
    #: whether the peer last reported that one of its channels lags
    sender_lagging: bool = False
    #: whether the peer is not responding
    offline: bool = False
    #: by subject: the problems of this end, and those that the peer reported
    problems: dict[str, str] = {}
    their_problems: dict[str, str] = {}
    #: the journal's clock and the wall clock at the last save
    clock_ms: int = 0
    saved_ms: int = 0
    #: by origin
    progress: dict[str, StatedProgress] = {}

    def reject(self, reason: str) -> None:
        """Count a rejected message."""
        self.rejected[reason] = self.rejected.get(reason, 0) + 1


_TOTALS: Final = Codec("link.totals", LinkTotals)


def _is_well_formed(bundle: Bundle) -> bool:
    try:
        for frame in unpack(bundle.frames):
            Header.parse(frame)
    except FrameRejected:
        return False
    return bool(bundle.entries and bundle.home_entries)


def _has_route_statement(bundle: Bundle) -> bool:
    """A statement has a voucher of its own, and so a bundle."""
    try:
        return not bundle.events and is_statement(Header.parse(unpack(bundle.frames)[0]))
    except FrameRejected:
        return False


class LinkJournal:
    """The journal of one end. Changes become durable atomically at `commit`.

    After an error, the journal must be reopened. Ages are measured on the journal's own clock, which advances
    only while the end runs, so a jump of the wall clock does not expire anything.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript(_SETUP)
        # Open a transaction, so that a reader sees a consistent snapshot while the link keeps running.
        db.execute("BEGIN")
        self._saved: dict[int, bytes] = dict(db.execute("SELECT key, state FROM channels").fetchall())
        channels = [_CHANNEL.decode(state) for state in self._saved.values()]
        self.outgoing = {channel.route: channel for channel in channels if channel.outgoing}
        self.incoming = {channel.route: channel for channel in channels if not channel.outgoing}
        (self._saved[0],) = db.execute("SELECT state FROM totals").fetchone() or (
            _TOTALS.encode(LinkTotals()),
        )
        self.totals = _TOTALS.decode(self._saved[0])
        self._clock: Callable[[], int] | None = None
        self._committed_changes = db.total_changes
        #: callbacks that run after each commit that changed something
        self.watchers: list[Callable[[], None]] = []
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert the limits, and the order of each channel's offsets."""
        assert max(len(self.outgoing), len(self.incoming)) <= CHANNELS_MAX, "too many channels"
        keys = sorted(channel.key for channel in self.channels)
        assert keys == list(range(1, len(keys) + 1)), "the keys of the channels are not consecutive"
        assert self._saved.keys() <= {0, *keys}, "a saved channel is missing"
        for channel in self.channels:
            floor = channel.floor
            head = channel.head
            is_before = floor.bundles < head.bundles and floor.size_bytes < head.size_bytes
            assert floor == head or is_before, f"the floor of {channel.route} is after its head"
        for route, channel in self.incoming.items():
            early = channel.early
            channel.contents.check_invariants()
            assert channel.floor.bundles <= channel.done, f"an unstored bundle of {route} was removed"
            assert channel.done <= channel.head.bundles, f"a missing bundle of {route} counts as stored"
            if early.first is None:
                assert early.events == early.size_bytes == 0, f"{route} counts early bundles that it lacks"
            else:
                assert early.first > channel.head.bundles, f"an early bundle of {route} is in the hash chain"

    def run_clock(self, mono_ms: Callable[[], int]) -> None:
        """Advance the journal's clock with the given monotonic clock from now on."""
        offset_ms = (self.totals.clock_ms if self._clock is None else self._clock()) - mono_ms()
        self._clock = lambda: mono_ms() + offset_ms

    @property
    def now_ms(self) -> int:
        """The journal's clock. Without `run_clock`, this is an estimate that is only suitable for reports."""
        if self._clock is not None:
            return self._clock()
        return self.totals.clock_ms + max(0, time.time_ns() // 1_000_000 - self.totals.saved_ms)

    @property
    def channels(self) -> list[Channel]:
        """The channels of both directions."""
        return [*self.outgoing.values(), *self.incoming.values()]

    def add_channel(self, route: str, channel_id: bytes, *, outgoing: bool, latest: bool) -> Channel:
        """Return a new, empty channel."""
        channel = Channel(len(self.channels) + 1, route, outgoing, channel_id, latest)
        (self.outgoing if outgoing else self.incoming)[route] = channel
        return channel

    def append(self, channel: Channel, bundle: Bundle) -> None:
        """Append a bundle after the head."""
        self._append(channel, bundle, self.totals.clock_ms if self._clock is None else self._clock())

    def _append(self, channel: Channel, bundle: Bundle, at_ms: int) -> None:
        head = channel.head.after(bundle)
        row = channel.key, head.bundles, at_ms, _OFFSET.encode(head), _BUNDLE.encode(bundle)
        self._db.execute("INSERT OR REPLACE INTO bundles VALUES (?, ?, ?, ?, ?)", row)
        channel.head = head

    def _row(self, query: str, channel: Channel, number: int) -> tuple[bytes, int]:
        row: tuple[bytes, int] | None = self._db.execute(query, (channel.key, number)).fetchone()
        if row is None:
            raise sqlite3.DatabaseError(f"bundle {number} of {channel.route} is missing")
        return row

    def bundle(self, channel: Channel, number: int) -> Bundle:
        """Return a bundle after the floor."""
        row = self._row("SELECT bundle, at_ms FROM bundles WHERE channel = ? AND number = ?", channel, number)
        return _BUNDLE.decode(row[0])

    def entry(self, channel: Channel, number: int) -> tuple[ChannelOffset, int]:
        """Return the offset of a bundle after the floor, and the journal time at which it was added."""
        row = self._row("SELECT mark, at_ms FROM bundles WHERE channel = ? AND number = ?", channel, number)
        return _OFFSET.decode(row[0]), row[1]

    def keep_route_statement(self, channel: Channel, number: int, bundle: Bundle) -> None:
        """If a new bundle has the newest route statement, keep a copy that does not expire."""
        if number > channel.route_statement and _has_route_statement(bundle):
            row = channel.key, _BUNDLE.encode(bundle)
            self._db.execute("INSERT OR REPLACE INTO route_statements VALUES (?, ?)", row)
            channel.route_statement = number

    def route_statement(self, channel: Channel) -> Bundle | None:
        """Return that copy."""
        query = "SELECT bundle FROM route_statements WHERE channel = ?"
        row = self._db.execute(query, (channel.key,)).fetchone()
        return None if row is None else _BUNDLE.decode(row[0])

    def contradicts(self, channel: Channel, mark: ChannelOffset) -> bool:
        """Return whether this end has different totals or a different hash at that bundle number."""
        if channel.floor.bundles < mark.bundles <= channel.head.bundles:
            return mark != self.entry(channel, mark.bundles)[0]
        return mark.bundles == channel.floor.bundles and mark != channel.floor

    def stored_offset(self, channel: Channel) -> ChannelOffset:
        """Return the offset up to which an incoming channel is in this mesh's store."""
        return self.entry(channel, channel.done)[0] if channel.done > channel.floor.bundles else channel.floor

    def stored_totals(self, channel: Channel) -> StoredTotals:
        """Return how much of a channel the receiving mesh has stored, and how much of that it still has."""
        if channel.outgoing:
            return channel.held
        stored = self.stored_offset(channel)
        contents = channel.contents
        return StoredTotals(
            stored.bundles, stored.events, contents.readable, contents.lost, contents.retention
        )

    def lag_ms(self, channel: Channel) -> int:
        """Return how long the oldest bundle has waited for a receipt, or to be stored in this mesh."""
        now_ms = self.now_ms
        oldest = (
            max(channel.theirs.bundles, channel.floor.bundles) if channel.outgoing else channel.done
        ) + 1
        since_ms = self.entry(channel, oldest)[1] if oldest <= channel.head.bundles else now_ms
        if not channel.outgoing and channel.head.bundles < channel.theirs.bundles:
            since_ms = min(since_ms, channel.statement.since_ms)
        return max(0, now_ms - since_ms)

    def end_run(self, channel: Channel, length: int) -> None:
        """Record that the last `length` bundles form one run."""
        if length > 1:
            last = channel.head.bundles
            self._db.execute("INSERT INTO runs VALUES (?, ?, ?)", (channel.key, last - length + 1, last))

    def run_of(self, channel: Channel, number: int) -> tuple[int, int] | None:
        """Return the first and last number of an outgoing bundle's run, or None while the run is open."""
        if number > channel.head.bundles - channel.open_run.bundles:
            return None
        query = "SELECT low, high FROM runs WHERE channel = ? AND high >= ? ORDER BY high LIMIT 1"
        run: tuple[int, int] | None = self._db.execute(query, (channel.key, number)).fetchone()
        return run if run is not None and run[0] <= number else (number, number)

    def overtake(self, channel: Channel, first: int, last: int) -> None:
        """Allow a run to be stored ahead of earlier bundles, if the whole run has arrived."""
        arrived = last <= channel.head.bundles or channel.early.numbers.leading(first, last) > last - first
        if arrived and last - first < RUN_MAX:
            rows = ((channel.key, number) for number in range(max(first, channel.done + 1), last + 1))
            self._db.executemany("INSERT OR IGNORE INTO overtaking VALUES (?, ?, 0)", rows)

    def add_fragment(self, channel: Channel, number: int, data: bytes) -> None:
        """Save the next fragment of the bundle that is arriving."""
        begun = channel.early.begun
        self._db.execute(
            "INSERT OR REPLACE INTO fragments VALUES (?, ?, ?)", (channel.key, begun.size_bytes, data)
        )
        channel.early.begun = PartialBundle(number, begun.size_bytes + len(data), zlib.crc32(data, begun.crc))

    def take_fragments(self, channel: Channel) -> bytes:
        """Remove and return the bytes that `add_fragment` has saved."""
        if not channel.early.begun.number:
            return b""
        rows = self._db.execute(
            "SELECT data FROM fragments WHERE channel = ? ORDER BY start", (channel.key,)
        ).fetchall()
        self._db.execute("DELETE FROM fragments WHERE channel = ?", (channel.key,))
        channel.early.begun = PartialBundle()
        return b"".join(data for (data,) in rows)

    def hold(self, channel: Channel, number: int, bundle: Bundle) -> None:
        """Add a received bundle to the early bundles."""
        self._db.execute(
            "INSERT INTO bundles VALUES (?, ?, 0, NULL, ?)", (channel.key, number, _BUNDLE.encode(bundle))
        )
        channel.early.add(number, bundle)

    def _release(self, channel: Channel, number: int) -> Bundle:
        """Remove the first bundle from the early bundles, and return it."""
        bundle = self.bundle(channel, number)
        channel.early.remove_first(bundle)
        return bundle

    def close_up(self, channel: Channel) -> None:
        """Advance the head over the early bundles that directly follow it."""
        while channel.early.first == channel.head.bundles + 1:
            self.append(channel, self._release(channel, channel.head.bundles + 1))

    def _has_overtaken(self, channel: Channel, number: int) -> bool:
        query = "SELECT 1 FROM overtaking WHERE channel = ? AND number = ? AND stored"
        return self._db.execute(query, (channel.key, number)).fetchone() is not None

    def unstored(self, channel: Channel) -> int | None:
        """Return the number of the next bundle to store in the mesh.

        Overtaking bundles come first, in order of arrival.
        """
        while channel.done < channel.head.bundles and self._has_overtaken(channel, channel.done + 1):
            channel.done += 1
        query = "SELECT number FROM overtaking WHERE channel = ? AND stored = 0 ORDER BY rowid LIMIT 1"
        if row := self._db.execute(query, (channel.key,)).fetchone():
            return int(row[0])
        return channel.done + 1 if channel.done < channel.head.bundles else None

    def joined(self, channel: Channel, first: int) -> tuple[range, Bundle]:
        """Join a bundle from `unstored` with the following ones that can share its batch in the mirror.

        Return their numbers and the joined bundle. A voucher is several times larger than a small frame, so
        without joining, a backlog would need much more space in the mirror than in the journal.
        """
        bundles = [self.bundle(channel, first)]
        size_bytes = len(bundles[0].frames)
        is_next = first == channel.done + 1 and _is_well_formed(bundles[0])
        for number in range(first + 1, channel.head.bundles + 1) if is_next else ():
            bundle = self.bundle(channel, number)
            size_bytes += len(bundle.frames)
            fits = size_bytes <= JOINED_BYTES_MAX and bundle.voucher == bundles[0].voucher
            if not fits or self._has_overtaken(channel, number) or not _is_well_formed(bundle):
                break
            bundles.append(bundle)
        events = sum(bundle.events for bundle in bundles)
        frames = b"".join(bundle.frames for bundle in bundles)
        entries = b"".join(bundle.entries for bundle in bundles)
        return range(first, first + len(bundles)), Bundle(events, bundles[0].voucher, frames, entries)

    def stored(self, channel: Channel, number: int) -> None:
        """Record that a bundle is in the mesh's store."""
        self._db.execute(
            "UPDATE overtaking SET stored = 1 WHERE channel = ? AND number = ?", (channel.key, number)
        )
        if number == channel.done + 1 and number <= channel.head.bundles:
            channel.done = number

    def store_again(self, channel: Channel) -> None:
        """Record that the mesh's store has lost all bundles. Only the early bundles still overtake."""
        self._withdraw(channel, channel.floor)
        self._db.execute(
            "DELETE FROM overtaking WHERE channel = ? AND number <= ?", (channel.key, channel.head.bundles)
        )
        self._db.execute("UPDATE overtaking SET stored = 0 WHERE channel = ?", (channel.key,))
        channel.done = channel.floor.bundles
        channel.entries = []
        channel.position = START

    def _withdraw(self, channel: Channel, floor: ChannelOffset) -> None:
        """Stop counting the stored events after an offset as readable, because they will be stored again."""
        query = "SELECT number FROM overtaking WHERE channel = ? AND number > ? AND stored"
        overtaken = self._db.execute(query, (channel.key, channel.done)).fetchall()
        events = self.stored_offset(channel).events - floor.events
        events += sum(self.bundle(channel, number).events for (number,) in overtaken)
        channel.contents.withdraw(max(0, events), floor.bundles)

    def discard(self, channel: Channel, last: int) -> None:
        """Remove the stored bundles up to a number, so that a refill does not bring their events back."""
        if channel.floor.bundles < (last := min(last, channel.done)):
            channel.floor = self.entry(channel, last)[0]
            self._remove(channel, last)

    def restart(self, channel: Channel, channel_id: bytes, floor: ChannelOffset) -> int:
        """Continue the channel from `floor`.

        Early bundles after `floor` are retained if the hash chain is unchanged. Return the number of events
        before `floor` that have already overtaken.
        """
        if channel_id != channel.id:
            self._withdraw(channel, floor)
            channel.contents.lost = min(channel.contents.lost, floor.events)
        last = floor.bundles if channel_id == channel.id else 2**62
        events = 0
        while (number := channel.early.first) is not None and number <= last:
            bundle = self._release(channel, number)
            events += (
                bundle.events if channel_id == channel.id and self._has_overtaken(channel, number) else 0
            )
        self._remove(channel, last)
        channel.id = channel_id
        channel.floor = floor
        channel.head = floor
        channel.done = floor.bundles
        return events

    def _remove(self, channel: Channel, last: int) -> None:
        self._db.execute("DELETE FROM bundles WHERE channel = ? AND number <= ?", (channel.key, last))
        self._db.execute("DELETE FROM overtaking WHERE channel = ? AND number <= ?", (channel.key, last))
        self._db.execute("DELETE FROM runs WHERE channel = ? AND high <= ?", (channel.key, last))

    def rechain(self, channel: Channel) -> None:
        """Recompute the offsets from the bundles.

        Without this, the ends could never agree after a bundle is damaged.
        """
        last = channel.head.bundles
        channel.head = channel.floor
        for number in range(channel.floor.bundles + 1, last + 1):
            self._append(channel, self.bundle(channel, number), self.entry(channel, number)[1])

    def prune(self, channel: Channel, before_ms: int, retention_bytes: int) -> None:
        """Remove the oldest bundles that exceed the limits.

        An undelivered bundle is removed only because of its age, and only on the sender. If that is the
        newest route statement, it is appended again.
        """
        last = channel.head.bundles if channel.outgoing else channel.done
        for number in range(channel.floor.bundles + 1, min(last, channel.floor.bundles + PRUNED_MAX) + 1):
            mark, at_ms = self.entry(channel, number)
            delivered = not channel.outgoing or number <= channel.theirs.bundles
            excess = delivered and channel.head.size_bytes - channel.floor.size_bytes > retention_bytes
            if not excess and (channel.latest or at_ms >= before_ms):
                return
            self._remove(channel, number)
            channel.floor = mark
            is_needed = number == channel.route_statement and not delivered
            if is_needed and (kept := self.route_statement(channel)) is not None:
                self.append(channel, kept)
                self.end_run(channel, channel.open_run.add(()))
                channel.route_statement = channel.head.bundles

    def waiting_bytes(self) -> int:
        """Return the size of the received bundles that are early or not yet in the mesh's store."""
        return sum(
            channel.head.size_bytes - self.stored_offset(channel).size_bytes + channel.early.size_bytes
            for channel in self.incoming.values()
        )

    def make_room(self, limit_bytes: int, wanted_bytes: int) -> None:
        """Free about `wanted_bytes`, but no more than the incoming channels exceed `limit_bytes`.

        Only stored bundles are removed, from the largest channels first.
        """
        channels = self.incoming.values()
        excess_bytes = min(wanted_bytes, sum(channel.size_bytes for channel in channels) - limit_bytes)
        while excess_bytes > 0 and (
            stored := [channel for channel in channels if channel.done > channel.floor.bundles]
        ):
            largest = max(stored, key=lambda channel: channel.size_bytes)
            mark, _ = self.entry(largest, largest.floor.bundles + 1)
            excess_bytes -= mark.size_bytes - largest.floor.size_bytes
            self._remove(largest, mark.bundles)
            largest.floor = mark

    def commit(self) -> None:
        """Write all changes to disk, including those of the channels and the totals."""
        for channel in self.channels:
            self._save("INSERT OR REPLACE INTO channels VALUES (?, ?)", channel.key, _CHANNEL.encode(channel))
        totals = self.totals
        has_changed = (
            self._db.total_changes != self._committed_changes or _TOTALS.encode(totals) != self._saved[0]
        )
        if self._clock is not None and (has_changed or self._clock() > totals.clock_ms + CLOCK_SAVED_MS):
            totals.clock_ms = self._clock()
            totals.saved_ms = time.time_ns() // 1_000_000
        self._save("INSERT OR REPLACE INTO totals VALUES (?, ?)", 0, _TOTALS.encode(totals))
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
    """Open or create a journal. Uncommitted changes are discarded at the end of the block.

    :raises StoreUnavailable: if the disk is full or fails, also within the block
    :raises StoreDamaged: if the file is damaged
    """
    fix = "remove it; the link fills it again from this mesh's store and from the other site"
    with typed_errors(path, if_damaged=fix), contextlib.closing(connect(path, Format.LINK_JOURNAL)) as db:
        yield LinkJournal(db)
