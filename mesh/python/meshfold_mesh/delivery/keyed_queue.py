"""Queues the events for a handler, and preserves their order per key.

`KeyedQueue` has no clock and invokes no callbacks. The events of one key form a **lane**. Events without a
key share one lane, unless calls can run concurrently. A lane is **held** from `take` until `release`, which
covers a call and the backoff after a failed call. Events wait in one queue, and a lane gets a queue of its
own only when its turn comes while it is held.

Invariants:
- The events of a lane are taken in order, and never while the lane is held.
- Among the lanes that are not held, the oldest event is taken first.
"""

import heapq
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey

__all__ = ("KeyedQueue", "WaitingEvent")


@dataclass(eq=False, slots=True)
class WaitingEvent[T]:
    """A queued event, with the data that its source needs to mark it as processed."""

    event: Event[Any]
    ticket: T
    #: The position in the order of arrival.
    number: int
    lane: FullKey | int
    arrived_s: float
    #: The maximum size of a batch that contains this event. A failed batch is halved to isolate the event
    #: that causes the failure.
    most: int
    attempts: int = 0
    #: For a sampled event: the attempts that have begun.
    spans: int = 0
    #: Whether its last call failed because a lazy payload could not be fetched.
    is_unfetched: bool = False


class KeyedQueue[T]:
    """The lanes of one handler.

    :param keyless_in_order: whether the events without a key share a lane
    :param most: the maximum number of events per call
    """

    def __init__(self, *, keyless_in_order: bool, most: int) -> None:
        self._keyless_in_order = keyless_in_order
        self._most = most
        self._arrived: deque[WaitingEvent[T]] = deque()
        #: The events that were passed over or put back, by lane. They are older than those in `_arrived`.
        self._lanes: dict[FullKey | int, deque[WaitingEvent[T]]] = {}
        #: A heap of those lanes that are not held, ordered by the number of their first event.
        self._free: list[tuple[int, deque[WaitingEvent[T]]]] = []
        self._added = 0
        #: the events that are not known to wait for a held lane
        self.free_events = 0
        self._held: set[FullKey | int] = set()

    @property
    def first(self) -> WaitingEvent[T] | None:
        """The event that `take` would begin with."""
        if self._free:
            return self._free[0][1][0]
        while self._arrived and self._arrived[0].lane in self._held:
            self._pass_over()
        return self._arrived[0] if self._arrived else None

    def _pass_over(self) -> None:
        waiting = self._arrived.popleft()
        self._lanes.setdefault(waiting.lane, deque()).append(waiting)
        self.free_events -= 1

    def add(
        self, events: Sequence[Event[Any]], ticket: T, now_s: float, keys: Mapping[int, str | None] | None
    ) -> None:
        """Add events at the ends of their lanes.

        :param keys: replace the keys of the events, by sequence number
        """
        for number, event in enumerate(events, self._added):
            given = keys.get(event.seq) if keys else None
            key = event.full_key if given is None else given
            lane = number if key is None and not self._keyless_in_order else key
            self._arrived.append(WaitingEvent(event, ticket, number, lane, now_s, self._most))
        self._added += len(events)
        self.free_events += len(events)

    def take(self, *, alone: bool = False) -> list[WaitingEvent[T]]:
        """Take the events of one call, and hold their lanes. There must be a `first`."""
        first = self.first
        assert first is not None
        count = 1 if alone else first.most
        taken = self._take_from_lanes(count, first.most) if self._free else []
        if (
            not self._free
            and first.most == self._most
            and not any(waiting.lane in self._lanes for waiting in taken)
        ):
            self._take_arrived(count, taken)
        self._held.update([waiting.lane for waiting in taken])
        return taken

    def _take_from_lanes(self, count: int, most: int) -> list[WaitingEvent[T]]:
        taken: list[WaitingEvent[T]] = []
        #: Like `_free`, but for the lanes that this call holds.
        own: list[tuple[int, deque[WaitingEvent[T]]]] = []
        while len(taken) < count and (own or self._free):
            heap = own if own and (not self._free or own[0][0] < self._free[0][0]) else self._free
            lane = heap[0][1]
            if lane[0].most != most:
                break
            heapq.heappop(heap)
            if heap is self._free:
                self.free_events -= len(lane)
            taken.append(lane.popleft())
            if lane:
                heapq.heappush(own, (lane[0].number, lane))
            else:
                del self._lanes[taken[-1].lane]
        return taken

    def _take_arrived(self, count: int, taken: list[WaitingEvent[T]]) -> None:
        arrived = self._arrived
        before = len(taken)
        while arrived and len(taken) < count:
            if arrived[0].lane in self._held:
                self._pass_over()
            else:
                taken.append(arrived.popleft())
        self.free_events -= len(taken) - before

    def release(self, taken: Sequence[WaitingEvent[T]], *, again: bool) -> None:
        """Release the lanes of events that `take` returned.

        :param again: put the events back at the front of their lanes
        """
        for waiting in reversed(taken) if again else ():
            self._lanes.setdefault(waiting.lane, deque()).appendleft(waiting)
        keys = {waiting.lane for waiting in taken}
        self._held -= keys
        for key in self._lanes.keys() & keys:
            lane = self._lanes[key]
            heapq.heappush(self._free, (lane[0].number, lane))
            self.free_events += len(lane)
