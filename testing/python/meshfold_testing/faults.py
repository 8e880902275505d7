"""`Fault`: something that is wrong with a simulated machine for a while."""

from __future__ import annotations

from collections.abc import Callable
from typing import Self

from meshfold_testing.timeline import Timeline

__all__ = ("Fault",)


class Fault:
    """A fault that has begun. It lasts until `end`, or until the end of its `with` block."""

    def __init__(self, timeline: Timeline, text: str, undo: Callable[[], None]) -> None:
        self._timeline = timeline
        self._text = text
        self._undo: Callable[[], None] | None = undo
        timeline.add("fault", text)

    def end(self) -> None:
        """End it. Other faults of the same machine go on. Idempotent."""
        undo = self._undo
        self._undo = None
        if undo is not None:
            self._timeline.add("fault over", self._text)
            undo()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.end()
