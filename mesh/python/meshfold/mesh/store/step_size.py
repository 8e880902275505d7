"""`StepSize`: how many events a reader delivers at once, so that a step takes about a certain time, however slow the user's code is."""

from __future__ import annotations

from typing import Final

__all__ = ("StepSize",)

#: A step is at most so many times as large as the one before.
GROWTH: Final = 8
#: No batch has more.
EVENTS_MAX: Final = 65_536


class StepSize:
    """Learns from each step.

    :param least: the size of the first step, and of the smallest
    """

    def __init__(self, target_s: float, least: int) -> None:
        self._target_s = target_s
        self._least = least
        self.events = least

    def took(self, events: int, seconds: float) -> None:
        """Note that so many events took this time."""
        fitting = int(events * self._target_s / seconds) if seconds > 0 else EVENTS_MAX
        if seconds > self._target_s:
            self.events = max(self._least, min(self.events, fitting))
        else:
            self.events = max(self.events, min(fitting, GROWTH * self.events, EVENTS_MAX))
