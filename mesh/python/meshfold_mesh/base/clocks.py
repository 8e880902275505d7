"""The hybrid logical clock (HLC) that timestamps frames.

Its timestamps are `Stamp`s: wall-clock milliseconds and a counter (Kulkarni et al., "Logical Physical
Clocks", 2014, section 4). Each timestamp is greater than the previous one and follows the timestamps of
peers, but never leads this machine's clock by more than `LEAD_MS_MAX`. As a result, no peer can push the
clock beyond what other nodes accept, and it moves back when the machine's clock is set back. The clock is not
persisted.
"""

from typing import Final

from meshfold_core.ports.clock import Clock
from meshfold_security.stamps import NO_STAMP, Stamp, first_stamp

__all__ = ("HybridClock",)

#: Far below `CLOCK_MS_MAX`: a node whose clock is behind still accepts the stamps of one that
#: leads by this much.
LEAD_MS_MAX: Final = 1_000


class HybridClock:
    """Timestamps outgoing messages, and gives access to the underlying physical clock."""

    def __init__(self, physical: Clock) -> None:
        #: The machine's clock.
        self.physical = physical
        #: The wall clock minus the monotonic clock when other nodes last confirmed the time.
        self.confirmed_base_ms: int | None = None
        self._last = NO_STAMP

    def now_ms(self) -> int:
        """Wall clock, milliseconds since 1970."""
        return self.physical.now()[0] // 1_000_000

    def mono_ms(self) -> int:
        """Monotonic clock, milliseconds."""
        return self.physical.now()[1] // 1_000_000

    def mono_ns(self) -> int:
        """Monotonic clock, nanoseconds."""
        return self.physical.now()[1]

    def stamp(self) -> Stamp:
        """Return the next timestamp (u64): greater than the last,
        unless this machine's clock was set back.
        """
        now = first_stamp(self.now_ms())
        after = Stamp(self._last + 1)
        self._last = after if now < after <= now + first_stamp(LEAD_MS_MAX) else now
        return self._last

    def witness(self, stamp: Stamp) -> None:
        """Advance to a peer's timestamp, unless it is too far ahead."""
        if stamp <= first_stamp(self.now_ms() + LEAD_MS_MAX):
            self._last = max(self._last, stamp)
