"""`Stamp`: a timestamp of the hybrid logical clock, as a frame or a signed record carries it.

A stamp has 48 bits of wall-clock milliseconds, followed by a 16-bit counter that orders the stamps of one
millisecond. Compare stamps directly, and convert them only with the functions of this module:

>>> stamp = first_stamp(1500)
>>> stamp < last_stamp(1500) < first_stamp(1501)
True
>>> stamp_ms(stamp), stamp_ns(stamp), stamp_end_ns(stamp)
(1500, 1500000000, 1501000000)

At run time a stamp is an `int`. `stamp_ms` and `first_stamp` are needed for each frame, so they are methods
of `int`, which cost no Python call.
"""

from collections.abc import Callable
from typing import Final, NewType, cast

__all__ = ("NO_STAMP", "Stamp", "first_stamp", "last_stamp", "stamp_end_ns", "stamp_ms", "stamp_ns")

Stamp = NewType("Stamp", int)

#: Lower than the stamp of any valid frame.
NO_STAMP: Final = Stamp(0)
_COUNTER_BITS: Final = 16

#: Return the wall-clock time of a stamp, in ms since 1970.
stamp_ms: Final[Callable[[Stamp], int]] = _COUNTER_BITS.__rrshift__
#: Return the lowest stamp of a wall-clock time, which is given in ms since 1970.
first_stamp: Final = cast("Callable[[int], Stamp]", _COUNTER_BITS.__rlshift__)


def last_stamp(wall_ms: int) -> Stamp:
    """Return the highest stamp of a millisecond."""
    return Stamp(first_stamp(wall_ms + 1) - 1)


def stamp_ns(stamp: Stamp) -> int:
    """Return when the millisecond of a stamp began, in ns since 1970. The stamp was not taken earlier."""
    return stamp_ms(stamp) * 10**6


def stamp_end_ns(stamp: Stamp) -> int:
    """Return when the millisecond of a stamp ended, in ns since 1970. The stamp was taken earlier."""
    return (stamp_ms(stamp) + 1) * 10**6
