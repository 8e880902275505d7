"""What every package of `mesh` may use: replies, clocks, files and durations."""

__all__ = ()
