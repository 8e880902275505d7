"""The event source for a handler that reads a route from the local graph rather than from the store."""

from collections.abc import Callable, Sequence
from typing import Any

from meshfold_core.graph import Graph
from meshfold_core.kernel.queue_note import QueueNote
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.keyed_queue import WaitingEvent
from meshfold_native import EdgeCounters, notes

__all__ = ("GraphEvents",)


class GraphEvents:
    """Queues the events that are published after its creation.

    It implements `EventSource`. The ticket of an event is its number in the queue.

    :param is_old: recognizes the earlier events that a bridge fetches. Only a `latest` route delivers them
    """

    def __init__(
        self,
        graph: Graph,
        route: Route[Any],
        name: str,
        is_old: Callable[[Event[Any]], bool],
        *,
        provisional: bool,
    ) -> None:
        self._stream = graph.stream(route, replay_latest=route.latest, provisional=provisional)
        if not route.latest:
            self._stream.exclude(is_old)
        note: QueueNote = notes(graph)[self._stream.number]
        note.kind = "observer"
        note.name = name
        self._taken = 0
        self._final: EdgeCounters | None = None
        #: Number of events that failed and are not retried.
        self.discarded_events = 0

    @property
    def counters(self) -> EdgeCounters:
        """The counters of the queue."""
        return self._final or self._stream.counters

    async def next(self) -> tuple[Event[Any], int] | None:
        """Return the next event with its ticket, or None if the graph was closed."""
        event = await anext(self._stream, None)
        if event is None:
            return None
        self._taken += 1
        return event, self._taken

    def handled(self, events: Sequence[WaitingEvent[int]]) -> None:
        """Do nothing, because there is no offset to save."""

    def on_dead_letter(self, waiting: WaitingEvent[int], reason: str) -> None:
        """Count the event as dropped."""
        self.discarded_events += 1

    def stored_batch(self, ticket: int) -> None:
        """A live event was not stored."""

    def guard(self, event: Event[Any]) -> None:
        """Return None, because only consumers of durable routes track crashes."""

    def close(self) -> None:
        """Stop receiving events. Idempotent."""
        if self._final is None:
            self._final = self._stream.counters
            self._stream.close()
