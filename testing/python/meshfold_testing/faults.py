"""The handle of an injected fault.

The start and the end of each fault are recorded in the timeline.
"""

from collections.abc import Callable
from typing import Self

from meshfold_testing.timeline import Timeline

__all__ = ("Fault",)


class Fault:
    """An active fault. It lasts until you call `end`, or until its `with` block exits."""

    def __init__(self, timeline: Timeline, text: str, undo: Callable[[], None]) -> None:
        self._timeline = timeline
        self._text = text
        self._undo: Callable[[], None] | None = undo
        timeline.add("fault", text)

    def end(self) -> None:
        """End this fault. Other faults on the same machine stay active. This method is idempotent."""
        undo = self._undo
        self._undo = None
        if undo is not None:
            self._timeline.add("fault over", self._text)
            undo()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.end()
