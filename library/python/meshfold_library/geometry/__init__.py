"""The `geometry` family: vectors, rotations and coordinate frames, built on NumPy and SciPy.

Positions are in metres, and rotations are quaternions in the order (x, y, z, w).
"""

__all__ = ()
