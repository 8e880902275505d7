"""Admits and removes members, and tracks which of them are online."""

__all__ = ()
