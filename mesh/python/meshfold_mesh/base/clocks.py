"""The hybrid logical clock that stamps frames.

HLC: 48 bits of wall milliseconds, 16 bits of counter (Kulkarni et al., "Logical Physical Clocks", 2014,
section 4). Each stamp is greater than the last, and follows the stamps of peers, but never leads this
machine's clock by more than `LEAD_MS_MAX`. So no peer can push it beyond what others accept, and it goes back
when the machine's clock is set back. Nothing of it is kept on disk.
"""

from __future__ import annotations

from typing import Final

from meshfold_core.ports.clock import Clock

__all__ = ("HybridClock",)

#: Far below `CLOCK_MS_MAX`: a node whose clock is behind still accepts the stamps of one that
#: leads by this much.
LEAD_MS_MAX: Final = 1_000


class HybridClock:
    """Stamps what leaves this node, and reads the physical clock underneath."""

    def __init__(self, physical: Clock) -> None:
        #: The machine's clock.
        self.physical = physical
        self._last = 0

    def now_ms(self) -> int:
        """Wall clock, milliseconds since 1970."""
        return self.physical.now()[0] // 1_000_000

    def mono_ms(self) -> int:
        """Monotonic clock, milliseconds."""
        return self.physical.now()[1] // 1_000_000

    def mono_ns(self) -> int:
        """Monotonic clock, nanoseconds."""
        return self.physical.now()[1]

    def stamp(self) -> int:
        """Return the next timestamp (u64): greater than the last,
        unless this machine's clock was set back.
        """
        now = self.now_ms() << 16
        after = self._last + 1
        self._last = after if now < after <= now + (LEAD_MS_MAX << 16) else now
        return self._last

    def witness(self, stamp: int) -> None:
        """Follow a peer's timestamp, unless it is too far ahead."""
        if stamp <= (self.now_ms() + LEAD_MS_MAX) << 16:
            self._last = max(self._last, stamp)
