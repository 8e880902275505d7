"""The durable storage of one voter: log entries, hard state and snapshot.

All calls block, and only one thread at a time may use a `LogStore`.

The files are `state` (the hard state), `log.<generation>` (the entries after the snapshot) and
`snapshot.<generation>`. Generation 0 has no snapshot. An empty file named `shared` marks a log that belongs
to a group of several voters. A compaction writes the files of the next generation and then stores its number
in the hard state. That single write switches both files, so either the old or the new pair is valid after a
crash.

Invariants:

- Nothing is acknowledged before it is synced.
- After a failed sync, the content of the disk is unknown, so the store is `poisoned` and accepts no writes
  until it is reopened.
- If the disk is full before anything was synced, the store is unchanged.
- An acknowledged index is never reused, even after a recovery that discards entries, because indexes are
  fencing tokens.
"""

import contextlib
import errno
import hashlib
import struct
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Final

from meshfold_consensus.disk import Disk, DiskFile
from meshfold_consensus.hard_state import HardState, HardStateFile
from meshfold_consensus.wal import Entry, Kind, Snapshot, encode_entry, scan
from meshfold_core.errors import ConfigError, StoreDamaged
from meshfold_core.logs import get_logger

__all__ = ("SHARED", "LogStore", "Owner")

log = get_logger("meshfold.consensus")

#: An empty file. It says that other voters rely on this log,
#: so that no recovery may discard its entries or its vote.
SHARED: Final = "shared"
_EXCLUDE_VOTER: Final = (
    "restore the file, or leave this voter out: the other voters have all entries and keep running as long"
    " as they form a majority"
)
#: How many indexes a recovery skips if it is unknown which ones were acknowledged.
UNKNOWN_INDEXES: Final = 1 << 20
_FULL: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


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


