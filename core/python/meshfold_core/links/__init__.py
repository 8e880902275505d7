"""Links, taps and inlets: how events leave a graph and enter it."""

__all__ = ()
