"""Admits other sites, and exchanges keys with them."""

__all__ = ()
