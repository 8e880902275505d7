"""The family `geometry`: vectors, rotations and frames of reference, on NumPy and SciPy."""

__all__ = ()
