"""Handlers: a function that gets each event, concurrently and in order per key. Sinks use the same runner."""

__all__ = ()
