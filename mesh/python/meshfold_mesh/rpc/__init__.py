"""Requests between nodes: queries, writes, the control log and elections."""

__all__ = ()
