"""`SourceProgress`: how far each producer has come in event time, which the shuffle tells all partitions.

A partition gets only the events of its keys. Without this, its windows would stay open while those keys are silent.

Invariant: a partition hears of a time only after it has got its share of the events up to that time.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec

from meshfold.core import Event, Route

__all__ = ("Reached", "SourceProgress", "decode_reached")

#: The partitions are told at most so often, unless there is a new producer.
TELL_NS: Final = 10**9
#: After so many producers, all count as new again.
KNOWN_MAX: Final = 65_536


class Reached(NamedTuple):
    """A producer has reached an event time on an input."""

    address: str
    producer: bytes
    incarnation: bytes
    time: int


def decode_reached(data: bytes) -> list[Reached]:
    """Return what `SourceProgress.take` or `save` has encoded."""
    return msgspec.msgpack.decode(data, type=list[Reached])


class SourceProgress:
    """What the partitions have not been told yet.

    :param routes: the inputs that a stage on event time reads
    :param saved: from `save`; empty for a new task
    """

    def __init__(self, routes: Iterable[Route[Any]], saved: bytes) -> None:
        self._routes = frozenset(routes)
        self._untold = {reached[:2]: reached for reached in (decode_reached(saved) if saved else [])}
        self._known: set[tuple[str, bytes]] = set()
        self._next_ns = 0

    @property
    def due_ns(self) -> int | None:
        """When `take` has something to tell, by the clock of the task."""
        return self._next_ns if self._untold else None

    def note(self, route: Route[Any], events: list[Event[Any]]) -> None:
        """Note events of one producer that were sent to their partitions."""
        if route not in self._routes:
            return
        source = route.address, events[0].producer
        self._untold[source] = Reached(*source, events[0].incarnation, max(event.time for event in events))
        if source not in self._known:
            # A partition waits only for the producers that it has heard of.
            self._next_ns = 0
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            self._known.add(source)

    def take(self, now_ns: int) -> bytes | None:
        """Return what to tell now, if anything."""
        if not self._untold or now_ns < self._next_ns:
            return None
        message = self.save()
        self.clear()
        self._next_ns = now_ns + TELL_NS
        return message

    def clear(self) -> None:
        """Forget what has not been told."""
        self._untold.clear()

    def save(self) -> bytes:
        """Return what has not been told. The slowest producer is first, so that the others cannot overtake it."""
        return msgspec.msgpack.encode(sorted(self._untold.values(), key=lambda reached: reached.time))
