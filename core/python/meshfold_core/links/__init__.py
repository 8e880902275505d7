"""Links, taps and inlets, which carry events out of and into a graph."""

__all__ = ()
