"""The base classes of `Pipeline`. Each has the methods for one kind of stage."""

__all__ = ()
