"""`WindowSizeLimit`: keeps a state whose windows wait for origins below `state_bytes`.

It makes the oldest windows of the producer with the most of them final, so that no device can stop the task.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from typing import Final

from meshfold_core.errors import TooLarge
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.durable import ReaderOffset

__all__ = ("WindowSizeLimit",)

#: The parts of `state_bytes` at which a pipeline warns, and at which it stops waiting for origins.
WARNING_PART: Final = 0.5
SHED_PART: Final = 0.7
#: Each round frees up to an eighth of the windows. A result can be larger than the state of its window, so
#: the next round needs room for its outputs.
ROUNDS_MAX: Final = 4
OUTPUTS_PART: Final = 0.1


class WindowSizeLimit:
    """The limit for one run.

    :param keeps_windows: see `UnreadInputs.keeps_windows`
    """

    def __init__(self, state: TaskGraph, checkpoints: Checkpoints, keeps_windows: Callable[[], bool]) -> None:
        self._keeps_windows = keeps_windows
        self._state = state
        self._checkpoints = checkpoints
        self._limit_bytes = checkpoints.limit_bytes if state.spec.reads_progress else None
        self._is_at_limit = False

    def enforce(
        self, offset: ReaderOffset | None, parts: SavedParts, outputs: list[OutputBatch]
    ) -> SavedParts:
        """Return the parts to commit in the place of these. Further outputs are appended to `outputs`."""
        self._is_at_limit = False
        if (limit_bytes := self._limit_bytes) is None:
            return parts
        sizes = self._checkpoints.state.sizes
        size_bytes, appended_bytes = sizes(parts)
        if (
            appended_bytes
            and self._state.task.has_windows
            and size_bytes + appended_bytes > SHED_PART * limit_bytes
        ):
            # Increments may replace rows or add them, so only the whole state shows its size.
            parts = self._capture(offset, outputs)
        if (
            sizes(parts)[0] > SHED_PART * limit_bytes
            and self._state.task.has_windows
            and self._keeps_windows()
        ):
            self._is_at_limit = True
            self._report(is_large=False)
            return parts
        self._report(is_large=sizes(parts)[0] >= WARNING_PART * limit_bytes)
        for _ in range(ROUNDS_MAX):
            if sizes(parts)[0] <= SHED_PART * limit_bytes or not self._state.task.shed():
                break
            self._is_at_limit = True
            parts = self._capture(offset, outputs)
            if sum(output.size_bytes for output in outputs) > OUTPUTS_PART * limit_bytes:
                break
        return parts

    @contextlib.contextmanager
    def committing(self, events: int) -> Generator[None]:
        """Have the next run take fewer events at once, if they have added more than could be freed."""
        try:
            yield
        except TooLarge as error:
            if self._is_at_limit and events > 1:
                error.fields["because"] = "step"
            raise

    def _capture(self, offset: ReaderOffset | None, outputs: list[OutputBatch]) -> SavedParts:
        parts, more = self._state.capture(offset, whole=True)
        outputs += more
        return parts

    def _report(self, *, is_large: bool) -> None:
        problems = self._state.graph.problems
        if not is_large:
            problems.clear("state")
        elif self._state.task.has_windows:
            problems.report(
                "state",
                f"its state has more than {WARNING_PART:.0%} of state_bytes. At {SHED_PART:.0%}, its oldest"
                " windows become final without waiting, and are tainted STATE_PARTIAL",
                fix="raise state_bytes, or retire the devices that it waits for",
                severity="warning",
            )
