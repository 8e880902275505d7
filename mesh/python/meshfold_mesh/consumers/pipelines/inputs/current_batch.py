"""`CurrentBatch`: a batch that a task has read, and has not finished."""

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from meshfold_core.model.event import Event
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.offset import UnfinishedRange
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("CurrentBatch",)


class CurrentBatch(Struct, eq=False):
    """A batch that was read, and is not done."""

    batch: Batch
    #: The stream offset before the batch was read.
    stream_offset: StreamOffset
    #: None until it is decoded
    items: list[WorkItem] | None = None
    #: the task's part of its bytes
    size_bytes: int = 0
    #: when it was read, by the clock of the event loop, if it waits for earlier events
    read_s: float | None = None

    @property
    def unfinished(self) -> UnfinishedRange:
        """The events from the first to the last one that the task has yet to take."""
        batch = self.batch
        if not self.items or not self.items[0].events:
            return UnfinishedRange(batch.source, batch.first_seq + batch.seen, batch.last_seq, batch.seq)
        last = next(item for item in reversed(self.items) if item.events)
        return UnfinishedRange(batch.source, self.items[0].events[0].seq, last.events[-1].seq, batch.seq)

    @property
    def plain_events(self) -> list[Event[Any]]:
        """The events that are left, if they are all valid. Otherwise nothing."""
        items = self.items
        is_plain = items and len(items) == 1 and not (items[0].unusable or items[0].action)
        return items[0].events if items and is_plain else []

    @property
    def plain_report(self) -> Callable[[], None] | None:
        """The action that delivers it, if it is only a progress report of its producer."""
        batch = self.batch
        return (
            self.items[0].action
            if self.items and batch.is_progress and not batch.findings.has_reports
            else None
        )
