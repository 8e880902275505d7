"""A gateway as a file: a network file with routes, sources and sinks. The commands use this package."""

__all__ = ()
