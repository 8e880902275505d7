"""`Heads`: how far the keys of a stage with running state had come when a repair began."""

from collections.abc import Iterator
from typing import NamedTuple

from meshfold_mesh.consumers.ranges import FIRST_NS, LAST_NS, FinalTimes, Keys

__all__ = ("Head", "Heads")


class Head(NamedTuple):
    """One key. See `core/src/operator/running/heads.rs`."""

    #: the times of its items. The first is `FIRST_NS` if it is not known
    first_ns: int
    last_ns: int
    #: its timers up to this time have fired, and no later one has
    fired_ns: int
    items: int
    is_repairable: bool

    def items_since(self, time_ns: int) -> float:
        """Estimate how many of its items are not before a time."""
        return self.items * min(1, max(0, self.last_ns - time_ns + 1) / (self.last_ns - self.first_ns + 1))


class Heads(NamedTuple):
    """The keys of one stage that the repair concerns."""

    by_key: dict[str | None, Head]
    #: no other key has had a later item
    others_ns: int
    #: their timers have fired up to this time
    others_fired_ns: int
    #: the times up to which the stage has had all items
    complete: FinalTimes
    #: whether an earlier repair has restored their states
    are_right: bool

    def of(self, keys: Keys) -> Iterator[tuple[str | None, Head]]:
        """Iterate over those of some keys."""
        if keys.scope != "key":
            yield from ((key, head) for key, head in self.by_key.items() if keys.has(key))
        elif keys.text in self.by_key:
            yield keys.text, self.by_key[keys.text]

    def last_of(self, key: str | None) -> int:
        """Return the time of the last item or timer of a key."""
        return self.by_key[key].last_ns if key in self.by_key else max(self.others_ns, self.others_fired_ns)

    def first_of(self, key: str | None) -> int:
        """Return a time that precedes no item of a key."""
        if key in self.by_key:
            return self.by_key[key].first_ns
        return LAST_NS if self.others_ns == FIRST_NS else FIRST_NS

    @property
    def first_ns(self) -> int:
        """The same for all keys."""
        unknown_ns = LAST_NS if self.others_ns == FIRST_NS else FIRST_NS
        return min([unknown_ns, *(head.first_ns for head in self.by_key.values())])

    @property
    def last_ns(self) -> int:
        """The time of the last item or timer of any key."""
        return max([self.others_ns, self.others_fired_ns, *(head.last_ns for head in self.by_key.values())])

    def cuts(self, until_ns: int) -> tuple[FinalTimes, FinalTimes]:
        """Return the last times of the items and of the timers in the states, with the input up to a time."""
        complete = self.complete
        keys = self.by_key.keys() | complete.by_key.keys()
        items = {key: max(self.last_of(key), min(complete.of(key), until_ns)) for key in keys}
        others_ns = max(self.others_ns, self.others_fired_ns, min(complete.others_ns, until_ns))
        timers = {key: min(head.fired_ns, until_ns) for key, head in self.by_key.items()}
        return FinalTimes(others_ns, items), FinalTimes(min(self.others_fired_ns, until_ns), timers)
