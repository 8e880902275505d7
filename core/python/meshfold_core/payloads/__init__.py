"""Lazy payloads: fetched when a reader opens them."""

__all__ = ()
