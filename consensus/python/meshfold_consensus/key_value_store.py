"""The replicated state machine of the control log: a versioned key-value store.

Committed commands are applied in log order, so the state is deterministic and identical on every voter.
Readers in the same event loop can watch for changes. Application data (`StorageQuota`), the change history
and the ids of applied commands are all bounded.
"""

import asyncio
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

import msgspec

from meshfold_consensus.applied_commands import AppliedCommands
from meshfold_consensus.commands import Command, Op
from meshfold_consensus.storage_quota import StorageQuota
from meshfold_consensus.wal import Snapshot
from meshfold_core.errors import StoreDamaged
from meshfold_core.ports.control_log import Change, Versioned
from meshfold_core.record_codec import Codec

__all__ = ("Index", "KeyValueStore")

#: How many changes, and how many bytes of them, are kept for watches.
#: A watch that lags further receives the current values first.
HISTORY_MAX: Final = 8192
HISTORY_BYTES_MAX: Final = 8 * 1024 * 1024


class _State(msgspec.Struct, array_like=True):
    values: list[tuple[str, int, bytes]]
    commands: list[tuple[bytes, int]]


_STATE: Final = Codec("control.snapshot", _State)


class Index(NamedTuple):
    """A secondary index of the records below a prefix. See `KeyValueStore.find`."""

    prefix: str
    #: returns the terms of a record, given its key and its value. It must not raise
    terms_of: Callable[[str, bytes], Iterable[Hashable]]


