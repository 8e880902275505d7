"""Lazy payloads, which are fetched only when a reader opens them."""

__all__ = ()
