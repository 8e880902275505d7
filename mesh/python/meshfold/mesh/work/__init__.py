"""Stateful work that fails over: singletons, partitioned work and joins across nodes. See `README.md`."""

__all__ = ()
