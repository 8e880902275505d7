"""Readers that build on `LogReader`: bridges into a graph, history queries and acknowledgements."""

__all__ = ()
