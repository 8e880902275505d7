"""The contents of a checkpoint, and its storage on a node's disk."""

__all__ = ()
