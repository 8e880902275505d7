"""`InvalidRanges`: the results that may be wrong, and the order in which they are repaired.

This module uses no network and no clock.

Invariants:
- A range that was added stays covered by some range, until `finish` is called for it.
- There are at most `RANGES_MAX` ranges.
- Producers take turns, and keys that become invalid again and again wait longer each time.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Final, Literal

import msgspec

from meshfold_mesh.consumers.ranges import LAST_NS, Keys, Range

__all__ = ("ERASED", "RANGES_MAX", "REWOUND", "SHARED_READ_MIN", "Invalid", "InvalidRanges")

RANGES_MAX: Final = 1024
#: The first and the longest wait between an invalidation and its repair.
WAIT_NS_MIN: Final = 10**9
WAIT_NS_MAX: Final = 60 * 10**9
#: From so many ranges on, one read of all devices is cheaper than a read for each.
SHARED_READ_MIN: Final = 16
#: Takes the place of the producer of an erasure. Merged ranges keep it.
ERASED: Final = b"erased"
#: That of a rewind, which also changes closed results and those of earlier versions. Such a range is merged
#: only with its like, and is repaired alone. What is left of it for later is an ordinary range.
REWOUND: Final = b"rewound"

#: `due`: it can be repaired. `awaited`: it also has a result that is provisional until then.
#: `open`: the live graph has not closed its windows yet.
type State = Literal["due", "awaited", "open"]


class Invalid(msgspec.Struct, array_like=True, eq=False):
    """Results of one output that may be wrong, missing or obsolete."""

    output: str
    results: Range
    #: the time of the last input that has caused it
    cause_ns: int
    #: the producer of that input
    producer: bytes
    #: since when it has been due, by the wall clock
    since_ns: int
    state: State = "due"
    #: while it is open: it is due when the results up to this time are final
    final_ns: int = LAST_NS
    #: the repairs that have begun, and have not corrected it
    attempts: int = 0
    #: Whether only a loss has caused it. That taints no result which the task has computed with the event.
    is_loss: bool = False
    #: so many of the stages with running state before its output have the right state
    right: int = 0

    @property
    def kind(self) -> tuple[str, bool, bool]:
        """What ranges must have in common to be merged."""
        return self.output, self.state == "open", self.producer == REWOUND

    @property
    def paced_with(self) -> tuple[bytes, Keys, bool]:
        """What ranges have in common that wait together. A repetition must not delay a first attempt."""
        return self.producer, self.results.keys, self.attempts > 0

    def include(self, other: Invalid) -> None:
        """Extend it to another range of its `kind`."""
        self.results = self.results.union(other.results)
        self.cause_ns = max(self.cause_ns, other.cause_ns)
        self.since_ns = min(self.since_ns, other.since_ns)
        self.final_ns = min(self.final_ns, other.final_ns)
        self.attempts = min(self.attempts, other.attempts)
        self.is_loss &= other.is_loss
        self.right = min(self.right, other.right)
        if other.producer == ERASED:
            self.producer = ERASED
        if other.state == "awaited":
            self.state = "awaited"


class _Pace(msgspec.Struct):
    wait_ns: int
    #: when the next repair may begin, or the last one has
    at_ns: int


class InvalidRanges:
    """The ranges of one task. Times are those of the wall clock, unless they are about results."""

    def __init__(self, saved: Iterable[Invalid] = ()) -> None:
        self._groups = defaultdict[tuple[str, Keys], list[Invalid]](list)
        self._count = 0
        #: those of the present repair
        self.taken: list[Invalid] = []
        self._paces: dict[tuple[bytes, Keys, bool], _Pace] = {}
        #: by producer: the number of the last repair that it had its turn in
        self._turns: dict[bytes, int] = {}
        self._repairs = 0
        #: when the next repair may begin, or None if that has to be found out
        self._next_ns: float | None = None
        for invalid in saved:
            self._insert(invalid)

    def __len__(self) -> int:
        return self._count + len(self.taken)

    def __iter__(self) -> Iterator[Invalid]:
        yield from self.taken
        yield from self._untaken()

    def _untaken(self) -> Iterator[Invalid]:
        for group in self._groups.values():
            yield from group

    def add(self, invalid: Invalid, now_ns: int, *, wait_ns: int | None = None) -> None:
        """Add a range.

        :param wait_ns: how long its repair has to wait, unless that follows from the last one of its keys
        """
        if invalid.producer == REWOUND and invalid.state == "open":
            invalid.producer = b""
        name = invalid.paced_with
        pace = self._paces.get(name)
        if wait_ns is not None:
            self._paces[name] = _Pace(WAIT_NS_MIN, now_ns + wait_ns)
        elif invalid.state == "due" and (pace is None or pace.at_ns <= now_ns) and not self._has_due(invalid):
            is_repeated = pace is not None and now_ns - pace.at_ns <= pace.wait_ns
            wait_ns = min(2 * pace.wait_ns, WAIT_NS_MAX) if pace and is_repeated else WAIT_NS_MIN
            self._paces[name] = _Pace(wait_ns, now_ns + wait_ns)
        if len(self._paces) > 4 * RANGES_MAX:
            used = {own.paced_with for own in (invalid, *self)}
            self._paces = {name: own for name, own in self._paces.items() if name in used}
        self._insert(invalid)
        while self._count > RANGES_MAX:
            self._merge_nearest()

    def _has_due(self, new: Invalid) -> bool:
        group = self._groups.get((new.output, new.results.keys), ())
        return any(own.state != "open" and own.paced_with == new.paced_with for own in group)

    def _insert(self, new: Invalid) -> None:
        group = self._groups[new.output, new.results.keys]
        self._count -= len(group)
        kept: list[Invalid] = []
        for own in group:
            is_alike = (own.state == "open") == (new.state == "open") and own.producer == new.producer
            if is_alike and own.results.overlaps(new.results):
                new.include(own)
            else:
                kept.append(own)
        group[:] = [*kept, new]
        self._count += len(group)
        self._next_ns = None

    def _remove(self, invalid: Invalid) -> None:
        name = invalid.output, invalid.results.keys
        self._groups[name].remove(invalid)
        if not self._groups[name]:
            del self._groups[name]
        self._count -= 1
        self._next_ns = None

    def _merge_nearest(self) -> None:
        """Merge an eighth of the ranges, if possible of the producer with the most, and of the same keys."""
        most, count = Counter(own.producer for own in self._untaken()).most_common(1)[0]
        ranges = [own for own in self._untaken() if own.producer == most or count < RANGES_MAX // 4]
        ranges.sort(key=lambda own: (own.kind, own.results.keys.text or "", own.results[1:]))
        pairs = [(first, second) for first, second in pairwise(ranges) if first.kind == second.kind]
        pairs.sort(key=lambda pair: _distance(pair[0].results, pair[1].results))
        merged: dict[Invalid, None] = {}
        for first, second in pairs[: RANGES_MAX // 8]:
            if first not in merged and second not in merged:
                merged |= {first: None, second: None}
                self._remove(first)
                self._remove(second)
        for first, second in zip(list(merged)[::2], list(merged)[1::2], strict=True):
            first.include(second)
            self._insert(first)

    def covering(
        self, output: str, *, with_taken: bool = True
    ) -> Callable[[str | None, int], Invalid | None]:
        """Return a function that finds a range with a result of an output, by its full key and its time.

        An awaited range also has the later results of its keys, because they must not overtake it.
        """
        keyed = defaultdict[str | None, list[Invalid]](list)
        wide: list[Invalid] = []
        for own in self if with_taken else self._untaken():
            if own.output == output:
                keys = own.results.keys
                (keyed[keys.text] if keys.scope == "key" else wide).append(own)

        def find(key: str | None, time_ns: int) -> Invalid | None:
            ranges = (
                own
                for own in (*keyed.get(key, ()), *wide)
                if own.results.has(
                    key, min(time_ns, own.results.until_ns) if own.state == "awaited" else time_ns
                )
            )
            return min(ranges, key=lambda own: (own.is_loss, own.right), default=None)

        return find

    def close_windows(self, final_ns: Callable[[Invalid], int], now_ns: int) -> None:
        """Make the open ranges due whose results have become final."""
        for own in [own for own in self._untaken() if own.state == "open" and own.final_ns <= final_ns(own)]:
            self._remove(own)
            self._insert(msgspec.structs.replace(own, state="due", since_ns=now_ns, final_ns=LAST_NS))

    def keep(self, changed: Callable[[Invalid], Invalid | None]) -> None:
        """Replace each range that is not being repaired, or remove it."""
        for own in list(self._untaken()):
            self._remove(own)
            if (new := changed(own)) is not None:
                self._insert(new)

    def _ready_ns(self, invalid: Invalid) -> float:
        if invalid.state == "open":
            return math.inf
        pace = self._paces.get(invalid.paced_with)
        return 0 if pace is None or invalid.state == "awaited" else pace.at_ns

    @property
    def next_ns(self) -> float:
        """When `take` will return ranges, or infinity."""
        if self._next_ns is None:
            self._next_ns = min(map(self._ready_ns, self._untaken()), default=math.inf)
        return math.inf if self.taken else self._next_ns

    def take(self, now_ns: int, span_ns: Callable[[str], int]) -> list[Invalid]:
        """Begin the next repair, and return its ranges, which are of one output.

        :param span_ns: returns the result time that one repair of an output may cover
        """
        ready = [own for own in self._untaken() if self._ready_ns(own) <= now_ns]
        if self.taken or not ready:
            return []
        first = min(
            ready,
            key=lambda own: (own.state != "awaited", self._turns.get(own.producer, 0), own.results.since_ns),
        )
        self._repairs += 1
        self._turns = {own.producer: self._turns.get(own.producer, 0) for own in ready}
        self._turns[first.producer] = self._repairs
        since_ns = first.results.since_ns
        until_ns = min(LAST_NS, since_ns + span_ns(first.output))
        near = [
            own
            for own in ready
            if own.output == first.output and since_ns <= own.results.since_ns <= until_ns
            # A repair that cannot recompute taints all of its ranges, unless all are losses.
            if own.is_loss == first.is_loss
            if own is first
            or (own.attempts == first.attempts == 0 and REWOUND not in (own.producer, first.producer))
        ]
        if len(near) < SHARED_READ_MIN:
            keys = first.results.keys
            near = [own for own in near if keys.covers(own.results.keys)]
        for own in near:
            self._remove(own)
            own.attempts += 1
        self.taken = near
        return near

    def put_back(self, ranges: Iterable[Invalid]) -> None:
        """Leave some ranges of the present repair to a later one."""
        for own in ranges:
            self.taken.remove(own)
            own.attempts -= 1
            self._insert(own)

    def finish(self) -> None:
        """End the present repair. The caller adds what is left of its ranges."""
        self.taken = []


def _distance(first: Range, second: Range) -> tuple[bool, int]:
    return first.keys != second.keys, abs(second.since_ns - first.until_ns)
