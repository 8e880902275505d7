"""What a network declares: its actors, their types and their connections. Nothing here runs."""

__all__ = ()
