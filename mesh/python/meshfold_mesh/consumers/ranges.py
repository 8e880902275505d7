"""`Keys` and `Range`: a selection of the events of a route."""

from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from meshfold_native import Event, Gap, split_key

__all__ = (
    "ALL_KEYS",
    "FIRST_NS",
    "LAST_NS",
    "FinalTimes",
    "Keys",
    "Range",
    "joined_key",
    "key_text",
    "span_of",
)

#: The times that stand for no limit.
FIRST_NS: Final = -(2**63)
LAST_NS: Final = 2**63 - 1
_SEPARATOR: Final = "\x1f"


def joined_key(device: str | None, key: str | None) -> str | None:
    """Return a full key as the engine writes it. `split_key` is the inverse."""
    if device is None and not (key or "").startswith(_SEPARATOR):
        return key
    return _SEPARATOR + (device or "") + ("" if key is None else _SEPARATOR + key)


def key_text(event: Event[Any]) -> str | None:
    """Return that of an event."""
    return joined_key(event.device, event.key)


def span_of(event: Event[Any]) -> tuple[int, int]:
    """Return the first and the last time of a result's window, as far as they are known."""
    return event.time if event.window_start is None else event.window_start, event.time


class Keys(NamedTuple):
    """One full key, the keys of a device and of the devices below it, or all keys."""

    scope: Literal["key", "device", "all"]
    #: the full key or the device
    text: str | None = None

    @property
    def device(self) -> str | None:
        """The device that all of them have."""
        return split_key(self.text)[0] if self.scope == "key" else self.text

    def has(self, full_key: str | None) -> bool:
        """Return whether a full key is one of them."""
        return self.covers(Keys("key", full_key))

    def covers(self, other: Keys) -> bool:
        """Return whether they include all of the others."""
        if self.scope == "device":
            return f"{other.device or ''}/".startswith(f"{self.text}/")
        return self.scope == "all" or self == other

    def union(self, other: Keys) -> Keys:
        """Return the smallest selection that has both."""
        if self.covers(other) or other.covers(self):
            return self if self.covers(other) else other
        device = self.device
        return Keys("device", device) if device is not None and device == other.device else ALL_KEYS


ALL_KEYS: Final = Keys("all")


class Range(NamedTuple):
    """The events of some keys from one event time to another, in ns. Both are included."""

    keys: Keys
    since_ns: int
    until_ns: int

    @classmethod
    def of_gap(cls, gap: Gap) -> Range:
        """Return where the events of a gap may be."""
        keys = ALL_KEYS
        if gap.scope == "key":
            keys = Keys("key", gap.key)
        elif gap.scope == "device":
            keys = Keys("device", split_key(gap.key)[0])
        since_ns = FIRST_NS if gap.since_ns is None else gap.since_ns
        return cls(keys, since_ns, LAST_NS if gap.until_ns is None else gap.until_ns)

    def has(self, full_key: str | None, time_ns: int) -> bool:
        """Return whether an event is one of them."""
        return self.since_ns <= time_ns <= self.until_ns and self.keys.has(full_key)

    def overlaps(self, other: Range) -> bool:
        """Return whether an event can be in both."""
        has_time = self.since_ns <= other.until_ns and other.since_ns <= self.until_ns
        return has_time and (self.keys.covers(other.keys) or other.keys.covers(self.keys))

    def union(self, other: Range) -> Range:
        """Return the smallest range that has both."""
        since_ns = min(self.since_ns, other.since_ns)
        return Range(self.keys.union(other.keys), since_ns, max(self.until_ns, other.until_ns))


class FinalTimes(NamedTuple):
    """The times up to which the live graph publishes no further results."""

    others_ns: int
    by_key: Mapping[str | None, int]

    def of(self, key: str | None) -> int:
        """Return that of a full key."""
        return self.by_key.get(key, self.others_ns)

    def least_of(self, keys: Keys) -> int:
        """Return the time up to which the results of all these keys are final."""
        if keys.scope == "key":
            return self.of(keys.text)
        return min([self.others_ns, *(ns for key, ns in self.by_key.items() if keys.has(key))])

    @property
    def latest_ns(self) -> int:
        """That of the most advanced key."""
        return max([self.others_ns, *self.by_key.values()])
