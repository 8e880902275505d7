"""Draws networks. See `Network.svg`."""

__all__ = ()
