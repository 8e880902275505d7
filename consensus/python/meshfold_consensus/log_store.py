"""`LogStore`: the entries, vote and snapshot of one voter, on disk.

All calls block; use it from one thread at a time.

The records of the database `log.db` are the hard state, the snapshot, and the entries after it.
Each change is one transaction, which is then noted in the `CommitMarker`.

- Nothing is acknowledged before both are synced.
- After a failed sync, the content of the disk is unknown.
  The store then accepts no writes until it is opened again (`poisoned`).
- If the disk is full, the store stays as it was.
- An acknowledged index is never used again, because indexes are fencing tokens.
  This also holds after a recovery that discards entries.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import struct
from collections.abc import Callable, Generator, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import msgpack

from meshfold_consensus.commit_marker import Commit, CommitMarker
from meshfold_consensus.entries import Entry, Kind, Snapshot
from meshfold_consensus.log_database import LogDatabase, Unreadable, WriteRefused
from meshfold_core.errors import ConfigError, StoreDamaged
from meshfold_core.files import sync_path

__all__ = ("DATABASE", "MARKER", "SHARED", "LogStore", "Owner")

DATABASE: Final = "log.db"
#: A backup of a running voter copies the files in the order of their names. This one must come first.
MARKER: Final = "acknowledged"
#: An empty file. It says that other voters rely on this log,
#: so that no recovery may discard its entries or its vote.
SHARED: Final = "shared"
_LEAVE_OUT: Final = (
    "restore the file, or leave this voter out: the others have all entries,"
    " and continue as long as they are a majority"
)
#: How many indexes a recovery skips if it is unknown which ones were acknowledged.
UNKNOWN_INDEXES: Final = 1 << 20
#: The position of the first entry among the records.
_ENTRIES: Final = 2
#: What an entry counts in `log_bytes` besides its data.
_ENTRY_BYTES: Final = 25


@dataclass(frozen=True, slots=True)
class Owner:
    """The voter to which a log belongs.

    No other voter may use the log, because votes and acknowledgements are promises.

    :param node: the id of the voter, not 0
    :param founders: the first voters of its group; None if the voters have changed since
    :param names: returns the name of a voter for its id, for messages
    """

    node: int
    founders: Sequence[int] | None
    names: Callable[[int], str]

    @property
    def fingerprint(self) -> int:
        """An 8-byte hash of the founders."""
        founders = sorted(self.founders or ())
        packed = struct.pack(f">{len(founders)}Q", *founders)
        return int.from_bytes(hashlib.blake2b(packed, digest_size=8).digest(), "big")


class HardState(NamedTuple):
    """What must be durable besides the entries and the snapshot."""

    #: as in `Commit`; 0 if nothing has been written yet
    generation: int = 0
    term: int = 0
    #: the id of the voter that got this voter's vote in `term`; 0 if none did
    vote: int = 0
    #: id of the voter that owns the log, and fingerprint of the group's founders; 0 if not known
    node: int = 0
    founders: int = 0


def _lock(folder: Path, holder: str) -> int:
    """Create the folder, lock it against other processes, and return the descriptor of the lock."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock = os.open(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(lock, 0)
        os.pwrite(lock, f"process {os.getpid()} ({holder})".encode(), 0)
    except BlockingIOError:
        other = os.pread(lock, 200, 0).decode(errors="replace") or "unknown"
        os.close(lock)
        raise ConfigError(
            f"the control log in {folder} is open in another process: {other}",
            fix="stop that process first, or choose another folder",
            item=str(folder),
            holder=other,
        ) from None
    except OSError:
        os.close(lock)
        raise
    return lock


def _entry_records(position: int, entries: Sequence[Entry]) -> dict[int, bytes]:
    rows = ((entry.index, entry.term, entry.kind, entry.data) for entry in entries)
    return dict(enumerate(map(msgpack.encode, rows), _ENTRIES + position))


def _size(entries: Sequence[Entry]) -> int:
    return sum(_ENTRY_BYTES + len(entry.data) for entry in entries)


