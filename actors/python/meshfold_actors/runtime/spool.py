"""Durable connections, which queue events in the network's store.

The sender is blocked only if the disk is full.
"""

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from meshfold_core.errors import QueueFull, StoreDamaged, WouldBlock
from meshfold_core.kernel.edge import Edge
from meshfold_native import attach_queue, derive_all, pack_event, room_for, unpack_event

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.route import Route
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("Rows", "Spool")

#: Changes of a store, by their full keys. None deletes the key.
Rows: TypeAlias = dict[tuple[str | int | bytes, ...], bytes | None]

#: The maximum number of events that wait for the next write, and that are read back at once.
_BATCH_EVENTS: Final = 1024


class Spool(Edge):
    """A queue on disk between two routes. Call `collect` and `deliver` between two turns.

    :param store: its part of the store. The keys are consecutive numbers
    :param changed: called when there is something to write
    """

    def __init__(
        self,
        graph: Kernel,
        source: Route[Any],
        sink: Route[Any],
        store: Keyspace,
        changed: Callable[[], None],
    ) -> None:
        self._source = source
        self._sink = sink
        self._store = store
        #: the first event on disk, the first that was not delivered, and the next to write
        self._first = self._next = self._end = int(next(store.keys(), (0,))[0])
        # The numbers have no gaps, so a binary search finds the end.
        for bit in reversed(range(48)):
            if store.entry(self._end + (1 << bit) - 1) is not None:
                self._end += 1 << bit
        name = f"{source.text} -> {sink.text}"
        self._queue = attach_queue(graph, source, name, "connect", _BATCH_EVENTS, "block", False, changed)
        super().__init__(graph, self._queue.edge, sink=sink)

    @property
    def waiting(self) -> int:
        """The number of events that were not delivered."""
        return self._end - self._next + self._queue.pending

    @property
    def delivered(self) -> int:
        """The number of the next event to deliver."""
        return self._next

    def collect(self) -> Rows:
        """Return the changes that store the new events and delete the delivered ones."""
        key = self._store.full_key
        rows: Rows = dict.fromkeys(map(key, range(self._first, self._next)))
        self._first = self._next
        for event in self._queue.take(self._queue.pending):
            rows[key(self._end)] = pack_event(event)
            self._end += 1
        return rows

    def deliver(self) -> bool:
        """Publish as many stored events as the input has room for. Return whether there were any.

        :raises StoreDamaged: if one of them cannot be read
        """
        before = self._next
        room = min(room_for(self._graph, self._sink), self._end - before, _BATCH_EVENTS)
        for entry in itertools.islice(self._store.scan(after=before - 1), room):
            event = unpack_event(self._source, entry.value)
            if event is None:
                raise StoreDamaged(
                    f"an event for {self._sink.text} cannot be read",
                    fix="restore a backup",
                    path=str(self._store.path),
                    offset=0,
                )
            try:
                derive_all(self._graph, self._sink, [event], "connect", ())
            except WouldBlock, QueueFull:
                break
            self._next += 1
        return self._next > before
