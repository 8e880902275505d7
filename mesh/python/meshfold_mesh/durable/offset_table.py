"""`OffsetTable`: a table of an offset that knows which of its keys have changed.

The offset of a fleet has entries for each device. With this table, checkpoints, acknowledgements and lookups
by producer visit only the entries that concern them. The functions also accept a plain dict, as a decoded
offset has it, and then visit all entries.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple, Self, cast

__all__ = ("OffsetTable", "TableVersion", "changed_keys", "keys_by_prefix", "version_of")


#: The journal is discarded when it is this much longer than four times the table.
JOURNAL_EXTRA: Final = 1024

# A reader changes three tables for each entry, and `super` would double the cost.
_set_item: Final = dict[Any, Any].__setitem__
_pop: Final = dict[Any, Any].pop


class TableVersion(NamedTuple):
    """The content of a table at one moment."""

    journal: list[Any]
    length: int
    #: for a copy: the keys that have changed only in it
    diverged: tuple[Any, ...] = ()


class OffsetTable[K: bytes | str, V](dict[K, V]):
    """A dict with a journal of its changed keys. A value that is modified in place must be assigned again."""

    __slots__ = ("_copied_from", "_indexes", "_journal")

    def __init__(self, entries: Mapping[K, V]) -> None:
        super().__init__(entries)
        #: None until a version is needed
        self._journal: list[K] | None = None
        self._copied_from: TableVersion | None = None
        #: the results of `index`, by their length
        self._indexes: dict[int, dict[Any, dict[K, None]]] = {}

    def _record(self, key: K) -> None:
        if (journal := self._journal) is not None:
            journal.append(key)
            if len(journal) > 4 * len(self) + JOURNAL_EXTRA:
                self._journal = self._copied_from = None

    def __setitem__(self, key: K, value: V) -> None:
        if self._indexes and key not in self:
            for length, index in self._indexes.items():
                index.setdefault(key[:length], {})[key] = None
        _set_item(self, key, value)
        self._record(key)

    def __delitem__(self, key: K) -> None:
        super().__delitem__(key)
        self._record(key)
        for length, index in self._indexes.items():
            del index[key[:length]][key]
            if not index[key[:length]]:
                del index[key[:length]]

    def move_to_end(self, key: K) -> None:
        """Make a key the newest one, and record that its value changes."""
        _set_item(self, key, _pop(self, key))
        self._record(key)
        for length, index in self._indexes.items():
            keys = index[key[:length]]
            keys[key] = keys.pop(key)

    def put_last(self, entries: Mapping[K, V]) -> None:
        """Set entries, and make them the newest ones."""
        for key, value in entries.items():
            if key in self:
                _set_item(self, key, value)
                self.move_to_end(key)
            else:
                self[key] = value

    # The following methods of `dict` would bypass the two above.

    def pop(self, key: Any, /, *default: Any) -> Any:
        """See `dict.pop`."""
        if default and key not in self:
            return default[0]
        value = self[key]
        del self[key]
        return value

    def popitem(self) -> tuple[K, V]:
        """See `dict.popitem`."""
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError("the table is empty")

    def clear(self) -> None:
        """See `dict.clear`."""
        while self:
            self.popitem()

    def setdefault(self, key: K, default: Any = None, /) -> Any:
        """See `dict.setdefault`."""
        if key not in self:
            self[key] = default
        return self[key]

    def update(self, *entries: Any, **named: Any) -> None:
        """See `dict.update`."""
        added = cast("dict[K, V]", dict(*entries, **named))
        for key, value in added.items():
            self[key] = value

    def __ior__(self, entries: Any) -> Self:  # type: ignore[override, misc]  # as in the stubs of dict
        self.update(entries)
        return self

    def copy(self) -> OffsetTable[K, V]:
        """Return a shallow copy, whose versions can be compared with those of this table."""
        copy = OffsetTable(self)
        copy._copied_from = self.version()
        copy._journal = []
        return copy

    def version(self) -> TableVersion:
        """Return the current version."""
        if self._journal is None:
            self._journal = []
        if (original := self._copied_from) is None:
            return TableVersion(self._journal, len(self._journal))
        return original._replace(diverged=(*original.diverged, *self._journal))

    def index(self, length: int) -> Mapping[Any, Collection[K]]:
        """See `keys_by_prefix`. The result follows later changes."""
        if length not in self._indexes:
            index = self._indexes[length] = {}
            for key in self:
                index.setdefault(key[:length], {})[key] = None
        return self._indexes[length]


def keys_by_prefix[K: bytes | str, V](table: dict[K, V], length: int) -> Mapping[bytes, Collection[K]]:
    """Return the keys of a table in their order, grouped by their first `length` bytes."""
    return (table if isinstance(table, OffsetTable) else OffsetTable(table)).index(length)


def version_of[K: bytes | str, V](table: dict[K, V]) -> TableVersion | None:
    """Return the current version of a table, or None for a plain dict."""
    return table.version() if isinstance(table, OffsetTable) else None


def changed_keys(before: TableVersion | None, after: TableVersion | None) -> list[Any] | None:
    """Return the keys that may differ between two versions, the most recent last. None if any key may."""
    if before is None or after is None or before.journal is not after.journal:
        return None
    start, end = sorted((before.length, after.length))
    keys = (*before.diverged, *after.diverged, *after.journal[start:end])
    return list(dict.fromkeys(reversed(keys)))[::-1]
