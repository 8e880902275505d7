"""The ingress buffer of a network.

A value goes directly to its input if possible, and is otherwise buffered here until the input is running and
has capacity.
"""

import heapq
import math
import threading
import time
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from meshfold_actors.design.design import EVENTS_MAX
from meshfold_actors.report import NetworkEvent, reason_of
from meshfold_actors.runtime.worker import WorkerThread
from meshfold_core.errors import MeshfoldError, QueueFull, WiringError, WouldBlock
from meshfold_native import in_turn, room_for, wait_room, when_room

if TYPE_CHECKING:
    from meshfold_actors.runtime.installed import Host
    from meshfold_core.model.route import Route

__all__ = ("Backlog", "Slot")

#: An input, as (key of the member, name of the port). It stays the same when the actor is renamed.
Slot: TypeAlias = tuple[object, str]

#: While the network runs, publishers wait if this many values of their input wait here.
_AHEAD_MAX: Final = 1024
#: How often a waiting publisher checks whether the network still runs, in seconds.
_POLL_S: Final = 0.05


class Backlog:
    """Buffers values for each input, in order.

    A full input does not block the others, because its actor may need their values first.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._graph = host.graph
        #: the actor and the route of each input that runs here
        self.inputs: dict[Slot, tuple[str, Route[Any]]] = {}
        #: whether the network runs, so that waiting for room makes sense
        self.running = False
        self._open = False
        self._lock = threading.Condition()
        #: for each input, its values as (number, bytes), oldest first
        self._waiting: dict[Slot, deque[tuple[int, bytes]]] = {}
        self._number = self._count = 0
        #: how many values have waited here and were published
        self.delivered = 0
        #: the number of the last value to deliver before the network stops
        self._last = math.inf
        #: one entry for each thread that has found the backlog open, and may be publishing
        self._inside: list[None] = []
        self._delivering = self._again = False
        self._watched: set[Slot] = set()
        #: what the store has not seen, by number. None: the value has left
        self._changes: dict[int, tuple[Slot, bytes] | None] = {}

    def __len__(self) -> int:
        return self._count

    def publish(self, slot: Slot, value: Any) -> None:
        """Publish a value now, or keep it. Raises the same errors as `Network.publish`."""
        while True:
            if entered := self._open:
                self._inside.append(None)
            try:
                direct = entered and self._open and slot not in self._waiting and self._last == math.inf
                if (waiting_input := self.inputs.get(slot)) is None:
                    raise WiringError(
                        f"the input {slot[1]} is not here", fix="publish where its actor runs", item=slot[1]
                    )
                try:
                    if direct:
                        self._graph.try_publish(waiting_input[1], value)
                        return
                except WouldBlock:
                    self._host.reports.full(waiting_input[0], slot[1])
            finally:
                if entered:
                    self._inside.pop()
            data = waiting_input[1].encode_value(value)
            if not self._wait(slot, waiting_input[1], len(data), direct):
                self.add(slot, data)
                return self.nudge()

    def _wait(self, slot: Slot, r: Route[Any], size: int, direct: bool) -> bool:
        """Wait a moment for room. Return False if the value should be kept instead."""
        thread = threading.current_thread()
        # An actor that waits for its own network may wait for itself.
        own = isinstance(thread, WorkerThread) and thread.owner is self._host.reports
        if not self.running or own or in_turn(self._graph):
            return False
        if direct:
            wait_room(self._graph, r, size, _POLL_S)
            return True
        with self._lock:
            full = len(self._waiting.get(slot, ())) >= _AHEAD_MAX
            if full:
                self._lock.wait(_POLL_S)
            return full

    def add(self, slot: Slot, data: bytes, number: int | None = None) -> None:
        """Keep an encoded value.

        :param number: its number, if it comes from the store
        :raises QueueFull: if 1,048,576 values wait
        """
        with self._lock:
            if self._count >= EVENTS_MAX:
                raise QueueFull(
                    f"{EVENTS_MAX} events wait for {self._host.network}",
                    fix="let it run",
                    route=slot[1],
                    capacity=EVENTS_MAX,
                )
            self._number = self._number + 1 if number is None else number
            self._waiting.setdefault(slot, deque()).append((self._number, data))
            self._count += 1
            if number is None:
                self._record_change(self._number, (slot, data))

    def open(self, inputs: dict[Slot, tuple[str, Route[Any]]]) -> None:
        """Publish on these inputs from now on. Values of other inputs are dropped and reported."""
        lost: list[NetworkEvent] = []
        with self._lock:
            for slot, queue in [*self._waiting.items()]:
                old = self.inputs.get(slot)
                new = inputs.get(slot)
                kept = new is not None and (old is None or old[1].schema.id == new[1].schema.id)
                for number, data in queue if not kept or old not in (None, new) else ():
                    self._record_change(number, (slot, data) if kept else None)
                if not kept:
                    self._count -= len(self._waiting.pop(slot))
                    what = f"{len(queue)} events waited for an input that is gone"
                    lost.append(
                        NetworkEvent(kind="dropped", actor=old[0] if old else "", port=slot[1], error=what)
                    )
            self.inputs = inputs
            self._open = True
            self._last = math.inf
        for event in lost:
            self._host.reports.add(event)

    def seal(self) -> None:
        """Deliver the values that wait, but keep all later ones."""
        self._last = self._number

    def shut(self) -> None:
        """Keep all values from now on. When this returns, all others have reached the graph."""
        self._open = False
        while self._inside or self._delivering:
            time.sleep(0.0001)

    def changes(self) -> dict[int, tuple[Slot, bytes] | None]:
        """Return the values that came (or, as None, left) since the last call, by number."""
        with self._lock:
            changes = self._changes
            self._changes = {}
            return changes

    def _record_change(self, number: int, entry: tuple[Slot, bytes] | None) -> None:
        if self._host.changed is not None:
            self._changes[number] = entry

    def nudge(self) -> None:
        """Trigger delivery. A store delivers by itself, so that no value is in flight during a snapshot."""
        (self._host.changed or self.deliver)()

    def deliver(self) -> bool:
        """Publish all values that have room.

        Return whether there were any, or another thread is doing this.
        """
        with self._lock:
            self._again = True
            if self._delivering or not self._open:
                return self._delivering
            self._delivering = True
        moved = False
        try:
            while (heads := self._heads()) is not None:
                while heads and self._open:
                    slot = heapq.heappop(heads)[1]
                    if self._send(slot):
                        moved = self._again = True
                        if queue := self._waiting.get(slot):
                            heapq.heappush(heads, (queue[0][0], slot))
        except BaseException:
            self._delivering = False
            raise
        self._watch()
        return moved

    def _heads(self) -> list[tuple[int, Slot]] | None:
        """Return the oldest number of each input.

        If nothing has changed since the last call, end the delivery.
        """
        with self._lock:
            self._delivering = self._again and self._open
            self._again = False
            if not self._delivering:
                return None
            return sorted((queue[0][0], slot) for slot, queue in self._waiting.items() if slot in self.inputs)

    def _send(self, slot: Slot) -> bool:
        (actor, r) = self.inputs[slot]
        queue = self._waiting[slot]
        try:
            if queue[0][0] > self._last or not room_for(self._graph, r):
                return False
            # Without the lock: the event may run actors that wait for a thread that publishes here.
            self._graph.try_publish(r, r.decode_value(queue[0][1]))
        except WouldBlock, QueueFull:
            return False
        except MeshfoldError as error:
            self._host.reports.add(
                NetworkEvent(kind="dropped", actor=actor, port=slot[1], error=reason_of(error))
            )
        with self._lock:
            self._record_change(queue.popleft()[0], None)
            self._count -= 1
            self.delivered += 1
            if not queue:
                del self._waiting[slot]
                self._lock.notify_all()
        return True

    def _watch(self) -> None:
        """Register a callback for when an input may have capacity. A store polls instead."""
        with self._lock:
            slots = (
                [slot for slot in self._waiting if slot not in self._watched]
                if self._open and self._host.changed is None
                else []
            )
            full = [
                (slot, self.inputs[slot][1], len(self._waiting[slot][0][1]))
                for slot in slots
                if slot in self.inputs and self._waiting[slot][0][0] <= self._last
            ]
            self._watched.update(slot for slot, _, _ in full)
        for slot, r, size in full:
            when_room(self._graph, partial(self._on_room, slot), r, size)

    def _on_room(self, slot: Slot) -> None:
        self._watched.discard(slot)
        self.deliver()
