"""The simulated operating system: time, threads, event loops, network and disks.

This package knows nothing about meshes.
"""

__all__ = ()
