"""`SoloLog`: the control log of a group with one voter. It is durable and linearizable, and needs one disk.

- An entry is written and synced (fsync) before it is applied and before `put` returns.
- Waiting commands are written together, in a thread. So a slow disk does not delay keep-alives.
- After a failed sync, the content of the disk is unknown. Nothing more is acknowledged until the log is opened again.
- Each opening begins a new term, which is written to disk first.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import deque
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from meshfold.consensus.commands import Command
from meshfold.consensus.disk import Disk, OsDisk
from meshfold.consensus.key_values import KeyValues
from meshfold.consensus.log_changes import LogChanges
from meshfold.consensus.log_store import ALONE, LogStore, Owner
from meshfold.consensus.wal import Entry, Kind
from meshfold.core.errors import MeshfoldError, NoQuorum, StoreDamaged, StoreUnavailable
from meshfold.core.ports import LogStatus, Versioned

__all__ = ("SoloLog",)

#: How many commands are processed at the same time. Further callers wait.
WAITING_MAX: Final = 1024
#: Limits of the commands that are written together.
BATCH_ENTRIES_MAX: Final = 256
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
#: The log is compacted when it is at least this long, and at least twice as long as the state.
COMPACT_BYTES: Final = 4 * 1024 * 1024
#: How long a failed write is reported as trouble, unless another one succeeds before.
TROUBLE_S: Final = 30.0


class _Waiting:
    """A command and the future of its caller."""

    __slots__ = ("command", "done", "size")

    def __init__(self, command: Command) -> None:
        self.command = command
        self.size = len(command.key) + len(command.value)
        self.done: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()


class SoloLog(LogChanges):
    """A control log with one voter. Implements `meshfold.core.ports.ControlLog`."""

    def __init__(self, directory: Path, store: LogStore, group: str, node: str) -> None:
        self._directory = directory
        self._store = store
        self._group = group
        self._node = node
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="meshfold-log")
        self.state = KeyValues()
        self._waiting: deque[_Waiting] = deque()
        self._turns = asyncio.Semaphore(WAITING_MAX)
        self._writer: asyncio.Task[None] | None = None
        self._compact_at = COMPACT_BYTES
        #: why the last compaction failed, or None; the log stays valid without it
        self.compaction_failed: str | None = None
        self._closed = False
        self._ended = asyncio.Event()
        #: why the last write failed, and when
        self._failed: tuple[str, float] | None = None

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        group: str = "control",
        node: str,
        number: int | None = None,
        recover_to: int | None = None,
        disk: Disk | None = None,
    ) -> SoloLog:
        """Open the log in `directory`, or create it, and begin a new term.

        :param node: the name of the voter
        :param number: the id of the voter, which is stored in the log; None derives it from the name
        :param recover_to: after reported damage: discard everything from this byte offset on, also in the log of another voter.
            The discarded indexes are never used again
        :param disk: the disk to use, for tests; None uses the file system
        :raises ConfigError: if the folder cannot be used, belongs to another voter, or is open in another process
        :raises StoreDamaged: if acknowledged entries are damaged; the message names the offset
        """
        own = number or int.from_bytes(hashlib.blake2b(node.encode(), digest_size=8).digest(), "big")
        owner = Owner(own, ALONE, lambda one: node if one == own else f"the node {one:016x}")
        store = LogStore(
            directory,
            disk or OsDisk(directory, node),
            owner=owner if recover_to is None else None,
            recover_to=recover_to,
        )
        made = cls(directory, store, group, node)
        try:
            made._restore()
        except BaseException:
            made.close()
            raise
        return made

    def _restore(self) -> None:
        store = self._store
        if store.snapshot is not None:
            self.state.load(store.snapshot)
        for entry in store.entries:
            try:
                command = Command.decode(entry.data) if entry.kind == Kind.COMMAND else None
            except ValueError as error:
                raise StoreDamaged(
                    f"entry {entry.index} of the control log in {self._directory} is not a valid command: {error}",
                    path=str(self._directory),
                    offset=0,
                ) from None
            self.state.apply(entry.index, command)
        try:
            store.begin_term()
        except OSError as error:
            raise self._unstored(error) from error

    def _unstored(self, error: OSError) -> NoQuorum:
        why = error.strerror or str(error)
        fix = "restart the voter" if self._store.poisoned else "free some disk space and try again"
        return NoQuorum(
            f"the entry could not be stored: {why}",
            fix=fix,
            group=self._group,
            retry=not self._store.poisoned,
        )

    def _check_open(self) -> None:
        if self._closed or self._store.poisoned:
            why = self._store.poisoned or "closed"
            raise NoQuorum(
                f"the control log accepts no entries: {why}", fix="restart the voter", group=self._group
            )

    async def submit(self, command: Command) -> int | None:
        """Commit a command and return its log index, or None if its comparison failed.

        When this returns, the entry is on disk. A command with the id of an applied command is not applied again; the index of
        the first one is returned.

        :raises NoQuorum: if the entry could not be stored
        :raises TooLarge: if the command exceeds the limits of an entry or of the state; nothing was written
        :raises WiringError: if the key is not valid
        """
        command.check()
        async with self._turns:
            self._check_open()
            before = self.state.done(command)
            if before is not None:
                return before
            if not self.state.could_hold(command):
                return None
            with self.state.room_for(command):
                waiting = _Waiting(command)
                self._waiting.append(waiting)
                if self._writer is None:
                    self._writer = asyncio.get_running_loop().create_task(self._write())
                return await waiting.done

    async def _write(self) -> None:
        """Write the waiting commands in batches until none is left."""
        batch: list[_Waiting] = []
        try:
            while self._waiting:
                batch = self._next_batch()
                await self._write_batch(batch)
        except BaseException as error:
            # Cancelled, or a bug. Callers must not wait forever, and the content of the disk is unknown.
            self._store.poisoned = self._store.poisoned or f"the last write failed with {error!r}"
            self._refuse(
                batch + list(self._waiting), NoQuorum("the entry may not be stored", group=self._group)
            )
            self._waiting.clear()
            raise
        finally:
            self._writer = None

    async def _write_batch(self, batch: list[_Waiting]) -> None:
        loop = asyncio.get_running_loop()
        first = self._store.last_index + 1
        term = self._store.hard.term
        entries = [
            Entry(first + at, term, Kind.COMMAND, waiting.command.encode())
            for at, waiting in enumerate(batch)
        ]
        try:
            self._check_open()
            await loop.run_in_executor(self._thread, self._store.append, entries)
        except (OSError, MeshfoldError) as error:
            self._failed = (str(error), time.monotonic())
            if self._store.poisoned:
                self._ended.set()
            self._refuse(batch, self._unstored(error) if isinstance(error, OSError) else error)
            return
        self._failed = None
        for entry, waiting in zip(entries, batch, strict=True):
            index = self.state.apply(entry.index, waiting.command)
            if not waiting.done.done():
                waiting.done.set_result(index)
        await self._compact(loop)

    def _next_batch(self) -> list[_Waiting]:
        batch = [self._waiting.popleft()]
        size = batch[0].size
        while self._waiting and len(batch) < BATCH_ENTRIES_MAX:
            if size + self._waiting[0].size > BATCH_BYTES_MAX:
                break
            batch.append(self._waiting.popleft())
            size += batch[-1].size
        return batch

    @staticmethod
    def _refuse(batch: list[_Waiting], error: MeshfoldError) -> None:
        for waiting in batch:
            if not waiting.done.done():
                waiting.done.set_exception(error)

    async def _compact(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._closed or self._store.log_bytes < max(self._compact_at, 2 * self.state.bytes):
            return
        snapshot = self.state.dump(self._store.hard.term)
        try:
            await loop.run_in_executor(self._thread, self._store.compact, snapshot)
            self._compact_at = COMPACT_BYTES
            self.compaction_failed = None
        except OSError as error:
            # The log stays valid without the compaction. Try again when it has grown further.
            self._compact_at = 2 * self._store.log_bytes
            self.compaction_failed = error.strerror or str(error)

    async def get(self, key: str) -> Versioned | None:
        """Return the current value of a key, or None.

        :raises NoQuorum: if the log is closed
        """
        if self._closed:
            self._check_open()
        return self.state.values.get(key)

    async def snapshot(self, prefix: str = "") -> Mapping[str, Versioned]:
        """Return all keys that begin with `prefix`, with their values at one log index."""
        return self.state.snapshot(prefix)

    def status(self) -> LogStatus:
        """Return the state of the group. Its only voter is always the leader."""
        term = self._store.hard.term
        return LogStatus(self._group, self._node, term, self.state.applied, (self._node,), self._node)

    async def ended(self) -> None:
        """Return when the log is closed. Raises the same errors as `LogChanges.ended`."""
        await self._ended.wait()
        if self._store.poisoned and not self._closed:
            raise StoreUnavailable(
                f"the control log in {self._directory} cannot be written: {self._store.poisoned}",
                fix="restart this voter when its disk works again",
                path=str(self._directory),
                because="unsure",
            )

    def trouble(self) -> str | None:
        """Return why this voter cannot commit anything at the moment, or None. A single voter depends on its disk only."""
        return self.disk_trouble()

    def disk_trouble(self) -> str | None:
        """Return why the log of this voter cannot be written at the moment, or None."""
        if self._store.poisoned:
            return f"the disk of its control log failed: {self._store.poisoned}"
        if self._failed is not None and time.monotonic() - self._failed[1] < TROUBLE_S:
            return f"its control log cannot be written: {self._failed[0]}"
        return None

    def close(self) -> None:
        """Close the files and end watches. Commands that are still waiting fail with `NoQuorum`. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._ended.set()
        self.state.end()
        refused = NoQuorum("the control log was closed", fix="restart the voter", group=self._group)
        self._refuse(list(self._waiting), refused)
        self._waiting.clear()
        self._thread.shutdown(wait=True)
        self._store.close()
