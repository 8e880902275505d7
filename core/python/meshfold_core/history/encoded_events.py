"""Events that stay in their batches until they are used. An `Event` takes several times the memory."""

from collections.abc import Callable, Iterator
from itertools import chain
from operator import call
from typing import Any

from meshfold_core.history.layout import sample_of
from meshfold_core.model.event import Event

__all__ = ("DecodeEvents", "EncodedEvents")

#: Returns the same events of a batch each time, and cannot fail.
type DecodeEvents = Callable[[], list[Event[Any]]]


class EncodedEvents[T]:
    """Events in the order in which they were added. Each iteration decodes them again."""

    def __init__(self) -> None:
        self._parts: list[DecodeEvents] = []
        self._count = 0
        #: the result of `sample_of` for all events
        self.sample: Event[Any] | None = None

    def add(self, events: list[Event[T]], decode: DecodeEvents | None) -> None:
        """Add events. They are kept as they are unless `decode` returns them again."""
        if events:
            self._parts.append(decode or events.copy)
            self._count += len(events)
            self.sample = sample_of(events if self.sample is None else [self.sample, *events])

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Event[T]]:
        return chain.from_iterable(map(call, self._parts))
