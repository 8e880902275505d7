"""The state and pools of an actor.

A tick modifies a copy, so a committed `Memory` is never changed.
"""

import copy
import dataclasses
from collections.abc import Iterator, MutableMapping
from typing import Any, Final

from meshfold_core.errors import QueueFull, WiringError
from meshfold_core.operators.saved_state import load_state, save_state

__all__ = ("POOLS_MAX", "POOL_ITEMS", "Memory", "Pool", "copy_of")

#: The maximum number of pools of one actor.
POOLS_MAX: Final = 64
#: The maximum number of entries of a pool, unless it is given another limit.
POOL_ITEMS: Final = 4096

_ABSENT: Final = object()
_IMMUTABLE: Final = frozenset({type(None), bool, int, float, str, bytes})


def copy_of(value: Any) -> Any:
    """Return a deep copy. It is quick for a dataclass of numbers and strings."""
    kind: Any = type(value)
    if kind in _IMMUTABLE:
        return value
    if (own_copy := getattr(kind, "__deepcopy__", None)) is not None:
        return own_copy(value, {})
    fields = getattr(value, "__dict__", None)
    if fields and hasattr(kind, "__dataclass_fields__") and _IMMUTABLE.issuperset(map(type, fields.values())):
        made = kind.__new__(kind)
        made.__dict__.update(fields)
        return made
    return copy.deepcopy(value)


@dataclasses.dataclass(slots=True)
class Memory:
    """The state of an actor, and the entries of each of its pools."""

    state: Any
    pools: dict[str, dict[Any, Any]]
    #: the pools that the current tick has opened
    opened: dict[str, Pool] = dataclasses.field(default_factory=dict, compare=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return Memory, (self.state, self.pools)

    def save(self, actor: str) -> bytes:
        """Return it as bytes.

        :raises WiringError: if it contains a value that could not be restored
        """
        try:
            return save_state((self.state, self.pools), type(self.state))
        except (TypeError, UnicodeError) as error:
            raise WiringError(
                f"the state of {actor} cannot be saved: {error}",
                fix="store only numbers, strings, times, arrays, dataclasses, and lists,"
                " dicts or sets of them",
                item=actor,
            ) from None

    def loaded(self, data: bytes, actor: str) -> Memory:
        """Return what `save` has saved, with a state of the same class as this one.

        :raises WiringError: if the bytes are something else
        """
        try:
            return self.taking(Memory(*load_state(data, type(self.state))))
        except (ValueError, TypeError) as error:
            raise WiringError(
                f"not a saved state of {actor}: {error}", fix="restore a state of the same actor", item=actor
            ) from None

    def taking(self, earlier: Memory) -> Memory:
        """Merge in an earlier actor's memory: its pools, and its state fields with matching names."""
        if type(earlier.state) is type(self.state):
            return earlier
        state = copy_of(self.state)
        for field in () if state is None else dataclasses.fields(state):
            if hasattr(earlier.state, field.name):
                object.__setattr__(state, field.name, getattr(earlier.state, field.name))
        return Memory(state, earlier.pools)


class Pool(MutableMapping[Any, Any]):
    """A bounded mapping that is part of the state of an actor.

    Created by `Tick.pool`. Keys keep the order they were added in.

    :raises QueueFull: when a key is added to a pool that is full
    """

    def __init__(self, name: str, entries: dict[Any, Any], items_max: int) -> None:
        self._name = name
        self._entries = entries
        self._items_max = items_max
        #: the keys whose values belong to this tick, so that it may change them
        self._own: set[Any] = set()

    def __getitem__(self, key: Any) -> Any:
        if key not in self._own:
            self[key] = copy_of(self._entries[key])
        return self._entries[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        if len(self._entries) >= self._items_max and key not in self._entries:
            raise QueueFull(
                f"the pool {self._name} is full ({self._items_max} entries)",
                fix="delete entries, or pass a higher items_max",
                route=self._name,
                capacity=self._items_max,
            )
        self._entries[key] = value
        self._own.add(key)

    def __delitem__(self, key: Any) -> None:
        del self._entries[key]

    def pop(self, key: Any, default: Any = _ABSENT) -> Any:
        """Remove a key and return its value, or else the default.

        Without one, a missing key raises `KeyError`.
        """
        if key not in self._entries and default is not _ABSENT:
            return default
        value = self._entries.pop(key)
        return value if key in self._own else copy_of(value)

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def __iter__(self) -> Iterator[Any]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)
