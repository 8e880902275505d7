"""Deterministic simulation testing: a whole mesh in one process, on simulated time.

The public API is `meshfold.testing`.
"""

__all__ = ()
