"""Tasks that run in a graph: ordered, and with a state."""

__all__ = ()
