"""Inlets: the receiving ends of bridges.

Remote events keep their sequence numbers, and gaps and duplicates are counted. Received events use credit
just like published ones. If a reader applies backpressure, the rest of a batch is buffered in the inlet, up
to a limit, and delivered when credit returns. A bridge reports the remaining credit to the sending node.
"""

import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.errors import MeshfoldError, WouldBlock
from meshfold_core.kernel.failures import report_failure
from meshfold_native import (
    Incoming,
    ProducerInfo,
    expect_seq,
    producers,
    push_batch,
    push_waiting,
    room_for,
    unpack_batch,
    unpack_retained,
    when_room,
    window_for,
)

if TYPE_CHECKING:
    from meshfold_core.model.registry import Taint
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase

__all__ = ("Inlet", "InletReceipt")

#: Maximum number of batches that wait for credit. A further batch is rejected as a whole.
HELD_BATCHES_MAX: Final = 64


class InletReceipt(NamedTuple):
    """The result of pushing a batch.

    `held` is the number of events that wait in the inlet for credit.
    The other counts do not include them yet.
    """

    delivered: int
    duplicates: int
    lost: int
    first_seq: int
    last_seq: int
    held: int = 0


class _Held(NamedTuple):
    """A batch with waiting events, and its (producer, incarnation)."""

    batch: Incoming
    of: tuple[bytes, bytes]


