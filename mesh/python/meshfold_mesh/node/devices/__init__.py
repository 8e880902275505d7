"""The devices of a node: runs their functions, and publishes their state."""

__all__ = ()
