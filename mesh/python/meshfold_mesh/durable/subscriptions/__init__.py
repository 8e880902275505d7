"""Readers that build on `LogReader`: bridges into a graph and acknowledgements."""

__all__ = ()
