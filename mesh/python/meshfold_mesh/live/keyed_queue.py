"""Queues the events for a handler, and preserves their order per key.

`KeyedQueue` has no clock and invokes no callbacks. It keeps one sub-queue (a **lane**) per key. Events
without a key share one lane, unless calls can run concurrently. A lane is **held** from `take` until
`release`, which covers a call and the backoff after a failed call.

Invariants:
- The events of a lane are taken in order, and never while the lane is held.
- Among the lanes that are not held, the oldest event is taken first.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from meshfold_core.model.event import Event

__all__ = ("KeyedQueue", "WaitingEvent")

T = TypeVar("T")


@dataclass(eq=False, slots=True)
class WaitingEvent(Generic[T]):
    """A queued event, with the data that its source needs to mark it as processed."""

    event: Event[Any]
    ticket: T
    #: The position in the order of arrival.
    number: int
    lane: str | int | None
    arrived_s: float
    #: The maximum size of a batch that contains this event. A failed batch is halved to isolate the event
    #: that causes the failure.
    most: int
    attempts: int = 0


class KeyedQueue(Generic[T]):
    """The lanes of one handler.

    :param keyless_in_order: whether the events without a key share a lane
    :param most: the maximum number of events per call
    """

    def __init__(self, *, keyless_in_order: bool, most: int) -> None:
        self._keyless_in_order = keyless_in_order
        self._most = most
        self._keyed_queue: dict[str | int | None, deque[WaitingEvent[T]]] = {}
        #: A heap of the lanes that are not held, ordered by the number of their first event.
        self._free: list[tuple[int, deque[WaitingEvent[T]]]] = []
        self._added = 0
        #: the events in lanes that are not held
        self.free_events = 0
        self._held: set[str | int | None] = set()

    @property
    def first(self) -> WaitingEvent[T] | None:
        """The event that `take` would begin with."""
        return self._free[0][1][0] if self._free else None

    def add(self, event: Event[Any], ticket: T, now_s: float, by: str | None = None) -> None:
        """Add an event at the end of its lane."""
        self._added += 1
        given = event.key if by is None else by
        key = self._added if given is None and not self._keyless_in_order else given
        lane = self._keyed_queue.get(key)
        if lane is None:
            lane = self._keyed_queue[key] = deque()
            heapq.heappush(self._free, (self._added, lane))
        lane.append(WaitingEvent(event, ticket, self._added, key, now_s, self._most))
        self.free_events += key not in self._held

    def take(self, *, alone: bool = False) -> list[WaitingEvent[T]]:
        """Take the events of one call, and hold their lanes. There must be a `first`."""
        assert self.first is not None
        most = self.first.most
        taken: list[WaitingEvent[T]] = []
        #: Like `_free`, but for the lanes that this call holds.
        own: list[tuple[int, deque[WaitingEvent[T]]]] = []
        while len(taken) < (1 if alone else most) and (own or self._free):
            heap = own if own and (not self._free or own[0][0] < self._free[0][0]) else self._free
            lane = heap[0][1]
            if lane[0].most != most:
                break
            heapq.heappop(heap)
            if heap is self._free:
                self._held.add(lane[0].lane)
                self.free_events -= len(lane)
            taken.append(lane.popleft())
            if lane:
                heapq.heappush(own, (lane[0].number, lane))
        return taken

    def release(self, taken: Sequence[WaitingEvent[T]], *, again: bool) -> None:
        """Release the lanes of events that `take` returned.

        :param again: put the events back at the front of their lanes
        """
        for waiting in reversed(taken) if again else ():
            self._keyed_queue[waiting.lane].appendleft(waiting)
        for key in dict.fromkeys(waiting.lane for waiting in taken):
            self._held.remove(key)
            lane = self._keyed_queue[key]
            if lane:
                heapq.heappush(self._free, (lane[0].number, lane))
                self.free_events += len(lane)
            else:
                del self._keyed_queue[key]
