"""`ClockSteps`: finds the steps of the wall clock that affect the events which a node stamps on one route.

A step changes the distance between the wall clock and the monotonic clock, which a suspend does not. Between
two runs only a step back can be found, because a step forward looks like downtime.
"""

from typing import Final

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.durable.reading.unread_events import CLOCK_SET_NS

__all__ = ("SMALL_STEP_NS", "ClockSteps")

#: After a step back of at most this much, the stamps wait for the clock. A larger step is a gap.
SMALL_STEP_NS: Final = 60 * 10**9
#: The two clocks are not read at the same moment, so a smaller difference means nothing.
NOISE_NS: Final = 5 * 10**6
READINGS: Final = 3
#: The first events of a route are stamped while it is being shared.
SHARING_NS: Final = 10**9


class ClockSteps:
    """Create it when the route is shared, and call `check` before each batch and report."""

    def __init__(self, clock: HybridClock) -> None:
        self._clock = clock
        #: the wall clock at the last check, and its distance from the monotonic clock
        self.now_ns, self._base_ns = self._read()
        self._started_ns = self.now_ns
        #: Stamps up to this time may be earlier than those before them.
        self.unordered_until_ns = 0
        #: The last time of an earlier run that the clock was far behind of, until that has become a gap.
        self.behind_ns = 0
        #: After the last step: since when events were stamped, and whether others have confirmed the clock.
        self._stamping_since_ns: int | None = None
        self._is_confirmed = False
        self._was_set_back = False

    def take_correction(self) -> int | None:
        """Return, once after each large step back, the latest time that earlier events can really have."""
        is_correction = self._was_set_back and self.now_ns >= CLOCK_SET_NS
        self._was_set_back = False
        return self.now_ns + SMALL_STEP_NS if is_correction else None

    def _read(self) -> tuple[int, int]:
        # A thread that is interrupted between the two clocks gets too small a distance.
        readings = [self._clock.physical.now() for _ in range(READINGS)]
        return readings[-1][0], max(wall_ns - mono_ns for wall_ns, mono_ns in readings)

    def resume(self, last_ns: int, behind_ns: int) -> None:
        """Continue after an earlier run, with the time of its last row and its `behind_ns`."""
        self.behind_ns = behind_ns
        if last_ns - self._started_ns > SMALL_STEP_NS:
            self.behind_ns = behind_ns or last_ns
            self._was_set_back = True
        elif last_ns - self._started_ns > NOISE_NS:
            self.unordered_until_ns = last_ns

    def check(self, *, has_stamped: bool = False) -> list[tuple[int, int]]:
        """Return the ranges of event time that a large step has affected since the last call.

        :param has_stamped: whether events were stamped since then
        """
        checked_ns = self.now_ns
        if has_stamped and self._stamping_since_ns is None:
            self._stamping_since_ns = self.now_ns - SHARING_NS
        self.now_ns, mono_ns = self._clock.physical.now()
        if (confirmed_ms := self._clock.confirmed_base_ms) is not None:
            self._is_confirmed |= abs(confirmed_ms * 10**6 - self._base_ns) <= SMALL_STEP_NS
        if abs(self.now_ns - mono_ns - self._base_ns) > NOISE_NS:
            self.now_ns, base_ns = self._read()
            step_ns = base_ns - self._base_ns
            self._base_ns = base_ns
            if abs(step_ns) > SMALL_STEP_NS:
                return self._take_large_step(step_ns, checked_ns, has_stamped=has_stamped)
            if step_ns < -NOISE_NS:
                self.unordered_until_ns = max(self.unordered_until_ns, self.now_ns - step_ns)
        if self.behind_ns and (self._is_confirmed or self.now_ns >= self.behind_ns):
            ends = self._started_ns, self.behind_ns
            self.behind_ns = 0
            return [(min(ends), max(ends))]
        return []

    def _take_large_step(self, step_ns: int, checked_ns: int, *, has_stamped: bool) -> list[tuple[int, int]]:
        before_ns = self.now_ns - step_ns
        self._was_set_back = step_ns < 0 and not self._is_confirmed
        ranges: list[tuple[int, int]] = []
        if (since_ns := self._stamping_since_ns) is not None and not self._is_confirmed:
            # The times that the earlier events have, and those that they should perhaps have had.
            ranges += [(since_ns, before_ns), (since_ns + step_ns, self.now_ns)]
        if not 0 < self.behind_ns <= self.now_ns:
            # The step is not known to be a correction, so the next events may be wrong.
            ranges.append((checked_ns + min(0, step_ns), max(before_ns, self.now_ns)))
        self._stamping_since_ns = self.now_ns if has_stamped else None
        self._is_confirmed = False
        self.behind_ns = self.unordered_until_ns = 0
        return ranges
