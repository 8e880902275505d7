"""Partitions of pipelines and handlers.

Each has its own offset in the inputs, and skips the events of other keys.
"""

__all__ = ()