class LogStore:
    """The durable state of a voter.

    Every method may raise OSError. The store is then unusable if `poisoned` is set.
    """

    def __init__(self, folder: Path, *, owner: Owner | None = None, recover_to: int | None = None) -> None:
        """Lock the folder and read the log. Both are created if they do not exist.

        :param owner: the expected owner, which is stored in a new log; None accepts the log of any voter
        :param recover_to: after reported damage: read only up to this index. Call `finish_recovery` next
        :raises StoreDamaged: if acknowledged data is damaged; the message names the file and what to do
        :raises ConfigError: if the log is open in another process, belongs to another voter or group, a file
            cannot be opened or read, or `recover_to` is given for a log that other voters rely on
        """
        self._folder = folder
        self._database = LogDatabase(folder / DATABASE)
        self._lock: int | None = None
        self.poisoned: str | None = None
        self.hard = HardState()
        self.snapshot: Snapshot | None = None
        self.entries: list[Entry] = []
        #: the size of the entries
        self.log_bytes = 0
        try:
            self._lock = _lock(folder, "recover" if owner is None else owner.names(owner.node))
            self._shared = (folder / SHARED).exists()
            self._marker = CommitMarker(folder / MARKER)
            if recover_to is None:
                self._open(owner)
            else:
                self._begin_recovery(recover_to)
        except BaseException as error:
            self._database.close(keep_wal=True)
            self.close()
            if isinstance(error, OSError):
                raise ConfigError(
                    f"cannot use the control log in {folder}: {error.strerror}", item=str(folder)
                ) from error
            raise

    @property
    def last_index(self) -> int:
        """The index of the last entry."""
        return self.entries[-1].index if self.entries else self.base_index

    @property
    def base_index(self) -> int:
        """The index of the snapshot; 0 if there is none."""
        return self.snapshot.index if self.snapshot is not None else 0

    @property
    def _commit(self) -> Commit:
        return Commit(self.hard.generation, self.last_index, self.hard.term)

    @property
    def _highest_term(self) -> int:
        last = self.entries[-1] if self.entries else self.snapshot
        return max(self.hard.term, last.term if last else 0)

    def _read(self) -> StoreDamaged | None:
        """Load all that is readable. Return the damage, if there is any."""
        acknowledged = self._marker.newest
        try:
            self._database.open(create=acknowledged in (None, Commit()))
            for position, record in enumerate(self._database.read()):
                fields = msgpack.decode(record)
                if position == 0:
                    self.hard = HardState(*fields)
                elif position == 1:
                    self.snapshot = Snapshot(*fields) if fields else None
                else:
                    self._load_entry(*fields)
        except Unreadable as error:
            return self._damaged(DATABASE, f"is damaged: {error}")
        self.log_bytes = _size(self.entries)
        if acknowledged is not None and self._commit < acknowledged:
            return self._damaged(DATABASE, "is damaged: acknowledged changes are missing")
        # A slot is written after its transaction. So if a power failure tore it, the database is ahead of
        # the other slot. Otherwise the invalid slot may have acknowledged a transaction that is lost.
        is_ahead = acknowledged is not None and self._commit > acknowledged
        if self.hard.generation and not self._marker.is_intact and not is_ahead:
            return self._damaged(
                MARKER, "is lost or damaged, so it is unknown which entries were acknowledged"
            )
        return None

    def _load_entry(self, index: int, term: int, kind: int, data: bytes) -> None:
        if index != self.last_index + 1 or (self.entries and term < self.entries[-1].term):
            raise Unreadable("an entry is out of sequence")
        self.entries.append(Entry(index, term, Kind(kind), data))

    def _damaged(self, name: str, what: str) -> StoreDamaged:
        fix = "restore the folder from a backup"
        if self.snapshot is not None:
            fix += (
                f", or keep only the readable entries: meshfold recover {self._folder}"
                f" --recover-to {self.last_index}"
            )
        path = str(self._folder / name)
        return StoreDamaged(f"{path} {what}", fix=_LEAVE_OUT if self._shared else fix, path=path, offset=0)

    def _open(self, owner: Owner | None) -> None:
        is_new = self._marker.newest is None and not self._database.path.exists()
        if is_new and owner is not None and len(owner.founders or ()) != 1:
            # Before the database exists, so that nobody takes it for that of a single voter.
            self.mark_shared()
        if damage := self._read():
            raise damage
        hard = self.hard
        if owner is not None and hard.node:
            self._check_owner(owner)
        elif owner is not None:
            hard = hard._replace(node=owner.node, founders=owner.fingerprint)
        if self._highest_term > hard.term:
            hard = hard._replace(term=self._highest_term, vote=0)
        with self._or_poisoned():
            # After a failed sync, the system may have data in memory only and consider it written.
            # This writes it again.
            self._database.checkpoint()
            if not hard.generation:
                self._marker.write(Commit())
            sync_path(self._folder)
        self._write(hard, {} if hard.generation else {1: msgpack.encode(None)})
        self._acknowledge()

    def _check_owner(self, owner: Owner) -> None:
        hard = self.hard
        if hard.node != owner.node:
            raise ConfigError(
                f"{self._folder} is the control log of {owner.names(hard.node)},"
                f" and not of {owner.names(owner.node)}",
                fix=f"give {owner.names(owner.node)} a folder of its own,"
                " and do not copy the folder of another voter",
                item=str(self._folder),
            )
        if owner.founders is not None and hard.founders != owner.fingerprint:
            raise ConfigError(
                f"{self._folder} is the control log of {owner.names(owner.node)} in a group with"
                " other founders",
                fix="start the voters that the mesh was founded with; `meshfold voter` changes them",
                item=str(self._folder),
            )

    def _begin_recovery(self, last_kept: int) -> None:
        if self._shared:
            raise ConfigError(
                f"{self._folder} is the log of one of several voters, so acknowledged entries cannot"
                " be discarded",
                fix=_LEAVE_OUT,
                item=str(self._folder),
            )
        damage = self._read()
        if self.snapshot is None or (damage and last_kept > self.last_index):
            raise damage or self._damaged(DATABASE, "has no entries")
        acknowledged = self._marker.newest or Commit()
        uncertain = 0 if self._marker.is_intact else UNKNOWN_INDEXES
        self._recovered = Commit(
            max(acknowledged.generation, self.hard.generation) + 1,
            max(acknowledged.last_index, self.last_index) + uncertain,
            max(acknowledged.term, self._highest_term),
        )
        self.entries = [entry for entry in self.entries if entry.index <= last_kept]

    def finish_recovery(self, state: bytes) -> Snapshot:
        """Replace the log by a snapshot with this state, and return that. Close the store afterwards.

        The snapshot has the highest index and term that may have been acknowledged.
        """
        generation, index, term = self._recovered
        hard = self.hard._replace(generation=generation, term=term)
        snapshot = Snapshot(index, term, state)
        with self._or_poisoned():
            self._database.replace_file({0: msgpack.encode(hard), 1: msgpack.encode(astuple(snapshot))})
            sync_path(self._folder)
            self._marker.write(self._recovered)
            sync_path(self._folder)
        return snapshot

    @contextlib.contextmanager
    def _or_poisoned(self) -> Generator[None]:
        if self.poisoned is not None:
            raise OSError(errno.EIO, self.poisoned)
        try:
            yield
        except WriteRefused:
            raise
        except Unreadable as error:
            self.poisoned = str(error)
            raise OSError(errno.EIO, self.poisoned) from error
        except OSError as error:
            self.poisoned = error.strerror or str(error)
            raise

    def _write(self, hard: HardState, records: dict[int, bytes], delete_from: int | None = None) -> None:
        """Commit a transaction that does more than append entries."""
        hard = hard._replace(generation=hard.generation + 1)
        with self._or_poisoned():
            self._database.write({0: msgpack.encode(hard), **records}, delete_from=delete_from)
        self.hard = hard

    def _acknowledge(self) -> None:
        with self._or_poisoned():
            self._marker.write(self._commit)

    def mark_shared(self) -> None:
        """Note that other voters rely on this log.

        Call it before the log names them. It is durable on return.
        """
        if not self._shared:
            (self._folder / SHARED).touch(mode=0o600)
            sync_path(self._folder / SHARED)
            sync_path(self._folder)
            self._shared = True

    def mark_alone(self) -> None:
        """Note that no other voter relies on this log any more."""
        if self._shared:
            (self._folder / SHARED).unlink(missing_ok=True)
            sync_path(self._folder)
            self._shared = False

    def save_vote(self, term: int, vote: int) -> None:
        """Write the term and the vote. They are durable on return."""
        self._write(self.hard._replace(term=term, vote=vote), {})
        self._acknowledge()

    def append(self, entries: Sequence[Entry]) -> None:
        """Append one or more entries. They replace all entries from the index of the first one on.

        On return all of them are durable and acknowledged; if it raises, none of them is acknowledged.

        :raises OSError: if writing failed. If `poisoned` is not set, the store is as it was before
        """
        position = entries[0].index - self.base_index - 1
        records = _entry_records(position, entries)
        if position < len(self.entries):
            self._write(self.hard, records, _ENTRIES + position)
        else:
            with self._or_poisoned():
                self._database.write(records)
        self.log_bytes += _size(entries) - _size(self.entries[position:])
        self.entries[position:] = entries
        self._acknowledge()

    def compact(self, snapshot: Snapshot) -> None:
        """Replace the entries up to the index of a snapshot by the snapshot. Raises as `append`."""
        self.replace(snapshot, [entry for entry in self.entries if entry.index > snapshot.index])

    def replace(self, snapshot: Snapshot, kept: Sequence[Entry]) -> None:
        """Replace everything by a snapshot and the entries after it, in one step. Raises as `append`."""
        self._write(self.hard, {1: msgpack.encode(astuple(snapshot)), **_entry_records(0, kept)}, 0)
        self.snapshot = snapshot
        self.entries = list(kept)
        self.log_bytes = _size(kept)
        self._acknowledge()

    def close(self) -> None:
        """Close the files and release the folder for other processes. Idempotent."""
        self._database.close()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
