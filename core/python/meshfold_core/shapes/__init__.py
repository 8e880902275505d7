"""Patterns over several routes: broadcast, merge, scatter, quorum and planned joins."""

__all__ = ()
