"""Clocks: the system clock, and a manual clock for tests and simulations."""

import threading
import time

from meshfold_core.durations import Duration, Instant, instant_ns, to_seconds

__all__ = ("ManualClock", "SystemClock")

#: A monotonic clock that includes suspend time, if the system has one. Otherwise leases would not expire
#: while a laptop is suspended.
_RUNNING = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class SystemClock:
    """The clocks of this machine."""

    def now(self) -> tuple[int, int]:
        """Return (wall ns, monotonic ns).

        The monotonic time includes the time the machine was suspended, if the system supports it.
        """
        return time.time_ns(), time.clock_gettime_ns(_RUNNING)

    @staticmethod
    def wall_ns() -> int:
        """Return only the wall clock's time, in ns since 1970 UTC. Faster than `now`."""
        return time.time_ns()

    def sleep(self, seconds: Duration) -> None:
        """Sleep for `seconds`. Returns immediately for zero or less."""
        seconds = to_seconds(seconds, "seconds")
        time.sleep(max(0.0, seconds))


class ManualClock:
    """A clock for tests that advances only when you call it.

    `sleep` advances the clock and returns immediately, so tests do not wait.

    >>> clock = ManualClock()
    >>> clock.advance(1.5)
    >>> clock.now()
    (1500000000, 1500000000)

    :param wall_ns: the initial wall-clock time: a `datetime`, or ns since 1970 UTC
    """

    def __init__(self, wall_ns: Instant = 0) -> None:
        self._lock = threading.Lock()
        self._wall_ns = instant_ns(wall_ns, "wall_ns")
        self._mono_ns = 0

    def now(self) -> tuple[int, int]:
        """Return (wall ns, monotonic ns)."""
        with self._lock:
            return self._wall_ns, self._mono_ns

    def advance(self, seconds: Duration) -> None:
        """Advance both clocks.

        :raises ValueError: if `seconds` is negative, because a monotonic clock cannot go back
        """
        seconds = to_seconds(seconds, "seconds")
        if seconds < 0:
            raise ValueError(
                f"cannot advance a clock by {seconds} s; use set_wall() to set the wall clock back"
            )
        with self._lock:
            self._wall_ns += round(seconds * 1e9)
            self._mono_ns += round(seconds * 1e9)

    def set_wall(self, wall_ns: Instant) -> None:
        """Set the wall clock, forward or back, as an administrator or NTP would.

        The monotonic clock does not change.
        """
        with self._lock:
            self._wall_ns = instant_ns(wall_ns, "wall_ns")

    def sleep(self, seconds: Duration) -> None:
        """Advance both clocks by `seconds` and return immediately. Does nothing for zero or less."""
        seconds = to_seconds(seconds, "seconds")
        self.advance(max(0.0, seconds))
