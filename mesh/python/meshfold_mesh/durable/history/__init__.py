"""Queries about stored events: by time, key and id, and the latest event of each key."""

__all__ = ()
