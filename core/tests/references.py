"""Simple reference implementations of the operators on event time.

They keep all events and search through them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any

__all__ = ("Entry", "IntervalJoin", "Latest", "Lookup", "Rolling", "Sessions", "Watermark", "Windows")

#: (last ns, key, revision, value)
Result = tuple[int, str | None, int, Any]


@dataclass(frozen=True)
class Entry:
    """One value that reaches an operator: from where, when, and which."""

    source: str
    life: int
    time: int
    key: str | None
    value: int


@dataclass
class Watermark:
    """The least time that the sources have come to, less what may come late. It never goes back."""

    #: None: it is told by `tell`
    out_of_orderness: int | None
    ports: int = 1
    at: int | None = None
    sources: dict[tuple[int, str], tuple[int, int]] = field(
        default_factory=dict[tuple[int, str], tuple[int, int]]
    )

    def tell(self, time: int) -> None:
        self.at = time if self.at is None else max(self.at, time)

    def advance(self, entry: Entry, port: int = 0) -> None:
        if self.out_of_orderness is None:
            return
        life, time = self.sources.get((port, entry.source), (entry.life, entry.time))
        # A producer that was started again begins anew.
        self.sources[port, entry.source] = (
            entry.life,
            max(time, entry.time) if life == entry.life else entry.time,
        )
        if len({port for port, _ in self.sources}) == self.ports:
            self.tell(min(time for _, time in self.sources.values()) - self.out_of_orderness - 1)

    def passed(self, time: int, grace: int = 0) -> bool:
        return self.at is not None and time <= self.at - grace


class Windows:
    """Windows `width` wide whose last ns is just before a multiple of `slide`."""

    def __init__(
        self,
        width: int,
        slide: int,
        grace: int,
        out_of_orderness: int | None,
        result: Callable[[list[int]], Any],
    ) -> None:
        self.width = width
        self.slide = slide
        self.grace = grace
        self.result = result
        self.watermark = Watermark(out_of_orderness)
        self.entries: list[Entry] = []
        self.fresh: set[tuple[int, str]] = set()
        self.revisions: dict[tuple[int, str], int] = {}
        self.results: list[Result] = []
        self.late: list[int] = []

    def ends(self, time: int) -> list[int]:
        first = (time // self.slide + 1) * self.slide - 1
        return list(range(first, time + self.width, self.slide))

    def take(self, entry: Entry) -> None:
        ends = self.ends(entry.time)
        open_ends = [end for end in ends if not self.watermark.passed(end, self.grace)]
        if ends and not open_ends:
            self.late.append(entry.value)
            return
        self.entries.append(entry)
        self.fresh |= {(end, entry.key or "") for end in open_ends}
        self.watermark.advance(entry)
        self.fire_due()

    def fire_due(self) -> None:
        for end, key in sorted(self.fresh):
            if self.watermark.passed(end):
                self.fire(end, key)

    def fire(self, end: int, key: str) -> None:
        self.fresh.remove((end, key))
        inside = [e for e in self.entries if (e.key or "") == key and end - self.width < e.time <= end]
        inside.sort(key=lambda entry: entry.time)
        revision = self.revisions.get((end, key), -1) + 1
        self.revisions[end, key] = revision
        self.results.append((end, key or None, revision, self.result([entry.value for entry in inside])))


@dataclass
class Session:
    """Entries of one key that follow each other."""

    key: str
    entries: list[Entry]
    revision: int = -1
    fresh: bool = True

    def end(self, gap: int) -> int:
        return max(entry.time for entry in self.entries) + gap - 1


class Sessions:
    """Entries of a key that are less than `gap` apart."""

    def __init__(
        self, gap: int, grace: int, out_of_orderness: int | None, result: Callable[[list[int]], Any]
    ) -> None:
        self.gap = gap
        self.grace = grace
        self.result = result
        self.watermark = Watermark(out_of_orderness)
        self.sessions: list[Session] = []
        self.results: list[Result] = []
        self.late: list[int] = []

    def take(self, entry: Entry) -> None:
        key = entry.key or ""
        near = [
            session
            for session in self.sessions
            if session.key == key
            and not (self.watermark.passed(session.end(self.gap), self.grace) and not session.fresh)
            and any(abs(entry.time - other.time) < self.gap for other in session.entries)
        ]
        if not near and self.watermark.passed(entry.time + self.gap - 1, self.grace):
            self.late.append(entry.value)
            return
        near.sort(key=lambda session: session.end(self.gap))
        joined = Session(key, [entry, *(other for session in near for other in session.entries)])
        for session in near:
            self.sessions.remove(session)
            if session.end(self.gap) == joined.end(self.gap):
                joined.revision = session.revision
            elif session.revision >= 0:
                taken_back = (session.end(self.gap), entry.key, session.revision + 1, self.result([]))
                self.results.append(taken_back)
        self.sessions.append(joined)
        self.watermark.advance(entry)
        self.fire_due()

    def fire_due(self) -> None:
        for session in sorted(self.sessions, key=lambda session: (session.end(self.gap), session.key)):
            if session.fresh and self.watermark.passed(session.end(self.gap)):
                self.fire(session)

    def fire(self, session: Session) -> None:
        session.fresh = False
        session.revision += 1
        values = [
            entry.value for entry in sorted(session.entries, key=lambda entry: (entry.time, entry.value))
        ]
        end = session.end(self.gap)
        self.results.append((end, session.key or None, session.revision, self.result(values)))


class IntervalJoin:
    """Pairs of one key that are at most `within` apart."""

    def __init__(self, within: int, grace: int, out_of_orderness: int) -> None:
        self.within = within
        self.grace = grace
        self.watermark = Watermark(out_of_orderness, ports=2)
        self.entries: tuple[list[Entry], list[Entry]] = ([], [])
        self.results: list[tuple[int, int]] = []
        self.late: list[int] = []

    def take(self, entry: Entry, side: int) -> None:
        if self.watermark.passed(entry.time + self.within, self.grace):
            self.late.append(entry.value)
            return
        for other in sorted(self.entries[1 - side], key=lambda other: other.time):
            if other.key == entry.key and abs(other.time - entry.time) <= self.within:
                pair = (entry.value, other.value)
                self.results.append(pair if side == 0 else (pair[1], pair[0]))
        self.entries[side].append(entry)
        self.watermark.advance(entry, side)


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
