"""`Stalls`: finds the observer or stream that holds up a reader or a cut, and finishes no event."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from meshfold.core.kernel.queue_note import QueueNote
from meshfold.mesh.store.downstream import finished_events

__all__ = ("Stalls",)

#: Seconds that a queue may hold something up without finishing an event, before that is a problem.
STALLED_S: Final = 5.0


class Stalls:
    """The progress of the queues that something waits for."""

    def __init__(self) -> None:
        #: for each queue, its finished events, and since when there are so many, in ms
        self._progress: dict[QueueNote, tuple[int, int]] = {}

    def look(self, queues: Iterable[QueueNote], now_ms: int) -> str | None:
        """Note the progress of these queues, and forget all others. Describe one that has made none for `STALLED_S`."""
        before = self._progress
        self._progress = {}
        stalled = None
        for queue in queues:
            finished = finished_events(queue)
            finished_before, since_ms = before.get(queue, (finished, now_ms))
            if finished != finished_before:
                since_ms = now_ms
            self._progress[queue] = (finished, since_ms)
            if now_ms - since_ms >= STALLED_S * 1000:
                stalled = _describe(queue)
        return stalled


def _describe(queue: QueueNote) -> str:
    if queue.kind == "observer":
        return f"the observer {queue.name} has not returned for {STALLED_S:g} s: find out what it waits for"
    return f"nothing was taken from {queue.name} for {STALLED_S:g} s: read that stream"
