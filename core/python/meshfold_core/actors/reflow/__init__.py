"""Imports graphs that reflow has exported. See `Network.from_reflow`."""

__all__ = ()
