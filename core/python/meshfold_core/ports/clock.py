"""The protocol for sources of time."""

from typing import Protocol

__all__ = ("Clock",)


class Clock(Protocol):
    """A source of time. Tests and simulations pass a virtual one."""

    def now(self) -> tuple[int, int]:
        """Return (wall clock in ns since 1970 UTC, monotonic clock in ns).

        The monotonic clock never goes back.
        """
        ...
