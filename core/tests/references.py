"""Simple reference implementations of the operators on event time.

They keep all events and search through them.
"""

from abc import ABC, abstractmethod
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from math import inf
from typing import Any

__all__ = ("Entry", "IntervalJoin", "Latest", "Lookup", "Rolling", "Sessions", "Windows")

#: (last ns, key, value)
Result = tuple[int, str | None, Any]


@dataclass(frozen=True)
class Entry:
    """One value that reaches an operator: from where, when, and which."""

    source: str
    time: int
    key: str | None
    value: int


class Watermarks:
    """Each source has a watermark. That of a key is the least among the sources that have written it.

    :param out_of_orderness: None: there is one watermark, which `tell` sets
    """

    def __init__(self, out_of_orderness: int | None) -> None:
        self._out_of_orderness = out_of_orderness
        self._told = -inf
        self._reached: dict[str, float] = defaultdict(lambda: -inf)
        self._writers: dict[str | None, set[str]] = defaultdict(set)

    def tell(self, time: int) -> None:
        self._told = max(self._told, time)

    def arrive(self, entry: Entry) -> float:
        """Return the watermark of an entry's source, and then advance it."""
        if self._out_of_orderness is None:
            return self._told
        origin = entry.source
        self._writers[entry.key].add(origin)
        before = self._reached[origin]
        self._reached[origin] = max(before, entry.time - self._out_of_orderness - 1)
        return before

    def of(self, key: str | None) -> float:
        return min((self._reached[origin] for origin in self._writers[key]), default=self._told)


class _TimeWindows(ABC):
    """Emits each window of a key once, when the watermark of the key has passed it by `grace`."""

    def __init__(self, grace: int, out_of_orderness: int | None, result: Callable[[list[int]], Any]) -> None:
        self.grace = grace
        self.result = result
        self.watermarks = Watermarks(out_of_orderness)
        #: by key, the time up to which its windows are closed
        self.final: dict[str | None, float] = defaultdict(lambda: -inf)
        #: by last ns and key
        self.open: dict[tuple[int, str | None], list[Entry]] = {}
        self.results: list[Result] = []
        self.late: list[int] = []

    @abstractmethod
    def add(self, entry: Entry, closed: float) -> bool:
        """Add an entry to its windows. Return False if it is late, as the time up to `closed` has passed."""

    def take(self, entry: Entry) -> None:
        if not self.add(entry, max(self.watermarks.arrive(entry) - self.grace, self.final[entry.key])):
            self.late.append(entry.value)
        self.fire_due()

    def fire_due(self) -> None:
        for end, key in sorted(self.open, key=lambda window: (window[0], window[1] or "")):
            if end <= self.watermarks.of(key) - self.grace:
                entries = sorted(self.open.pop((end, key)), key=lambda entry: (entry.time, entry.value))
                self.final[key] = end
                self.results.append((end, key, self.result([entry.value for entry in entries])))


class Windows(_TimeWindows):
    """Windows `width` wide whose last ns is just before a multiple of `slide`."""

    def __init__(self, width: int, slide: int, **options: Any) -> None:
        super().__init__(**options)
        self.width = width
        self.slide = slide

    def add(self, entry: Entry, closed: float) -> bool:
        ends = range((entry.time // self.slide + 1) * self.slide - 1, entry.time + self.width, self.slide)
        if ends and ends[-1] <= closed:
            return False
        passed = max(min(closed, self.watermarks.of(entry.key) - self.grace), self.final[entry.key])
        if ends and ends[0] <= passed:
            # These windows stay closed when a source joins.
            self.final[entry.key] = passed
        for end in (end for end in ends if end > passed):
            self.open.setdefault((end, entry.key), []).append(entry)
        return True


class Sessions(_TimeWindows):
    """Entries of a key that are less than `gap` apart."""

    def __init__(self, gap: int, **options: Any) -> None:
        super().__init__(**options)
        self.gap = gap

    def add(self, entry: Entry, closed: float) -> bool:
        near = [
            window
            for window, entries in self.open.items()
            if window[1] == entry.key and any(abs(entry.time - other.time) < self.gap for other in entries)
        ]
        if not near and entry.time + self.gap - 1 <= closed:
            return False
        entries = [entry, *(other for window in near for other in self.open.pop(window))]
        self.open[max(other.time for other in entries) + self.gap - 1, entry.key] = entries
        return True


class IntervalJoin:
    """Pairs of one key that are at most `within` apart, without the entries that were late."""

    def __init__(self, within: int, tolerance: int, late: list[int]) -> None:
        self.within = within
        self.tolerance = tolerance
        self.late = late
        self.entries: tuple[list[Entry], list[Entry]] = ([], [])
        self.results: list[tuple[int, int]] = []

    def take(self, entry: Entry, side: int) -> None:
        if entry.value in self.late:
            assert any(entry.time < other.time - self.tolerance for other in self.entries[side])
            return
        for other in sorted(self.entries[1 - side], key=lambda other: other.time):
            if other.key == entry.key and abs(other.time - entry.time) <= self.within:
                pair = (entry.value, other.value)
                self.results.append(pair if side == 0 else (pair[1], pair[0]))
        self.entries[side].append(entry)


class Latest:
    """The latest values of both sides of a key, at each change once both are known."""

    def __init__(self) -> None:
        self.known: dict[str | None, list[int | None]] = {}
        self.results: list[tuple[int | None, int | None]] = []

    def take(self, entry: Entry, side: int) -> None:
        sides = self.known.setdefault(entry.key, [None, None])
        sides[side] = entry.value
        if None not in sides:
            self.results.append((sides[0], sides[1]))


class Lookup:
    """Each value of the left side with the latest of the right one, or with None."""

    def __init__(self) -> None:
        self.right: dict[str | None, int] = {}
        self.results: list[tuple[int, int | None]] = []

    def take(self, entry: Entry, side: int) -> None:
        if side == 1:
            self.right[entry.key] = entry.value
        else:
            self.results.append((entry.value, self.right.get(entry.key)))


class Rolling:
    """A result over the last `size` values of a key, for at most `keys_max` keys."""

    def __init__(self, size: int, keys_max: int, result: Callable[[Any], Any]) -> None:
        self.size = size
        self.keys_max = keys_max
        self.result = result
        self.last: OrderedDict[Hashable, deque[int]] = OrderedDict()
        self.sources: dict[Hashable, str] = {}
        self.results: list[Any] = []

    def take(self, entry: Entry) -> None:
        values = self.last.pop(entry.key, None)
        if values is None:
            values = deque(maxlen=self.size)
            if len(self.last) == self.keys_max:
                del self.last[self.victim(entry.source)]
            self.sources[entry.key] = entry.source
        self.last[entry.key] = values
        values.append(entry.value)
        self.results.append(self.result(values))

    def victim(self, source: str) -> Hashable:
        """The oldest key of a source that is above an equal share, or else the oldest of all."""
        wanted = Counter([source, *(self.sources[key] for key in self.last)])
        ((largest, count),) = wanted.most_common(1)
        is_above = count > -(-self.keys_max // len(wanted))
        return next(key for key in self.last if not is_above or self.sources[key] == largest)
