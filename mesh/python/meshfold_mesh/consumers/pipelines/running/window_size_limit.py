"""`WindowSizeLimit`: keeps a state whose windows wait for origins below `state_bytes`.

It makes the oldest windows of the producer with the most of them final, so that no device can stop the task.
"""

import contextlib
from collections.abc import Callable, Generator
from typing import Final

from meshfold_core.errors import TooLarge
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import SavedParts, followed_by
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph

__all__ = ("WindowSizeLimit",)

#: The parts of `state_bytes` at which a pipeline warns, and at which it stops waiting for origins.
WARNING_PART: Final = 0.5
SHED_PART: Final = 0.7
#: Each pass frees up to an eighth of the windows. A result can be larger than the state of its window, so
#: the next pass needs room for its outputs.
PASSES_MAX: Final = 4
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
        #: the size of the parts that are not the task's own, such as the offset
        self._other_bytes = 0

    def enforce(self, parts: SavedParts) -> SavedParts:
        """Return the parts to commit in the place of these, which `Task.save` has returned."""
        self._is_at_limit = False
        if (limit_bytes := self._limit_bytes) is None:
            return parts
        task = self._state.task
        size_bytes = self._size_with(parts)
        if size_bytes > SHED_PART * limit_bytes and task.has_windows and self._keeps_windows():
            self._is_at_limit = True
            self._report(is_large=False)
            return parts
        self._report(is_large=size_bytes >= WARNING_PART * limit_bytes)
        output_bytes = 0
        for _ in range(PASSES_MAX):
            if size_bytes <= SHED_PART * limit_bytes or not task.shed():
                break
            self._is_at_limit = True
            parts = followed_by(parts, task.save(Rewrite()))
            before_bytes, size_bytes = size_bytes, self._size_with(parts)
            output_bytes += 2 * max(0, before_bytes - size_bytes)
            if output_bytes > OUTPUTS_PART * limit_bytes:
                break
        return parts

    def record_capture(self, own: SavedParts, size_bytes: int) -> None:
        """Record the task's own parts of a checkpoint, and the size of all."""
        self._other_bytes = size_bytes - self._checkpoints.state.size_with(own)

    def _size_with(self, parts: SavedParts) -> int:
        return self._checkpoints.state.size_with(parts) + self._other_bytes

    @contextlib.contextmanager
    def committing(self, events: int) -> Generator[None]:
        """Have the next run take fewer events at once, if they have added more than could be freed."""
        try:
            yield
        except TooLarge as error:
            if self._is_at_limit and events > 1:
                error.fields["because"] = "step"
            raise

    def _report(self, *, is_large: bool) -> None:
        problems = self._state.graph.problems
        if not is_large:
            problems.clear("state")
        elif self._state.task.has_windows:
            problems.report(
                "state",
                f"its state has more than {WARNING_PART:.0%} of state_bytes. At {SHED_PART:.0%}, its oldest"
                " windows become final without waiting, and are tainted STATE_PARTIAL",
                fix="raise state_bytes. If its windows wait for devices that will not return, retire those",
                severity="warning",
            )
