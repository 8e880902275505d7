"""A durable key-value store in a single file.

Keys are sorted by their parts, with ints in numeric order. Transactions are atomic. Every write gets a new
version, so a compare-and-set also detects a value that was changed and then changed back.
"""

from collections.abc import Iterator
from os import PathLike
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Self, TypeAlias

from meshfold_core.concurrency.closing import Closing
from meshfold_core.errors import TooLarge, VersionConflict
from meshfold_core.formats import Format
from meshfold_native import KeyspaceBase

__all__ = ("Entry", "Key", "Keyspace", "Transaction")

Part: TypeAlias = str | int | bytes
#: one part, or several as a tuple
Key: TypeAlias = Part | tuple[Part, ...]

#: Rows that a scan reads at a time.
_PAGE_ROWS: Final = 256
#: Maximum number of changes in one transaction.
CHANGES_MAX: Final = 65_536
#: The key of the format's version, as a big-endian number. A file without it has version 1.
VERSION_KEY: Final = "\0format-version"


class Entry(NamedTuple):
    """A key, its value, and the version of the last write."""

    key: tuple[Part, ...]
    value: bytes
    version: int


class Keyspace(Closing):
    """A durable key-value store in one file. One process can open it at a time; its threads can share it.

    A write is on disk when the call returns.

    :param path: the file; created if it does not exist
    :raises StoreUnavailable: if another process has it open, or the system denies access
    :raises StoreDamaged: if the file is not a keyspace
    :raises UnsupportedFormat: if a newer version has written it
    """

    def __init__(self, path: PathLike[str] | str) -> None:
        self._base = KeyspaceBase(path)
        self._prefix: tuple[Part, ...] = ()
        try:
            Format.KEYSPACE.check(int.from_bytes(self.get(VERSION_KEY) or b""), self.path)
        except BaseException:
            self.close()
            raise

    @property
    def path(self) -> Path:
        """The path of the file."""
        return self._base.path

    def prefix(self, *parts: Part) -> Keyspace:
        """Return a view of the keys that begin with `parts`. The keys of the view are without these parts."""
        view = object.__new__(Keyspace)
        view._base = self._base
        view._prefix = (*self._prefix, *parts)
        return view

    def get(self, key: Key) -> bytes | None:
        """Return the value of a key, or None.

        :raises StoreUnavailable: if the store is closed or cannot be read
        """
        entry = self.entry(key)
        return None if entry is None else entry.value

    def entry(self, key: Key) -> Entry | None:
        """Return the value of a key with its version, or None. Raises the same errors as `get`."""
        stored = self._base.read(self.full_key(key))
        return None if stored is None else Entry(_parts(key), stored[1], stored[0])

    def put(self, key: Key, value: bytes) -> int:
        """Set a value and return its version. The value is on disk when this returns.

        :raises TooLarge: if the key is above 4 KiB or the value above 64 MiB
        :raises StoreUnavailable: if the disk is full (nothing was written) or the store is closed
        """
        return self.apply_all([(self.full_key(key), value, None)])

    def delete(self, key: Key) -> int:
        """Delete a key and return the version of the change. Deleting an absent key is not an error.

        Raises the same errors as `put`.
        """
        return self.apply_all([(self.full_key(key), None, None)])

    def compare_and_set(self, key: Key, value: bytes, version: int) -> int | None:
        """Set a value if the key has this version (0: the key is absent).

        Return the new version, or None if it has another version.

        Raises the same errors as `put`.
        """
        done, conflict = self._base.apply([(self.full_key(key), value, version)])
        return None if conflict is not None else done

    def transaction(self) -> Transaction:
        """Return a transaction.

        Its changes are applied together at the end of its `with` block, or not at all if the block raises.
        """
        return Transaction(self)

    def scan(self, *prefix: Part, after: Key | None = None) -> Iterator[Entry]:
        """Iterate over the entries whose key begins with `prefix`, in the order of keys.

        Changes during the iteration may or may not be included.

        :param after: begin after this key
        """
        begin = (*self._prefix, *prefix)
        last = None if after is None else self.full_key(after)
        while rows := self._base.rows(begin, last, _PAGE_ROWS):
            for key, version, value in rows:
                yield Entry(key[len(self._prefix) :], value, version)
            last = rows[-1][0]

    def keys(self, *prefix: Part) -> Iterator[tuple[Part, ...]]:
        """Iterate over the keys that begin with `prefix`, in order."""
        return (entry.key for entry in self.scan(*prefix))

    def close(self) -> None:
        """Close the file and all views of it. Idempotent."""
        self._base.close()

    def full_key(self, key: Key) -> tuple[Part, ...]:
        """Return the key as it is stored in the file, with the prefix of this view."""
        return (*self._prefix, *_parts(key))

    def apply_all(self, rows: list[tuple[tuple[Part, ...], bytes | None, int | None]]) -> int:
        """Apply several rows of (stored key, value or None, expected version or None) in one transaction.

        Return the new version.

        :raises VersionConflict: if a key has another version than expected; nothing was changed
        """
        version, conflict = self._base.apply(rows)
        if conflict is None:
            return version
        key, actual = conflict
        expected = next(row[2] for row in rows if row[0] == key and row[2] is not None)
        raise VersionConflict(
            f"{key!r} has version {actual}, not {expected}",
            fix="read the key again and retry the transaction",
            key=key,
            expected=expected,
            found=actual,
        )


class Transaction:
    """Changes that are applied together at the end of a `with` block. Reads do not see them before that.

    :raises VersionConflict: at the end of the block, if a key has another version than expected;
        nothing was changed
    """

    def __init__(self, store: Keyspace) -> None:
        self._store = store
        self._rows: list[tuple[tuple[Part, ...], bytes | None, int | None]] = []
        #: version of the written values; 0 before the end of the block
        self.version = 0

    def put(self, key: Key, value: bytes, *, version: int | None = None) -> None:
        """Set a value. With `version`, only if the key has this version (0: the key is absent)."""
        self._add(key, value, version)

    def delete(self, key: Key, *, version: int | None = None) -> None:
        """Delete a key. With `version`, only if the key has this version."""
        self._add(key, None, version)

    def _add(self, key: Key, value: bytes | None, version: int | None) -> None:
        if len(self._rows) >= CHANGES_MAX:
            raise TooLarge(
                f"a transaction cannot have more than {CHANGES_MAX} changes",
                fix="split it into several transactions",
                item="transaction",
                size_bytes=len(self._rows) + 1,
                limit_bytes=CHANGES_MAX,
            )
        self._rows.append((self._store.full_key(key), value, version))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None and self._rows:
            self.version = self._store.apply_all(self._rows)


def _parts(key: Key) -> tuple[Part, ...]:
    return key if isinstance(key, tuple) else (key,)
