"""Utilities that every package of `mesh` can use: replies, clocks, files and durations."""

__all__ = ()