class Inlet:
    """Receives batches of remote producers on one route. Created by `graph.links.inlet`."""

    def __init__(self, graph: GraphBase, r: Route[Any], name: str) -> None:
        self._graph = graph
        self._route = r
        self.name = name
        self._lock = threading.RLock()
        self._held: deque[_Held] = deque()
        self._listens = False
        self._credit_callback: Callable[[], object] | None = None
        #: number of batches rejected because too many were waiting
        self.refused = 0
        #: if set, it is called instead of `resume` when credit returns, so that its owner chooses the thread
        self.on_room: Callable[[], object] | None = None

    def push(
        self,
        meta: bytes,
        payload: bytes | None,
        *,
        producer: bytes,
        incarnation: bytes,
        taints: Sequence[Taint] = (),
        invalid: Sequence[int] = (),
    ) -> InletReceipt:
        """Receive one batch. Never waits.

        Events without credit wait in the inlet, in order, and are delivered when credit returns.
        The receipt counts them as `held`.

        :param meta: the metadata section of the batch (docs/reference/batch-format.md)
        :param payload: the payload section; None if only metadata was sent
        :param producer: the producer id of the events
        :param incarnation: the incarnation of the producer
        :param taints: taints that are added to every event
        :param invalid: the ascending indices of events to drop. They are counted with the reason `schema`
        :raises DecodeError: with reason `batch` if the bytes are not a valid batch; nothing was changed
        :raises WouldBlock: if 64 batches are waiting; nothing was changed.
            Push the batch again when `credit` is above 0
        :raises TaintExceeded: if an event has a taint that the route does not allow; nothing was changed
        """
        with self._lock:
            if self._held and len(self._held) >= HELD_BATCHES_MAX:
                self.refused += 1
                raise WouldBlock(
                    f"{len(self._held)} batches for {self._route.text} are waiting for its readers",
                    fix="push it again when `credit` is above 0",
                    route=self._route.text,
                )
            names = tuple(map(str, taints)) if taints else ()
            whole = (self._graph, self._route, meta, payload, producer, incarnation, names, invalid)
            of = (producer, incarnation)
            if self._held:
                # Queued behind the waiting batches, to keep the order of numbers.
                batch = unpack_batch(*whole)
                self._held.append(_Held(batch, of))
                return InletReceipt(0, 0, 0, *batch.numbers, batch.waiting)
            delivered, duplicates, lost, first, last, rest = push_batch(*whole)
            waiting = 0 if rest is None else rest.waiting
            if rest is not None:
                self._hold(_Held(rest, of))
            return InletReceipt(delivered, duplicates, lost, first, last, waiting)

    def push_retained(
        self,
        batches: Sequence[tuple[bytes, bytes | None]],
        *,
        producer: bytes,
        incarnation: bytes,
        next_seq: int,
        taints: Sequence[Taint] = (),
    ) -> None:
        """Receive the newest event of every key that a producer retained before this reader attached.

        An event is delivered, and counted as replayed, unless the graph already has the same or a newer event
        for its key. The call never blocks: events without credit are buffered in the inlet.

        :param batches: the metadata and payload sections of each batch (docs/reference/batch-format.md)
        :param next_seq: the next sequence number of the producer.
            Counting begins there if the producer is new
        :raises DecodeError: with reason `batch` if the bytes are not valid batches; nothing was changed
        :raises TaintExceeded: if an event has a taint that the route does not allow; nothing was changed
        """
        with self._lock:
            batch = unpack_retained(
                self._graph, self._route, batches, producer, incarnation, next_seq, tuple(map(str, taints))
            )
            held = _Held(batch, (producer, incarnation))
            if self._held:
                self._held.append(held)
                return
            push_waiting(self._graph, self._route, batch)
            if batch.waiting:
                self._hold(held)

    def _hold(self, held: _Held) -> None:
        self._held.appendleft(held)
        self._listen(held.batch.needs)

    def _listen(self, needs: int) -> None:
        if not self._listens:
            self._listens = True
            when_room(self._graph, partial(_resume, weakref.ref(self)), self._route, needs)

    def resume(self) -> None:
        """Deliver waiting events for which credit has returned, then call the function set by `on_credit`."""
        with self._lock:
            self._listens = False
            while self._held and not self._listens:
                if room_for(self._graph, self._route) == 0:
                    self._listen(0)
                    return
                held = self._held.popleft()
                try:
                    push_waiting(self._graph, self._route, held.batch)
                except MeshfoldError as error:
                    # The batch was valid when it arrived. A taint bound was declared since then.
                    report_failure(self._graph, 0, error)
                    continue
                if held.batch.waiting:
                    self._hold(held)
            told = self._credit_callback
        if told is not None:
            told()

    @property
    def held(self) -> int:
        """The number of events that wait here for credit."""
        with self._lock:
            return sum(held.batch.waiting for held in self._held)

    def window(self) -> tuple[int, int | None] | None:
        """Return how many further (events, payload bytes) a producer may send without waiting here.

        The second is None if bytes are not limited.
        The result is None if no reader of this graph makes producers wait.
        """
        with self._lock:
            room = window_for(self._graph, self._route)
            if room is None:
                return None
            events, size = room
            held = sum(held.batch.payload_bytes for held in self._held)
            return max(0, events - self.held), None if size is None else max(0, size - held)

    def last_seq(self, producer: bytes, incarnation: bytes) -> int:
        """Return the last sequence number received from a producer, including waiting events.
        0 for an unknown producer.
        """
        with self._lock:
            for held in reversed(self._held):
                if held.of == (producer, incarnation):
                    return held.batch.numbers[1]
            return next((row.last for row in self._producers(producer, incarnation)), 0)

    def _producers(self, producer: bytes, incarnation: bytes) -> list[ProducerInfo]:
        rows = producers(self._graph, self._route)
        return [row for row in rows if (row.producer, row.incarnation) == (producer, incarnation)]

    def on_credit(self, call: Callable[[], object] | None) -> None:
        """Set a function to call after waiting events were delivered.

        It is called on the thread that returned the credit, so it must be fast.
        """
        require_plain("an inlet", call)
        self._credit_callback = call

    def expect(self, producer: bytes, incarnation: bytes, last_seq: int) -> int:
        """Record that a producer has sent all sequence numbers up to `last_seq`.

        Returns the number of events that are newly counted as `link_loss`. While events of this producer are
        buffered here, the call has no effect and returns 0.
        """
        with self._lock:
            if any(held.of == (producer, incarnation) for held in self._held):
                return 0
            return expect_seq(self._graph, self._route, producer, incarnation, last_seq)

    def producers(self) -> list[ProducerInfo]:
        """Return every remote producer with its counters and sequence numbers."""
        return producers(self._graph, self._route)

    def attach_seq(self, producer: bytes, incarnation: bytes) -> int:
        """Return the first sequence number that is counted for a producer. 0 for an unknown producer."""
        return next((row.first for row in self._producers(producer, incarnation)), 0)


def _resume(held: weakref.ref[Inlet]) -> None:
    inlet = held()
    if inlet is not None:
        (inlet.on_room or inlet.resume)()
