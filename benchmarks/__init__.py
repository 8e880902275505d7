"""Benchmarks: every measurement is a ratio to a plain-Python reference measured just before and after it
in the same run.
"""

__all__ = ()
