"""Helpers for closing, waiting and iterating that are safe for several threads and tasks."""

__all__ = ()