class KeyValueStore:
    """Versioned values by key, with the recent changes and the ids of recent commands."""

    def __init__(self) -> None:
        self.values: dict[str, Versioned] = {}
        #: so that reading a prefix does not scan the keys of others
        self._sorted_keys: list[str] = []
        self.bytes = 0
        self.usage = StorageQuota()
        self._observers: list[tuple[str, Callable[[str, bytes, int], None]]] = []
        #: by index and term: an ordered set of keys
        self._indexes: dict[Index, dict[Hashable, dict[str, None]]] = {}
        #: index of the last entry applied
        self.applied = 0
        self._commands = AppliedCommands()
        self._history: deque[Change] = deque()
        self._history_bytes = 0
        #: changes up to this index are not kept any more, only the values that resulted
        self._forgotten = 0
        self._grown = asyncio.Event()
        #: Whether the log is closed, so that nothing more is applied.
        self.ended = False

    def room_for(self, command: Command) -> AbstractContextManager[None]:
        """Reserve space for a command until it is applied.

        :raises TooLarge: if the owner of the key, or all applications together, would exceed their limit
        """
        known = self.values.get(command.key)
        return self.usage.room_for(command, None if known is None else len(known.value))

    def done(self, command: Command) -> int | None:
        """Return the index of a command with the same id that was applied before, or None."""
        return self._commands.index_of(command.id) if command.id else None

    def precondition_holds(self, command: Command) -> bool:
        """Return whether the comparison of the command holds now. If it does not, no log entry is needed."""
        known = self.values.get(command.key)
        version = known.version if known is not None else 0
        return command.op != Op.COMPARE_AND_SET or version == command.version

    def apply(self, index: int, command: Command | None) -> int | None:
        """Apply an entry. Return the index of its command, or None if its comparison failed.

        :param command: the command of the entry; None for an entry that changes nothing
        """
        self.applied = index
        result = None if command is None else self._apply(index, command)
        grown = self._grown
        self._grown = asyncio.Event()
        grown.set()
        return result

    def _apply(self, index: int, command: Command) -> int | None:
        before = self.done(command)
        if before is not None:
            return before
        if not self.precondition_holds(command):
            return None
        for key, value in command.changes().items():
            self._set(index, key, value)
        if command.id:
            self._commands.add(command.id, index)
        return index

    def _set(self, index: int, key: str, value: bytes | None) -> None:
        known = self.values.pop(key, None)
        if known is None and value is not None:
            insort(self._sorted_keys, key)
        elif known is not None and value is None:
            del self._sorted_keys[bisect_left(self._sorted_keys, key)]
        if known is not None:
            self._count(key, known.value, -1)
        if value is not None:
            self.values[key] = Versioned(value, index)
            self._count(key, value, 1)
        self._history.append(Change(index, key, value))
        self._history_bytes += len(value or b"")
        while len(self._history) > HISTORY_MAX or self._history_bytes > HISTORY_BYTES_MAX:
            oldest = self._history.popleft()
            self._history_bytes -= len(oldest.value or b"")
            self._forgotten = oldest.index

    def _count(self, key: str, value: bytes, times: int) -> None:
        size = times * (len(key) + len(value))
        self.bytes += size
        self.usage.count(key, size, times)
        for prefix, count in self._observers:
            if key.startswith(prefix):
                count(key, value, times)

    def observe(self, prefix: str, count: Callable[[str, bytes, int], None]) -> None:
        """Call `count` for every current and future value under a prefix.

        The call is `count(key, value, 1)` when a value is added, and `count(key, value, -1)` when it is
        replaced or deleted. It runs while a command is being applied, so it must not raise.
        """
        self._observers.append((prefix, count))
        for key, known in self.snapshot(prefix).items():
            count(key, known.value, 1)

    def add_index(self, index: Index) -> None:
        """Maintain an index from now on. Idempotent. It takes time in proportion to the existing records."""
        if index in self._indexes:
            return
        keys_by_term = self._indexes[index] = {}

        def update(key: str, value: bytes, times: int) -> None:
            for term in set(index.terms_of(key, value)):
                keys = keys_by_term.setdefault(term, {})
                if times > 0:
                    keys[key] = None
                else:
                    del keys[key]
                    if not keys:
                        del keys_by_term[term]

        self.observe(index.prefix, update)

    def find(self, index: Index, *terms: Hashable) -> dict[str, Versioned]:
        """Return the records that have any of some terms, sorted by key. The index is added if necessary."""
        self.add_index(index)
        keys = {key for term in terms for key in self._indexes[index].get(term, ())}
        return {key: self.values[key] for key in sorted(keys)}

    def _range(self, prefix: str) -> tuple[int, int]:
        start = bisect_left(self._sorted_keys, prefix)
        return start, bisect_right(self._sorted_keys, prefix, start, key=lambda key: key[: len(prefix)])

    def count(self, prefix: str) -> int:
        """Return how many keys begin with `prefix`."""
        start, end = self._range(prefix)
        return end - start

    def snapshot(self, prefix: str, *, after: str = "", limit: int | None = None) -> dict[str, Versioned]:
        """Return the keys that begin with `prefix`, sorted by key.

        :param after: return only greater keys
        :param limit: return at most so many
        """
        start, end = self._range(prefix)
        if after:
            start = bisect_right(self._sorted_keys, after, start, end)
        return {key: self.values[key] for key in self._sorted_keys[start:end][:limit]}

    def changes(self, prefix: str, after: int, limit: int) -> tuple[list[Change], int]:
        """Return the next changes after the index `after`, and the last index that they cover.

        They are at most `limit`, unless the last of those shares its index with further ones.
        """
        following: Iterable[Change]
        if after < self._forgotten:
            end = self._forgotten
            known = sorted((value.version, key, value.value) for key, value in self.snapshot(prefix).items())
            following = (Change(*change) for change in known if after < change[0] <= end)
        else:
            end = self.applied
            start = bisect_right(self._history, after, key=lambda change: change.index)
            following = (self._history[at] for at in range(start, len(self._history)))
        changes: list[Change] = []
        for change in following:
            if len(changes) >= limit and change.index != changes[-1].index:
                return changes, changes[-1].index
            if change.key.startswith(prefix):
                changes.append(change)
        return changes, end

    async def grown(self, after: int) -> None:
        """Wait until an entry with an index above `after` is applied, or the log is closed."""
        while self.applied <= after and not self.ended:
            await self._grown.wait()

    async def watch(self, prefix: str, after: int) -> AsyncIterator[Change]:
        """Yield every change with an index above `after`, in order, until the log is closed."""
        at = after
        while not self.ended:
            changes, at = self.changes(prefix, at, HISTORY_MAX)
            for change in changes:
                yield change
            await self.grown(at)

    def end(self) -> None:
        """End all watches."""
        self.ended = True
        self._grown.set()

    def dump(self, term: int) -> Snapshot:
        """Return the current state as a snapshot."""
        values = [(key, (known := self.values[key]).version, known.value) for key in self._sorted_keys]
        state = _STATE.encode(_State(values, self._commands.dump()))
        return Snapshot(self.applied, term, state)

    def load(self, snapshot: Snapshot) -> None:
        """Replace the state by that of a snapshot.

        :raises StoreDamaged: if the snapshot cannot be decoded
        """
        try:
            state = _STATE.decode(snapshot.state)
        except msgspec.MsgspecError as error:
            raise StoreDamaged(
                f"the snapshot at index {snapshot.index} cannot be decoded: {error}", path="", offset=0
            ) from None
        for key, known in self.values.items():
            self._count(key, known.value, -1)
        self.values = {key: Versioned(value, version) for key, version, value in state.values}
        self._sorted_keys = sorted(self.values)
        for key, known in self.values.items():
            self._count(key, known.value, 1)
        self._commands.load(state.commands)
        self._history.clear()
        self._history_bytes = 0
        self.applied = self._forgotten = snapshot.index
        grown = self._grown
        self._grown = asyncio.Event()
        grown.set()
