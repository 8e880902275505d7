"""Tasks that run in a graph, process events in order, and have state."""

__all__ = ()
