"""Byte streams: values that are too large or too slow for one event."""

__all__ = ()
