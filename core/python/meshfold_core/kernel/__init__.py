"""The kernel of a graph: publishing, reading and retaining events.

It does not import operators or other features.
"""

__all__ = ()
