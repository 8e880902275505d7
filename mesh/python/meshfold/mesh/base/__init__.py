"""What every package of `mesh` may use: scopes of tasks, replies, clocks, files and durations."""

__all__ = ()
