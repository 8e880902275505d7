"""Measures and formats the offset between this machine's clock and another clock."""

from typing import Final

from meshfold_security import CLOCK_MS_MAX

__all__ = ("FAIL_MS", "WARN_MS", "ahead_ms", "offset_text")

#: The offsets that cause a warning and an error: a tenth and a half of the offset at which frames are
#: rejected.
WARN_MS: Final = CLOCK_MS_MAX // 10
FAIL_MS: Final = CLOCK_MS_MAX // 2


def ahead_ms(begun_ms: int, theirs_ms: int, ended_ms: int) -> int:
    """Return how far the local clock is ahead of another one. The result is negative if it is behind.

    The other clock was read at an unknown time between `begun_ms` and `ended_ms`. The result is the smallest
    possible offset.
    """
    return max(begun_ms - theirs_ms, 0) + min(ended_ms - theirs_ms, 0)


def offset_text(offset_ms: int) -> str:
    """Return an offset as text, such as `172800 s ahead of` or `0.4 s behind`."""
    seconds = abs(offset_ms) / 1000
    return f"{seconds:.{0 if seconds >= 10 else 1}f} s {'ahead of' if offset_ms >= 0 else 'behind'}"
