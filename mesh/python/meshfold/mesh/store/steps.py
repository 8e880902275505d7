"""`Steps`: what a reader has delivered to the graph, until the observers, streams and actors behind its route are through with it."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from meshfold.mesh.store.cursor import SAVE_S, Cursor
from meshfold.mesh.store.downstream import Downstream, Marks
from meshfold.mesh.store.progress import OpenBatch
from meshfold.mesh.store.step_size import StepSize

__all__ = ("Steps",)

#: Seconds that queued observers and actors should need for one step. A crash repeats about so much of their work.
FINISH_S: Final = 1.0
EVENTS_MIN: Final = 32


@dataclass(slots=True)
class _Step:
    opened: OpenBatch
    #: the number behind its last event
    stop: int
    #: all events that the reader has delivered, up to this step
    delivered: int
    began_s: float
    #: None while actors work on it
    marks: Marks | None = None


class Steps:
    """The unfinished steps of one `at_least_once` reader.

    :param consumed: returns how many delivered events wait neither in the inlet nor in a queue of the route
    """

    def __init__(
        self, cursor: Cursor, downstream: Downstream, consumed: Callable[[], int], now: Callable[[], float]
    ) -> None:
        self._cursor = cursor
        self._downstream = downstream
        self._consumed = consumed
        self._now = now
        self._steps: deque[_Step] = deque()
        self._added = asyncio.Event()
        self._finished_s = 0.0
        self.size = StepSize(FINISH_S, EVENTS_MIN)

    def add(self, opened: OpenBatch, stop: int, delivered: int) -> None:
        """Note that the events of a batch before a number were delivered, or put aside."""
        self._steps.append(_Step(opened, stop, delivered, self._now()))
        self.mark()
        self._added.set()

    def mark(self) -> None:
        """Note what the queues have to finish for the last steps, if the graph has processed those. Call it before a delivery."""
        if self._steps and self._steps[-1].marks is None and self._downstream.is_processed():
            marks = self._downstream.marks()
            for step in reversed(self._steps):
                if step.marks is not None:
                    break
                step.marks = marks

    async def run(self) -> None:
        """Finish steps until cancelled."""
        while True:
            await self._added.wait()
            await asyncio.sleep(SAVE_S)
            self.finish()
            if not self._steps:
                self._added.clear()

    def finish(self) -> None:
        """Tell the cursor of the steps that are finished, or that one never will be."""
        self.mark()
        steps = self._steps
        if self._downstream.failure() is not None:
            self._cursor.freeze()
            steps.clear()
        if not steps:
            return
        consumed = self._consumed()
        began_s = max(steps[0].began_s, self._finished_s)
        events = 0
        while steps and self._is_finished(steps[0], consumed):
            step = steps.popleft()
            pending = step.opened.pending
            left = range(step.stop, step.opened.batch.last_seq + 1)
            events += len(pending) - len(left)
            self._cursor.finish(step.opened, left, len(pending) - len(left))
        if events:
            self._finished_s = self._now()
            self.size.took(events, self._finished_s - began_s)

    def _is_finished(self, step: _Step, consumed: int) -> bool:
        return (
            step.marks is not None
            and consumed >= step.delivered
            and self._downstream.has_finished(step.marks)
        )

    def clear(self) -> None:
        """Forget all steps."""
        self._steps.clear()