class LogStore:
    """The durable state of a voter.

    Every method may raise OSError. The store is then unusable if `poisoned` is set.
    """

    def __init__(
        self, folder: Path, disk: Disk, *, owner: Owner | None = None, recover_to: int | None = None
    ) -> None:
        """Open the log on `disk`, and truncate an incomplete record at its end.

        :param folder: the folder of the log, for messages
        :param owner: the expected owner, which is stored in a new log; None accepts the log of any voter
        :param recover_to: after reported damage: discard the log from this byte offset on
        :raises StoreDamaged: if acknowledged data is damaged; the message names the file and the offset
        :raises ConfigError: if the log belongs to another voter or group, a file cannot be opened or read, or
            `recover_to` is given for a log that other voters rely on
        """
        self._folder = folder
        self._disk = disk
        self.poisoned: str | None = None
        self.snapshot: Snapshot | None = None
        self.entries: list[Entry] = []
        self._ends: list[int] = []
        self._log: DiskFile | None = None
        self._hard: HardStateFile | None = None
        try:
            self._shared = SHARED in disk.names()
            self._hard = HardStateFile(disk.open("state"))
            if owner is not None:
                self._check_owner(owner)
            self._recover(recover_to)
            if owner is not None and self.hard.node == 0:
                self._hard.write(node=owner.node, founders=owner.fingerprint)
        except OSError as error:
            self.close()
            raise ConfigError(
                f"cannot use the control log in {folder}: {error.strerror}", item=str(folder)
            ) from error
        except BaseException:
            self.close()
            raise

    @property
    def hard(self) -> HardState:
        """The current hard state: term, vote and what was acknowledged."""
        assert self._hard is not None
        return self._hard.state

    @property
    def last_index(self) -> int:
        """The index of the last entry, acknowledged or not."""
        return self.entries[-1].index if self.entries else self.base_index

    @property
    def base_index(self) -> int:
        """The index of the snapshot; 0 if there is none."""
        return self.snapshot.index if self.snapshot is not None else 0

    @property
    def log_bytes(self) -> int:
        """The length of the log file, in bytes."""
        return self._ends[-1] if self._ends else 0

    def _check_owner(self, owner: Owner) -> None:
        hard = self.hard
        if hard.node == 0:
            return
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

    def _damaged(self, name: str, offset: int, what: str, fix: str) -> StoreDamaged:
        path = str(self._folder / name)
        return StoreDamaged(
            f"{path} {what}", fix=_EXCLUDE_VOTER if self._shared else fix, path=path, offset=offset
        )

    def _recover(self, recover_to: int | None) -> None:
        assert self._hard is not None
        if recover_to is not None and self._shared:
            raise ConfigError(
                f"{self._folder} is the log of one of several voters, so acknowledged entries cannot"
                " be discarded",
                fix=_EXCLUDE_VOTER,
                item=str(self._folder),
            )
        hard = self.hard
        names = self._disk.names()
        generation = hard.generation if hard.version else self._newest(names)
        log_name = f"log.{generation}"
        snapshot_name = f"snapshot.{generation}"
        if log_name not in names and hard.version > 0:
            raise self._damaged(log_name, 0, "is missing", "restore the folder from a backup")
        self._log = self._disk.open(log_name)
        data = self._log.read()
        if generation > 0:
            self.snapshot = self._read_snapshot(generation)
            if self.snapshot is None:
                raise self._damaged(snapshot_name, 0, "is damaged", "restore the folder from a backup")
        whole = scan(data, self.base_index)
        if recover_to is None:
            self._check_for_damage(generation, data, whole.end, whole.clean)
        else:
            data = data[:recover_to]
            whole = scan(data, self.base_index)
            if not whole.clean and whole.end < min(hard.acked, recover_to):
                raise self._damaged_below(log_name, whole.end, hard.acked)
        self.entries = list(whole.entries)
        self._ends = list(whole.ends)
        self._log.truncate(whole.end)
        if whole.end > hard.acked:
            # After a failed sync, the system may have this data in memory only and consider it written.
            # So write it again.
            self._log.write(data[hard.acked : whole.end], hard.acked)
        self._log.sync()
        self._disk.sync_folder()
        self._write_initial_state(generation, recover_to is not None)
        for name in names - {"lock", "state", log_name, snapshot_name}:
            if name.partition(".")[0] in ("log", "snapshot"):
                self._disk.remove(name)

    def _read_snapshot(self, generation: int) -> Snapshot | None:
        file = self._disk.open(f"snapshot.{generation}")
        try:
            return Snapshot.decode(file.read())
        finally:
            file.close()

    def _newest(self, names: set[str]) -> int:
        """Return the newest complete generation, for a log whose hard state is lost."""
        generations = [int(name[4:]) for name in names if name.startswith("log.") and name[4:].isdigit()]
        for generation in sorted(generations, reverse=True):
            if generation == 0 or self._read_snapshot(generation) is not None:
                return generation
        return 0

    def _damaged_below(self, name: str, end: int, acked: int) -> StoreDamaged:
        return self._damaged(
            name,
            end,
            f"is damaged at byte {end}, before the end of the acknowledged entries at byte {acked}",
            (
                f"restore the file, or discard everything after the damage: meshfold voter recover"
                f" {self._folder} --recover-to {end}"
            ),
        )

    def _check_for_damage(self, generation: int, data: bytes, end: int, clean: bool) -> None:
        assert self._hard is not None
        hard = self.hard
        if end < hard.acked:
            raise self._damaged_below(f"log.{generation}", end, hard.acked)
        unknown = hard.version == 0 and (data or generation > 0 or self._hard.slot_lost)
        # The damaged slot may have acknowledged entries that would be truncated at the end of the log.
        if unknown or (self._hard.slot_lost and not clean):
            raise self._damaged(
                "state",
                0,
                "is lost or damaged, so it is unknown which entries were acknowledged",
                (
                    f"restore the file, or accept the entries in the log: meshfold voter recover"
                    f" {self._folder} --recover-to {end}"
                ),
            )

    def _write_initial_state(self, generation: int, recovered: bool) -> None:
        """Write the hard state for this opening, and skip indexes that may have been acknowledged before."""
        assert self._hard is not None and self._log is not None
        hard = self.hard
        last_term = self.entries[-1].term if self.entries else self.snapshot.term if self.snapshot else 0
        term = max(hard.term, last_term)
        if self._hard.slot_lost:
            log.warning(
                "%s: one of the two copies of the hard state was damaged and is written again", self._folder
            )
        uncertain = recovered and (hard.version == 0 or self._hard.slot_lost)
        given = max(hard.acked_index, self.last_index) + (UNKNOWN_INDEXES if uncertain else 0)
        if given > self.last_index:
            self._write([Entry(given, term, Kind.SKIP)])
            self._log.sync()
        self._hard.write(
            term=term,
            vote=hard.vote if term == hard.term else 0,
            generation=generation,
            acked=self.log_bytes,
            acked_index=self.last_index,
        )

    def _write(self, entries: Sequence[Entry]) -> None:
        assert self._log is not None
        at = self.log_bytes
        records = [encode_entry(entry) for entry in entries]
        self._log.write(b"".join(records), at)
        for entry, record in zip(entries, records, strict=True):
            at += len(record)
            self.entries.append(entry)
            self._ends.append(at)

    @contextlib.contextmanager
    def _or_poisoned(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            self.poisoned = self.poisoned or (error.strerror or str(error))
            raise

    def mark_shared(self) -> None:
        """Record that other voters rely on this log.

        Call it before the log names them. It is durable on return.
        """
        if not self._shared:
            with contextlib.closing(self._disk.open(SHARED)) as file:
                file.sync()
            self._disk.sync_folder()
            self._shared = True

    def mark_alone(self) -> None:
        """Record that no other voter relies on this log any more."""
        if self._shared:
            self._disk.remove(SHARED)
            self._disk.sync_folder()
            self._shared = False

    def save_vote(self, term: int, vote: int) -> None:
        """Write the term and the vote. They are durable on return."""
        assert self._hard is not None
        with self._or_poisoned():
            self._hard.write(term=term, vote=vote)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries.

        On return all of them are durable and acknowledged; if it raises, none of them is acknowledged.

        :raises OSError: if writing failed. If only the disk was full, the store is as it was before
        """
        assert self._log is not None and self._hard is not None
        length = self.log_bytes
        count = len(self.entries)
        try:
            self._write(entries)
        except OSError as error:
            with self._or_poisoned():
                if error.errno not in _FULL:
                    raise
                self._log.truncate(length)
            raise
        with self._or_poisoned():
            try:
                self._log.sync()
                self._hard.write(acked=self.log_bytes, acked_index=self.last_index)
            except OSError:
                del self.entries[count:], self._ends[count:]
                raise

    def truncate_from(self, index: int) -> None:
        """Remove the entries from `index` on, because the leader of the voters has different ones there.

        :raises OSError: if writing failed
        """
        assert self._log is not None and self._hard is not None
        keep = next((at for at, entry in enumerate(self.entries) if entry.index >= index), len(self.entries))
        with self._or_poisoned():
            del self.entries[keep:], self._ends[keep:]
            self._hard.write(acked=self.log_bytes, acked_index=self.last_index)
            self._log.truncate(self.log_bytes)
            self._log.sync()

    def compact(self, snapshot: Snapshot) -> None:
        """Replace the entries up to the index of a snapshot by the snapshot.

        :raises OSError: if writing failed. If `poisoned` is not set, the previous files stay valid
        """
        self.replace(snapshot, [entry for entry in self.entries if entry.index > snapshot.index])

    def replace(self, snapshot: Snapshot, kept: Sequence[Entry]) -> None:
        """Replace everything by a snapshot and the entries after it, in one step.

        Raises the same errors as `compact`.
        """
        assert self._log is not None and self._hard is not None
        generation = self.hard.generation + 1
        records = [encode_entry(entry) for entry in kept]
        old_log = self._log
        fresh = self._disk.open(f"log.{generation}")
        try:
            fresh.truncate(0)
            fresh.write(b"".join(records), 0)
            fresh.sync()
            file = self._disk.open(f"snapshot.{generation}")
            try:
                file.truncate(0)
                file.write(snapshot.encode(), 0)
                file.sync()
            finally:
                file.close()
            self._disk.sync_folder()
        except OSError:
            fresh.close()
            raise
        with self._or_poisoned():
            self._hard.write(
                generation=generation,
                acked=sum(map(len, records)),
                acked_index=kept[-1].index if kept else snapshot.index,
            )
        self._log = fresh
        self.snapshot = snapshot
        self.entries = list(kept)
        self._ends = list(accumulate(map(len, records)))
        old_log.close()
        for name in (f"log.{generation - 1}", f"snapshot.{generation - 1}"):
            with contextlib.suppress(OSError):  # Files that remain are removed at the next opening.
                self._disk.remove(name)

    def close(self) -> None:
        """Close the files and release the folder for other processes. Idempotent."""
        if self._log is not None:
            self._log.close()
        if self._hard is not None:
            self._hard.close()
        self._disk.close()
