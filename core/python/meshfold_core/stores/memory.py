"""Persistence of a graph's latest events across restarts.

Restored events keep the producer, incarnation and sequence number that identify them. After a clean shutdown,
a graph can continue with the same incarnation and sequence numbers. After a crash it cannot know which
numbers others have already seen, so it starts a new incarnation.
"""

import threading
from collections.abc import Iterator
from os import PathLike
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.concurrency.closing import Closing
from meshfold_core.errors import SchemaMismatch, WiringError
from meshfold_core.kernel.failures import report_failure
from meshfold_core.model.route import Route
from meshfold_core.stores.keyspace import Keyspace
from meshfold_native import Event as NativeEvent
from meshfold_native import attach_queue, detach, pack_event, published, restore

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_native import Queue

__all__ = ("Memory",)

#: Default number of events that are stored for each route.
HISTORY: Final = 8
#: Maximum number of events that share one fsync.
_WRITE_EVENTS: Final = 4096
#: Maximum number of events that wait to be written. Beyond that, the oldest are dropped and counted.
_WAITING_MAX: Final = 65_536
_POLL_S: Final = 0.2


class Memory(Closing):
    """Stores the newest events of routes in a file, and restores them after a restart.

    :param path: the file; created if it does not exist
    :raises StoreUnavailable: if another process has it open, or the system denies access
    :raises StoreDamaged: if the file is damaged or has another format
    """

    def __init__(self, path: PathLike[str] | str) -> None:
        self._store = Keyspace(path)
        self._rooms: list[_RouteStore] = []
        self._graph: Kernel | None = None
        life = self._store.get("life")
        clean = self._store.get("clean")
        #: producer and incarnation with which a new graph continues the earlier one; None after a crash
        self.life: tuple[bytes, bytes] | None = None
        if life is not None and clean == life:
            self.life = (life[:8], life[8:])

    def resume(self, graph: Kernel, *routes: Route[Any]) -> int:
        """Restore the stored events of these routes without delivering them. Return their number.

        If the graph was created with the producer and incarnation in `life`, its sequence numbers continue.

        :raises WiringError: if the graph has already published on a route, or it continues an incarnation
            that ended with a crash
        :raises SchemaMismatch: if the events of a route were stored with another schema
        """
        life = graph.producer + graph.incarnation
        if self._store.get("life") == life and self.life is None and self._graph is None:
            raise WiringError(
                "the graph continues an incarnation that ended without an orderly close",
                fix="create it with a new incarnation, because the last sequence numbers are unknown",
                item="incarnation",
            )
        count = 0
        for r in routes:
            if graph.latest(r) is not None or published(graph, r):
                raise WiringError(
                    f"{r.text} has events already", fix="call resume() before publishing", item=r.text
                )
            room = self._store.prefix("route", r.address)
            schema = room.get("schema")
            if schema is not None and schema != r.schema.id:
                raise SchemaMismatch(
                    f"the events of {r.text} were stored with another schema",
                    fix="use the earlier schema, or a new file",
                    route=r.text,
                    expected=r.schema.id,
                    found=schema,
                )
            packed = [entry.value for entry in room.scan("event")]
            ours = self.life == (graph.producer, graph.incarnation)
            following = int.from_bytes(room.get("next") or b"", "big") if ours else 1
            count += restore(graph, r, packed, max(following, 1))
        return count

    def remember(self, graph: Kernel, *routes: Route[Any], history: int = HISTORY) -> None:
        """Store the events of these routes from now on, on another thread.

        `flush` waits until they are on disk.

        :param history: the number of events stored for each route
        :raises WiringError: if this memory stores another graph, or `history` is below 1
        """
        if history < 1 or (self._graph is not None and self._graph is not graph):
            raise WiringError(
                "a memory stores at least one event of each route, and only one graph",
                fix="use a history of at least 1, and one file for each graph",
                item="memory",
            )
        if self._graph is None:
            self._graph = graph
            with self._store.transaction() as change:
                change.put("life", graph.producer + graph.incarnation)
                change.delete("clean")
        self._rooms += [
            _RouteStore(graph, self._store.prefix("route", r.address), r, history) for r in routes
        ]

    def records(self, r: Route[Any]) -> Iterator[bytes]:
        """Return the stored events of a route, oldest first, as encoded by `pack_event`."""
        return (entry.value for entry in self._store.prefix("route", r.address).scan("event"))

    def flush(self) -> None:
        """Wait until all events published so far are on disk.

        :raises StoreUnavailable: if they cannot be written
        """
        for room in self._rooms:
            room.flush()

    def close(self) -> None:
        """Write the waiting events, mark the orderly end, and close the file.

        Idempotent. Raises the same errors as `flush`.
        """
        try:
            for room in self._rooms:
                room.close()
            if self._graph is not None:
                life = self._graph.producer + self._graph.incarnation
                with self._store.transaction() as change:
                    for room in self._rooms:
                        number = published(self._graph, room.route) + 1
                        change.put(("route", room.route.address, "next"), number.to_bytes(8, "big"))
                    change.put("clean", life)
        finally:
            self._rooms = []
            self._graph = None
            self._store.close()


class _RouteStore:
    """The stored events of one route."""

    def __init__(self, graph: Kernel, store: Keyspace, route: Route[Any], history: int) -> None:
        self.route = route
        self._graph = graph
        self._store = store
        self._history = history
        self._places: list[int] = [int(key[1]) for key in store.keys("event")]
        store.put("schema", route.schema.id)
        self._queue: Queue = attach_queue(
            graph, route, f"memory {route.text}", "memory", _WAITING_MAX, "drop_oldest", False, None
        )
        self._lock = threading.Lock()
        self._closing = False
        self._failed: Exception | None = None
        self._thread = threading.Thread(target=self._run, name=f"memory {route.text}", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._closing and self._queue.open:
            if self._queue.wait(_POLL_S):
                try:
                    self._write()
                except Exception as error:  # noqa: BLE001 - raised by the next flush or close
                    self._failed = error
                    report_failure(self._graph, self._queue.edge, error)
                    return

    def _write(self) -> None:
        with self._lock:
            while events := self._queue.take(_WRITE_EVENTS):
                self._keep(events)

    def _keep(self, events: list[NativeEvent[Any]]) -> None:
        kept = events[-self._history :]
        place = self._places[-1] + 1 if self._places else 1
        fresh = list(range(place, place + len(kept)))
        places = [*self._places, *fresh]
        old = places[: -self._history]
        places = places[-self._history :]
        with self._store.transaction() as change:
            for number, event in zip(fresh, kept, strict=True):
                change.put(("event", number), pack_event(event))
            for number in old:
                change.delete(("event", number))
        self._places = places

    def flush(self) -> None:
        if self._failed is not None:
            raise self._failed
        self._write()

    def close(self) -> None:
        self._closing = True
        self._thread.join()
        try:
            self.flush()
        finally:
            detach(self._graph, self._queue.edge)
