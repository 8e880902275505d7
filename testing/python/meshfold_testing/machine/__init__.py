"""Simulated machines: their time, threads, event loops, network and disks.

Nothing here knows what a mesh is.
"""

__all__ = ()
