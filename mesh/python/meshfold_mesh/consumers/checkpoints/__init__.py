"""What a checkpoint consists of, and how it is stored on the disk of a node."""

__all__ = ()
