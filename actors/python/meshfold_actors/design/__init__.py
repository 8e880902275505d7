"""The definition of a network: its actors, their types and their connections. Nothing here runs."""

__all__ = ()
